//! Tests of how an agent handles preemption, shutdown and drain requests.

use super::*;

#[tokio::test]
async fn preemption_returns_unstarted_jobs_and_lets_short_jobs_finish() {
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    farm.run(1, &["echo on >> MARK; while [ ! -e GO ]; do sleep 0.01; done"]).await;
    farm.until_marked().await;
    // The agent has one slot, so this job waits.
    farm.run(2, &["true"]).await;
    std::fs::write(farm.dir.path().join("notice"), "").unwrap();
    let back = farm.handed_back().await;
    assert_eq!(back.unstarted, [lease(2)]);
    assert!(back.preempted && back.window_ms == Some(30_000));
    // The agent declines further offers.
    farm.offer(3, &["true"]).await;
    let Event::Message(Said::Decline(declined)) =
        farm.event(|event| matches!(event, Event::Message(Said::Decline(_)))).await
    else {
        unreachable!()
    };
    assert_eq!(declined.lease, Some(lease(3)));
    std::fs::write(farm.dir.path().join("go"), "").unwrap();
    assert_eq!(farm.completed().await.lease, Some(lease(1)));
    farm.ended().await;
}

#[tokio::test]
async fn job_that_outlasts_the_window_is_stopped_and_returned() {
    let mut farm = Farm::start_with(|config| config.leave_window_ms = Some(6_000)).await;
    farm.hello(&[]).await;
    farm.run(1, &["echo $$ >> MARK; sleep 1000"]).await;
    let pid = farm.until_marked().await;
    farm.leave.cancel();
    assert!(farm.handed_back().await.unstarted.is_empty());
    let release = farm.released().await;
    assert_eq!(release.failure_class(), v1::FailureClass::Preempted);
    assert!(release.started);
    assert!(!PathBuf::from(format!("/proc/{pid}")).exists(), "gone before the lease is");
    farm.ended().await;
}

#[tokio::test]
async fn drained_agent_keeps_running_and_can_resume() {
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    farm.run(1, &["echo on >> MARK; sleep 1000"]).await;
    farm.until_marked().await;
    farm.run(2, &["true"]).await;
    farm.send(Say::Empty(v1::Empty { wanted: true, left_ms: Some(0) })).await;
    let back = farm.handed_back().await;
    assert_eq!((back.unstarted, back.window_ms, back.preempted), (vec![lease(2)], None, false));
    assert_eq!(farm.released().await.lease, Some(lease(1)));
    farm.send(Say::Empty(v1::Empty { wanted: false, left_ms: None })).await;
    farm.run(3, &["true"]).await;
    assert_eq!(farm.completed().await.lease, Some(lease(3)));
    farm.stop().await;
}

impl Farm {
    /// Drains the agent with an immediate deadline, and returns the attempt's report.
    async fn drained(&mut self) -> v1::CompleteAttemptRequest {
        self.send(Say::Empty(v1::Empty { wanted: true, left_ms: Some(0) })).await;
        match self.event(|it| matches!(it, Event::Completed(_) | Event::Released(_))).await {
            Event::Completed(report) => *report,
            other => panic!("it would run again: {other:?}"),
        }
    }
}

#[tokio::test]
async fn a_job_whose_steps_have_all_passed_is_not_given_back() {
    let mut farm = Farm::start().await;
    // Without log acknowledgements, the job's report is delayed.
    farm.state.lock().unwrap().acknowledges_no_log = true;
    farm.hello(&[]).await;
    farm.run(1, &["echo published; sleep 1000 & echo $! >> MARK"]).await;
    let left_running = PathBuf::from(format!("/proc/{}", farm.until_marked().await));
    let began = std::time::Instant::now();
    while left_running.exists() {
        assert!(began.elapsed().as_secs() < 60, "the job does not end");
        tokio::task::yield_now().await;
    }
    assert_eq!(farm.drained().await.conclusion(), v1::Conclusion::Success);
    farm.stop().await;
}

#[tokio::test]
async fn failed_job_stays_failed_if_its_cleanup_is_interrupted() {
    use v1::FailureClass::{Timeout, User};
    let always = |script| StepSpec { condition: Some(text("always()")), ..run_step(script) };
    let clean_up = "echo on >> MARK; sleep 1000";
    let action =
        format!("[{{run: exit 7, shell: sh}}, {{if: failure(), run: {clean_up}, shell: sh}}]");
    let write =
        format!("mkdir a; echo 'runs: {{using: composite, steps: {action}}}' >a/action.yml");
    let too_slow = StepSpec { timeout_minutes: Some(text("0.001")), ..run_step("sleep 1000") };
    for (steps, class) in [
        (vec![run_step("exit 7"), always(clean_up)], User),
        (vec![too_slow, always(clean_up)], Timeout),
        (vec![run_step(&write), uses("./a", &[])], User),
    ] {
        let mut farm = Farm::start().await;
        farm.hello(&[]).await;
        farm.run_steps(1, steps).await;
        farm.until_marked().await;
        let report = farm.drained().await;
        assert_eq!((report.conclusion(), report.failure_class()), (v1::Conclusion::Failure, class));
        assert!(
            farm.result(&report)
                .annotations
                .iter()
                .any(|it| it.message.contains("running steps were interrupted"))
        );
        farm.stop().await;
    }
}

#[tokio::test]
async fn interrupted_job_that_failed_after_a_notice_is_retried() {
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    let fails = run_step("echo on >> MARK; while [ ! -e GO ]; do sleep 0.01; done; exit 7");
    let clean_up = run_step("echo cleans >> MARK; sleep 1000");
    let clean_up = StepSpec { condition: Some(text("always()")), ..clean_up };
    farm.run_steps(1, vec![fails, clean_up]).await;
    farm.until_marked().await;
    farm.leave.cancel();
    farm.handed_back().await;
    std::fs::remove_file(farm.mark()).unwrap();
    std::fs::write(farm.dir.path().join("go"), "").unwrap();
    assert_eq!(farm.until_marked().await, "cleans");
    farm.shutdown.cancel();
    assert_eq!(farm.released().await.failure_class(), v1::FailureClass::Preempted);
    farm.stop().await;
}
