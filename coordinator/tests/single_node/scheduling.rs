//! Tests the explanations of why a job is waiting, as well as concurrency groups, retries, run
//! retention and agent retirement.

use steading_coordinator::Config;
use steading_proto::v1;
use steading_proto::v1::Conclusion::{Cancelled, Failure, Success};
use steading_proto::v1::coordinator_message::Message as ToAgent;
use tonic::Code;

use crate::single_node::support::{Agent, Farm, conclusions, config, soon};

const UNSCHEDULABLE: &str = "
on: push
jobs:
  here: {runs-on: ubuntu-latest, steps: [{run: 'true'}]}
  nowhere: {runs-on: [ubuntu-latest, gpu], steps: [{run: 'true'}]}
  later: {runs-on: ubuntu-latest, needs: nowhere, steps: [{run: 'true'}]}
";

#[tokio::test]
async fn unschedulable_job_is_reported_by_watch_and_explain() {
    let dir = tempfile::tempdir().unwrap();
    let farm = Farm::start(dir.path()).await;
    let mut agent = Agent::join(&farm, "a").await;
    let run = farm.submit("r1", UNSCHEDULABLE).await;
    agent.complete_next_job(&farm, &[]).await;
    // When wait reasons are first computed, the second run's unschedulable job is not queued yet.
    // The run's watcher must still receive that job's wait reason later.
    let second = farm.submit("r2", &UNSCHEDULABLE.replace("gpu],", "gpu], needs: here,")).await;
    let offer = agent.offer().await;
    let lease = agent.accept(&offer).await;
    let watch = async |run_id| {
        let request = v1::WatchRunRequest { run_id, token: 0 };
        farm.pipelines().watch_run(request).await.unwrap().into_inner()
    };
    let sentence = async |mut events: tonic::Streaming<v1::WatchRunEvent>| loop {
        let event = events.message().await.unwrap().expect("the run goes on");
        if let Some(job) = event.jobs.into_iter().find(|job| !job.waiting.is_empty()) {
            return job;
        }
    };
    let of_second = watch(second).await;
    let waiting = soon("a sentence", sentence(watch(run).await)).await;
    agent.complete(lease, farm.put_result(&[])).await.unwrap();
    assert_eq!(soon("one of a later job", sentence(of_second)).await.waiting, waiting.waiting);
    assert_eq!(waiting.key, "nowhere");
    assert_eq!(waiting.waiting, "no agent has label `gpu`; known labels: ubuntu-latest");
    let told = explain(&farm, run, "").await;
    let told: Vec<(&str, &str)> = told.iter().map(|job| (&*job.key, &*job.state)).collect();
    assert_eq!(
        told,
        [
            ("here", "success, attempt 1 on a"),
            ("nowhere", "waiting: no agent has label `gpu`; known labels: ubuntu-latest"),
            ("later", "waiting for the jobs it needs: nowhere"),
        ]
    );
    let nobody = v1::ExplainJobRequest { run_id: run, job: "nobody".into() };
    let refused = farm.pipelines().explain_job(nobody).await.unwrap_err();
    assert_eq!(refused.code(), Code::NotFound);
    farm.stop().await;
}

#[tokio::test]
async fn failed_matrix_job_response_lists_the_leases_to_cancel() {
    const LEGS: &str = "on: push\njobs: {a: {runs-on: ubuntu-latest, strategy: {matrix: {n: [1, 2]}}, steps: [run: 'true']}, \
                        b: {runs-on: ubuntu-latest, steps: [run: 'true']}}";
    let dir = tempfile::tempdir().unwrap();
    let farm = Farm::start(dir.path()).await;
    let mut agent = Agent::join(&farm, "a").await;
    farm.submit("r1", LEGS).await;
    let mut leases = Vec::new();
    for _job in 0..3 {
        leases.extend(agent.offer().await.lease);
    }
    leases.sort_by_key(|lease| lease.job_id);
    let failed = v1::CompleteAttemptRequest {
        lease: Some(leases[0]),
        conclusion: Failure.into(),
        failure_class: v1::FailureClass::User.into(),
        ..Default::default()
    };
    let answer = agent.client.complete_attempt(failed).await.unwrap().into_inner();
    assert_eq!(answer.cancelling, [leases[1]]);
    farm.stop().await;
}

#[tokio::test]
async fn queued_run_reports_busy_agents_on_one_job_only() {
    const FIVE: &str = "on: push\njobs: {a: {runs-on: ubuntu-latest, strategy: {matrix: {n: [1, 2, 3, 4, 5]}}, steps: [run: 'true']}}";
    let dir = tempfile::tempdir().unwrap();
    let farm = Farm::start(dir.path()).await;
    let mut agent = Agent::join(&farm, "a").await;
    farm.submit("r1", FIVE).await;
    for _slot in 0..4 {
        agent.offer().await;
    }
    let request = v1::WatchRunRequest { run_id: farm.submit("r2", FIVE).await, token: 0 };
    let mut events = farm.pipelines().watch_run(request).await.unwrap().into_inner();
    let told = loop {
        let event = soon("an event", events.message()).await.unwrap().expect("the run goes on");
        let told =
            Vec::from_iter(event.jobs.into_iter().map(|it| it.waiting).filter(|it| !it.is_empty()));
        if !told.is_empty() {
            break told;
        }
    };
    assert_eq!(told, ["all matching agents are busy with other runs"]);
    farm.stop().await;
}

const GROUP: &str = "
on: push
concurrency: {group: 'g-${{ github.ref }}', cancel-in-progress: true}
jobs:
  only: {runs-on: ubuntu-latest, steps: [{run: 'true'}]}
";

#[tokio::test]
async fn a_newer_run_of_a_group_takes_over() {
    let dir = tempfile::tempdir().unwrap();
    let farm = Farm::start(dir.path()).await;
    let mut agent = Agent::join(&farm, "a").await;
    let first = farm.submit("r1", GROUP).await;
    let offer = agent.offer().await;
    let lease = agent.accept(&offer).await;
    let second = farm.submit("r2", GROUP).await;
    let told = explain(&farm, second, "only").await;
    assert_eq!(
        told[0].state,
        format!(
            "waiting: the run's concurrency group `g-refs/heads/main` is held by run-{first} (ci.yml)"
        )
    );
    assert!(matches!(agent.next().await.unwrap(), ToAgent::Cancel(_)));
    agent.end(lease, Cancelled, v1::FailureClass::Cancelled).await.unwrap();
    agent.complete_next_job(&farm, &[]).await;
    assert_eq!(conclusions(&farm.run(first).await).1, Cancelled);
    farm.watch(second, 0).await;
    assert_eq!(conclusions(&farm.run(second).await).1, Success);
    farm.stop().await;
}

const NEEDS: &str = "
on: push
jobs:
  good: {runs-on: ubuntu-latest, steps: [{run: 'true'}]}
  bad: {runs-on: ubuntu-latest, needs: good, steps: [{run: 'true'}]}
  after: {runs-on: ubuntu-latest, needs: bad, steps: [{run: 'true'}]}
";

#[tokio::test]
async fn retry_runs_failed_jobs_and_their_dependents() {
    let dir = tempfile::tempdir().unwrap();
    let farm = Farm::start(dir.path()).await;
    let mut agent = Agent::join(&farm, "a").await;
    let run = farm.submit("r1", NEEDS).await;
    let retry = v1::RetryRunRequest { run_id: run, request_id: "q1".into(), redeploy: false };
    let early = farm.pipelines().retry_run(retry.clone()).await.unwrap_err();
    assert_eq!(early.code(), Code::FailedPrecondition);
    agent.complete_next_job(&farm, &[]).await;
    let offer = agent.offer().await;
    let lease = agent.accept(&offer).await;
    agent.end(lease, Failure, v1::FailureClass::User).await.unwrap();
    let events = farm.watch(run, 0).await;
    let token = events.last().unwrap().token;
    farm.pipelines().retry_run(retry.clone()).await.unwrap();
    farm.pipelines().retry_run(retry).await.unwrap();
    assert_eq!(agent.complete_next_job(&farm, &[]).await.key, "bad");
    let after = agent.complete_next_job(&farm, &[]).await;
    assert_eq!(after.contexts["needs"]["bad"]["result"], "success");
    // A client that watched the run fail can resume from its token after the retry.
    let events = farm.watch(run, token).await;
    assert_eq!(events.last().unwrap().run.as_ref().unwrap().conclusion(), Success);
    let run = farm.run(run).await;
    let attempts: Vec<_> = run.jobs.iter().map(|job| (&*job.key, job.attempt)).collect();
    assert_eq!(attempts, [("good", 1), ("bad", 2), ("after", 1)]);
    let told = explain(&farm, run.run_id, "bad").await;
    assert_eq!(told[0].attempts[0].failure_class(), v1::FailureClass::User);
    farm.stop().await;
}

#[tokio::test]
async fn a_run_that_was_cancelled_and_retried_can_be_cancelled_again() {
    let dir = tempfile::tempdir().unwrap();
    let farm = Farm::start(dir.path()).await;
    let run_id = farm.submit("r1", NEEDS).await;
    let cancel = v1::CancelRunRequest { run_id, ..Default::default() };
    let retry = v1::RetryRunRequest { run_id, ..Default::default() };
    for _ in 0..3 {
        farm.pipelines().cancel_run(cancel.clone()).await.unwrap();
        let last = farm.watch(run_id, 0).await.pop().unwrap();
        assert_eq!(last.run.unwrap().conclusion(), Cancelled);
        farm.pipelines().retry_run(retry.clone()).await.unwrap();
        assert!(!farm.run(run_id).await.cancelling);
    }
    farm.stop().await;
}

#[tokio::test]
async fn finished_runs_beyond_the_retention_limit_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let farm = Farm::start_with(Config {
        finished_runs_kept: 2,
        finished_run_grace_ms: 0,
        ..config(dir.path())
    })
    .await;
    let idle = NEEDS.replace("steps: [{run: 'true'}]", "if: false, steps: [{run: 'true'}]");
    for id in ["r1", "r2", "r3", "r4"] {
        let run = farm.submit(id, &idle).await;
        farm.watch(run, 0).await;
    }
    let numbers = async || {
        let listed = farm.pipelines().list_runs(v1::ListRunsRequest::default()).await.unwrap();
        listed.into_inner().runs.iter().map(|run| run.run_id).collect::<Vec<_>>()
    };
    soon("the oldest to go", async {
        while numbers().await != [4, 3] {
            tokio::task::yield_now().await;
        }
    })
    .await;
    farm.stop().await;
}

async fn explain(farm: &Farm, run_id: u64, job: &str) -> Vec<v1::JobExplanation> {
    let request = v1::ExplainJobRequest { run_id, job: job.to_owned() };
    farm.pipelines().explain_job(request).await.unwrap().into_inner().jobs
}

#[tokio::test]
async fn disconnected_agent_is_retired_and_can_register_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.agent_away_ms = 1_000;
    let farm = Farm::start_with(config).await;
    let mut agent = Agent::join(&farm, "a").await;
    let mut stays = Agent::join(&farm, "b").await;
    agent.close();
    let mut fleet = v1::fleet_client::FleetClient::new(farm.channel());
    soon("its end", async {
        let ask = || v1::ListAgentsRequest { name: "a".into(), ..Default::default() };
        let gone = v1::agent_info::State::Gone;
        while fleet.list_agents(ask()).await.unwrap().into_inner().agents[0].state() != gone {
            tokio::task::yield_now().await;
        }
    })
    .await;
    let refused = agent.try_connect(&farm, &[]).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "it has to register first");
    drop(agent);
    farm.submit("r1", GROUP).await;
    stays.complete_next_job(&farm, &[]).await;
    Agent::register(&farm, "a").await;
    farm.stop().await;
}

#[tokio::test]
async fn job_with_unknown_labels_fails_early_and_names_the_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.unknown_labels_ms = 1;
    let farm = Farm::start_with(config).await;
    let _agent = Agent::join(&farm, "a").await;
    let workflow = "on: push\njobs: {a: {runs-on: windows-latest, steps: [run: 'true']}}";
    let run_id = farm.submit("r1", workflow).await;
    let request = v1::WatchRunRequest { run_id, token: 0 };
    let mut events = farm.pipelines().watch_run(request).await.unwrap().into_inner();
    soon("the end of the run", async { while events.message().await.unwrap().is_some() {} }).await;
    let explained = format!("{:?}", explain(&farm, run_id, "a").await);
    let want = "no agent has label `windows-latest`; change `runs-on`, or start an agent with";
    assert!(explained.contains(want), "{explained}");
}
