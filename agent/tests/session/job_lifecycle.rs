//! Tests of a job's lifecycle over a session, including cancellation, revocation and reconnection.

use steading_capabilities::skip;

use super::*;

#[tokio::test]
async fn nothing_starts_before_the_accept_is_acknowledged() {
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    farm.offer(1, &["echo started >> MARK; echo output"]).await;
    let accept = farm.accepted(1).await;
    assert!(!farm.mark().exists());
    farm.acknowledge(accept, &[1]).await;
    let report = farm.completed().await;
    assert!(farm.mark().exists());
    assert_eq!(report.conclusion(), v1::Conclusion::Success);
    assert_eq!((report.lease, report.steps_executed), (Some(lease(1)), 1));
    assert_eq!(farm.log(1), "output\n");
    let result = farm.result(&report);
    assert_eq!(farm.blob(&result.logs[&0]), b"output\n");
    farm.stop().await;
}

#[tokio::test]
async fn a_cancelled_job_is_reported_as_cancelled() {
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    farm.run(1, &["echo on >> MARK; sleep 1000"]).await;
    farm.until_marked().await;
    farm.send(Say::Cancel(v1::Cancel { lease: Some(lease(1)), force: false })).await;
    let report = farm.completed().await;
    assert_eq!(report.conclusion(), v1::Conclusion::Cancelled);
    assert_eq!(report.failure_class(), v1::FailureClass::Cancelled);
    farm.stop().await;
}

#[tokio::test]
async fn revoked_lease_is_not_reported_and_frees_its_slot() {
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    farm.run(1, &["trap '' TERM; echo $$ >> MARK; sleep 1000"]).await;
    let pid = farm.until_marked().await;
    farm.send(Say::Revoke(v1::Revoke { leases: vec![lease(1)] })).await;
    farm.run(2, &["true"]).await;
    let report = farm.completed().await;
    assert_eq!(report.lease, Some(lease(2)), "of the first, nothing is told");
    assert!(!PathBuf::from(format!("/proc/{pid}")).exists());
    farm.stop().await;
}

#[tokio::test]
async fn job_survives_a_broken_session() {
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    farm.run(1, &["echo on >> MARK; while [ ! -e GO ]; do sleep 0.01; done; echo done"]).await;
    farm.until_marked().await;
    farm.break_session();
    farm.hello(&[1]).await;
    std::fs::write(farm.dir.path().join("go"), "").unwrap();
    let report = farm.completed().await;
    assert_eq!(report.conclusion(), v1::Conclusion::Success);
    assert_eq!(farm.log(1), "done\n");
    farm.stop().await;
}

#[tokio::test]
async fn job_missing_from_the_welcome_is_stopped() {
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    farm.run(1, &["echo $$ >> MARK; sleep 1000"]).await;
    let pid = farm.until_marked().await;
    farm.break_session();
    assert_eq!(farm.wait_for_hello().await, [lease(1)]);
    farm.send(Say::Welcome(v1::Welcome::default())).await;
    farm.run(2, &["true"]).await;
    assert_eq!(farm.completed().await.lease, Some(lease(2)));
    assert!(!PathBuf::from(format!("/proc/{pid}")).exists());
    farm.stop().await;
}

#[tokio::test]
async fn shutdown_returns_running_jobs() {
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    farm.run(1, &["echo $$ >> MARK; sleep 1000"]).await;
    let pid = farm.until_marked().await;
    farm.shutdown.cancel();
    let Event::Released(release) = farm.event(|e| matches!(e, Event::Released(_))).await else {
        unreachable!()
    };
    assert_eq!(release.failure_class(), v1::FailureClass::Preempted);
    assert!(release.started);
    assert!(!PathBuf::from(format!("/proc/{pid}")).exists(), "gone before the lease is");
    farm.stop().await;
}

#[tokio::test]
async fn artifacts_go_from_job_to_job() {
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    let upload = uses("actions/upload-artifact@v4", &[("name", "out"), ("path", "dist")]);
    let make = run_step("mkdir -p dist/sub; echo one > dist/a; echo two > dist/sub/b");
    farm.run_steps(1, vec![make, upload]).await;
    assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Success);

    let download = uses("actions/download-artifact@v4", &[("name", "out"), ("path", "in")]);
    farm.run_steps(2, vec![download, run_step("cat in/a in/sub/b")]).await;
    assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Success);
    assert_eq!(farm.log_of(2, 1), "one\ntwo\n");

    let missing = uses("actions/download-artifact@v4", &[("name", "none")]);
    farm.run_steps(3, vec![missing]).await;
    let report = farm.completed().await;
    assert!(report.message.contains("artifact `none` not found"), "{}", report.message);
    farm.stop().await;
}

#[tokio::test]
async fn agent_exits_with_the_reason_when_an_upgraded_coordinator_refuses_it() {
    let mut farm = Farm::start().await;
    farm.hello(&[]).await;
    {
        let refusal = Status::failed_precondition("the agent is too old");
        let mut state = farm.state.lock().unwrap();
        state.refusal = Some(refusal.clone());
        state.registration_refusal = Some(refusal);
    }
    farm.break_session();
    let ended = tokio::time::timeout(TIMEOUT, farm.agent.join_next()).await;
    let error = ended.expect("the agent exits").unwrap().unwrap().unwrap_err().to_string();
    let name = &farm.config.name;
    assert_eq!(error, format!("the coordinator rejected agent `{name}`: the agent is too old"));
}

#[tokio::test]
async fn a_second_agent_on_the_same_folder_is_refused() {
    let farm = Farm::start().await;
    let second = steading_agent::run(farm.config.clone(), farm.cluster(), CancellationToken::new());
    let ended = Box::pin(second).await;
    assert!(ended.unwrap_err().to_string().contains("another agent"));
    farm.stop().await;
}

#[tokio::test]
async fn a_job_of_another_user_owns_its_workspace_and_nothing_of_the_agents() {
    if !nix::unistd::geteuid().is_root() {
        skip("root", "only root can run a job as another user");
        return;
    }
    let mut farm = Farm::start_as(RunAs::PerSlotUid { base: 61_000 }).await;
    farm.hello(&[]).await;
    let script = "id -u; cd $GITHUB_WORKSPACE && touch mine $RUNNER_TEMP/t $HOME/h; echo o=1 >> $GITHUB_OUTPUT
        ls $DATA $DATA/work $DATA/work/logs $DATA/../cas 2>/dev/null | grep -vxE '.*:|work|0|' || echo hidden
        cat $DATA/work/LOCK 2>/dev/null || echo closed
        grep NoNewPrivs /proc/self/status | cut -f2";
    std::fs::write(farm.dir.path().join("secret"), "leak=yes").unwrap();
    let script = script.replace("$DATA", &farm.dir.path().join("agent").display().to_string());
    farm.run(1, &[&script]).await;
    let report = farm.completed().await;
    assert_eq!(report.conclusion(), v1::Conclusion::Success, "{}\n{}", report.message, farm.log(1));
    assert_eq!(farm.log(1), "61000\nhidden\nclosed\n1\n");
    // The agent does not read the file on the job's behalf either.
    let links = format!("ln -sf {}/secret $GITHUB_ENV", farm.dir.path().display());
    let tells = StepSpec { condition: Some(text("always()")), ..run_step("echo ${leak-none}") };
    farm.run_steps(2, vec![run_step(&links), tells]).await;
    assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Failure);
    assert_eq!(farm.log_of(2, 1), "none\n");
    farm.stop().await;
}
