//! Tests that a finished job's log files are deleted only when the complete log is stored
//! elsewhere.

use std::path::Path;
use std::time::Duration;

use steading_cas::hash::digest_of;
use steading_coordinator::ObjectStore;
use steading_model::DigestFunction;
use steading_proto::v1;
use steading_proto::v1::Conclusion::{Failure, Success};
use steading_workflow::job::JobResult;

use crate::single_node::support::{Agent, Farm, TWO_JOBS, config, soon};
use crate::single_node::{ONE_JOB, append};

#[tokio::test]
async fn finished_job_log_is_stored_only_once() {
    for shares in [false, true] {
        let (dir, origin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let farm = start(dir.path(), shares.then_some(origin.path())).await;
        let mut agent = Agent::join(&farm, "a").await;
        farm.submit("r1", ONE_JOB).await;
        let offer = agent.offer().await;
        let lease = agent.accept(&offer).await;
        append(&mut agent, &[(lease, 0, "all of it")]).await;
        farm.store().put(DigestFunction::Blake3, b"all of it").unwrap();
        complete(&farm, &mut agent, lease, Success, "all of it").await;
        wait_until_deleted(&dir.path().join("logs/1")).await;
        assert_eq!(read(&farm, lease).await, "all of it");
        farm.stop().await;
    }
}

#[tokio::test]
async fn a_retry_loses_nothing_of_what_the_failed_attempt_printed() {
    for shares in [false, true] {
        let (dir, origin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let farm = start(dir.path(), shares.then_some(origin.path())).await;
        let mut agent = Agent::join(&farm, "a").await;
        let run_id = farm.submit("r1", TWO_JOBS).await;
        let [first, second] = agent.accept_two().await;
        for lease in [first, second] {
            append(&mut agent, &[(lease, 0, "all of")]).await;
        }
        farm.store().put(DigestFunction::Blake3, b"all of it").unwrap();
        complete(&farm, &mut agent, first, Failure, "all of it").await;
        complete(&farm, &mut agent, second, Success, "all of it").await;
        // Cleanup processes jobs in order, so waiting for the second job also covers the first.
        wait_for_log_deletion(dir.path(), second).await;
        farm.pipelines().retry_run(v1::RetryRunRequest { run_id, ..<_>::default() }).await.unwrap();
        assert_eq!(read(&farm, first).await, "all of it");
        farm.stop().await;
    }
}

#[tokio::test]
async fn the_end_of_a_log_is_read_though_another_attempt_follows() {
    let (dir, origin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let farm = start(dir.path(), Some(origin.path())).await;
    let mut agent = Agent::join(&farm, "a").await;
    farm.submit("r1", &ONE_JOB.replace("only:", "only:\n    x-steading: {retry: 1}")).await;
    let offer = agent.offer().await;
    let lease = agent.accept(&offer).await;
    append(&mut agent, &[(lease, 0, "all of")]).await;
    farm.store().put(DigestFunction::Blake3, b"all of it").unwrap();
    complete(&farm, &mut agent, lease, Failure, "all of it").await;
    wait_for_log_deletion(dir.path(), lease).await;
    assert_eq!(read(&farm, lease).await, "all of it");
    farm.stop().await;
}

#[tokio::test]
async fn deleted_run_loses_the_log_of_its_lost_attempt() {
    for shares in [false, true] {
        let (dir, origin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let is_stored = || {
            let mut grep = std::process::Command::new("grep");
            let found = grep.args(["-rl", "hunter22"]).args([dir.path(), origin.path()]).output();
            !found.unwrap().stdout.is_empty()
        };
        let farm = start(dir.path(), shares.then_some(origin.path())).await;
        let mut agent = Agent::join(&farm, "a").await;
        let run_id = farm.submit("r1", ONE_JOB).await;
        let offer = agent.offer().await;
        let lost = agent.accept(&offer).await;
        append(&mut agent, &[(lost, 0, "hunter22")]).await;
        let mut agent = Agent::join(&farm, "a").await;
        let offer = agent.offer().await;
        let lease = agent.accept(&offer).await;
        if shares {
            wait_for_log_deletion(dir.path(), lost).await;
        }
        let request = || v1::DeleteRunRequest { run_id };
        let refusal = farm.pipelines().delete_run(request()).await.unwrap_err();
        assert_eq!(refusal.code(), tonic::Code::FailedPrecondition, "the run is in progress");
        complete(&farm, &mut agent, lease, Success, "").await;
        assert!(is_stored());

        farm.pipelines().delete_run(request()).await.unwrap();

        assert!(!is_stored(), "with an object store: {shares}");
        farm.stop().await;
    }
}

#[tokio::test]
async fn log_files_are_kept_if_the_log_blob_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let farm = start(dir.path(), None).await;
    let mut agent = Agent::join(&farm, "a").await;
    farm.submit("r1", TWO_JOBS).await;
    let [first, second] = agent.accept_two().await;
    append(&mut agent, &[(first, 0, "nowhere")]).await;
    append(&mut agent, &[(second, 0, "there")]).await;
    farm.store().put(DigestFunction::Blake3, b"there").unwrap();
    complete(&farm, &mut agent, first, Success, "nowhere").await;
    complete(&farm, &mut agent, second, Success, "there").await;
    wait_for_log_deletion(dir.path(), second).await;
    assert_eq!(read(&farm, first).await, "nowhere");
    assert_eq!(read(&farm, second).await, "there");
    farm.stop().await;
}

#[tokio::test]
async fn slow_reader_gets_the_whole_log_despite_cleanup() {
    let text = "0123456789abcdef".repeat(1 << 14);
    let appends = 32;
    for is_lost in [false, true] {
        let (dir, origin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let farm = start(dir.path(), Some(origin.path())).await;
        let mut agent = Agent::join(&farm, "a").await;
        farm.submit("r1", ONE_JOB).await;
        let offer = agent.offer().await;
        let lease = agent.accept(&offer).await;
        for count in 0..appends {
            append(&mut agent, &[(lease, count * text.len() as u64, &text)]).await;
        }
        let mut chunks = farm.pipelines().read_log(request(lease)).await.unwrap().into_inner();
        let mut len = soon("a chunk", chunks.message()).await.unwrap().unwrap().data.len();
        if is_lost {
            agent = Agent::join(&farm, "a").await;
        } else {
            let whole = text.repeat(usize::try_from(appends).unwrap());
            farm.store().put(DigestFunction::Blake3, whole.as_bytes()).unwrap();
            complete(&farm, &mut agent, lease, Success, &whole).await;
        }
        wait_for_log_deletion(dir.path(), lease).await;
        while let Some(chunk) = soon("the rest", chunks.message()).await.unwrap() {
            assert_eq!((chunk.offset, chunk.notice.as_str()), (len as u64, ""));
            len += chunk.data.len();
        }
        assert_eq!(len as u64, appends * text.len() as u64, "lost: {is_lost}");
        drop(agent);
        farm.stop().await;
    }
}

async fn start(dir: &Path, origin: Option<&Path>) -> Farm {
    let mut config = config(dir);
    let directory = origin.map(Into::into);
    config.object_store = origin.map(|_| ObjectStore { directory, ..Default::default() });
    Farm::start_with(config).await
}

/// Completes the attempt with a result that refers to the digest of `log` as the first step's log.
async fn complete(
    farm: &Farm,
    agent: &mut Agent,
    lease: v1::Lease,
    conclusion: v1::Conclusion,
    log: &str,
) {
    let log = digest_of(DigestFunction::Blake3, log.as_bytes()).to_string();
    let result = JobResult { logs: [(0, log)].into(), ..Default::default() };
    let result = serde_json::to_vec(&result).unwrap();
    let result = farm.store().put(DigestFunction::Blake3, &result).unwrap();
    let mut request = v1::CompleteAttemptRequest {
        lease: Some(lease),
        conclusion: conclusion.into(),
        result_digest: result.to_string(),
        ..Default::default()
    };
    if conclusion == Failure {
        request.set_failure_class(v1::FailureClass::User);
    }
    agent.client.complete_attempt(request).await.unwrap();
}

/// Waits until the attempt's log file is deleted. Assumes that the attempt belongs to run 1.
async fn wait_for_log_deletion(dir: &Path, lease: v1::Lease) {
    wait_until_deleted(&dir.join(format!("logs/1/{}/{}-0", lease.job_id, lease.attempt))).await;
}

async fn wait_until_deleted(path: &Path) {
    let mut looks = tokio::time::interval(Duration::from_millis(10));
    soon("the end of the files", async {
        while path.exists() {
            looks.tick().await;
        }
    })
    .await;
}

fn request(lease: v1::Lease) -> v1::ReadLogRequest {
    let (job_id, attempt) = (lease.job_id, lease.attempt);
    v1::ReadLogRequest { run_id: 1, job_id, attempt, ..Default::default() }
}

async fn read(farm: &Farm, lease: v1::Lease) -> String {
    let mut chunks = farm.pipelines().read_log(request(lease)).await.unwrap().into_inner();
    let mut text = String::new();
    while let Some(chunk) = soon("a chunk", chunks.message()).await.unwrap() {
        text += std::str::from_utf8(&chunk.data).unwrap();
        text += &chunk.notice;
    }
    text
}

#[tokio::test]
async fn a_log_whose_upload_failed_is_reported_as_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let farm = start(dir.path(), None).await;
    let mut agent = Agent::join(&farm, "a").await;
    let run_id = farm.submit("r1", ONE_JOB).await;
    let offer = agent.offer().await;
    let lease = agent.accept(&offer).await;
    append(&mut agent, &[(lease, 0, "head\n")]).await;
    let whole = digest_of(DigestFunction::Blake3, b"head\ntail\n");
    let result = serde_json::json!({"logs": {"0": whole.to_string()}}).to_string();
    let result = farm.store().put(DigestFunction::Blake3, result.as_bytes()).unwrap();
    agent.complete(lease, result.to_string()).await.unwrap();

    let log = read(&farm, lease).await;
    assert!(log.starts_with("head\nattempt 1: the log is truncated"), "{log}");
    let attempt = Some(v1::GetAttemptRequest { run_id, job_id: lease.job_id, attempt: 1 });
    let request = v1::ReadLinesRequest { attempt, count: 9, ..Default::default() };
    let lines = farm.pipelines().read_lines(request).await.unwrap().into_inner();
    assert_eq!(lines.lines, ["head"]);
    assert!(lines.notice.starts_with("the log is truncated"), "{lines:?}");
    farm.stop().await;
}
