//! Tests job offers that are delayed because the agent is disconnected or the object store is
//! unavailable.

use std::fs;
use std::path::Path;

use steading_coordinator::{Config, ObjectStore};
use steading_proto::v1;
use steading_proto::v1::Conclusion::Success;
use steading_proto::v1::coordinator_message::Message as ToAgent;

use crate::single_node::support::{Agent, Farm, conclusions, config, soon};
use crate::single_node::{CHAIN, ONE_JOB};

#[tokio::test]
async fn cancellation_follows_a_delayed_offer() {
    let dir = tempfile::tempdir().unwrap();
    let farm = Farm::start(dir.path()).await;
    let mut agent = Agent::join(&farm, "a").await;
    let run = farm.submit("r1", ONE_JOB).await;
    let lost = agent.offer().await;
    agent.close();
    let request = v1::CancelRunRequest {
        run_id: run,
        request_id: "c1".into(),
        reason: "no longer wanted".into(),
        force: false,
    };
    farm.pipelines().cancel_run(request).await.unwrap();

    // The agent reconnects without the lease, so it would ignore the cancellation in the welcome
    // message. Another cancellation must follow the offer.
    let welcome = agent.connect(&farm, &[]).await;
    assert_eq!(welcome.cancelling, vec![lost.lease.unwrap()]);
    let offer = agent.offer().await;
    assert_eq!(offer.lease, lost.lease);
    match agent.next().await.unwrap() {
        ToAgent::Cancel(cancel) => assert_eq!(cancel.lease, lost.lease),
        other => panic!("want a cancel, got {other:?}"),
    }
    farm.stop().await;
}

#[tokio::test]
async fn object_store_outage_neither_fails_jobs_nor_blocks_renewals() {
    let (dir, origin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let place = origin.path().join("origin");
    let farm = Farm::start_with(config_with_object_store(dir.path(), &place)).await;
    let mut agent = Agent::join(&farm, "a").await;
    let runs = farm.submit("r1", ONE_JOB).await;
    let offer = agent.offer().await;
    let lease = agent.accept(&offer).await;
    agent.close();
    let waits = farm.submit("r2", CHAIN).await;
    farm.stop().await;

    // Delete the coordinator's local blobs.
    fs::remove_dir_all(dir.path().join("cas")).unwrap();
    let farm = Farm::start_with(config_with_object_store(dir.path(), &place)).await;
    // While the object store is unavailable, reads fail without showing whether a blob is missing.
    make_unavailable(&place);
    agent.connect(&farm, &[lease]).await;
    soon("the job to be given away", async {
        while farm.run(waits).await.jobs[0].attempt < 1 {
            tokio::task::yield_now().await;
        }
    })
    .await;
    for _ in 0..3 {
        assert_eq!(agent.renew(&[lease]).await.leases, vec![lease]);
    }
    make_available(&place);
    let offer = agent.offer().await;
    let first = agent.accept(&offer).await;
    agent.complete(lease, String::new()).await.unwrap();
    let result = farm.put_result(&[("answer", "42")]);
    agent.complete(first, result).await.unwrap();
    agent.complete_next_job(&farm, &[]).await;
    for run in [runs, waits] {
        farm.watch(run, 0).await;
        assert_eq!(conclusions(&farm.run(run).await).1, Success);
    }
    farm.stop().await;
}

const TWO: &str = "
on: push
jobs:
  first: {runs-on: ubuntu-latest, steps: [{run: 'true'}]}
  second: {runs-on: ubuntu-latest, needs: first, steps: [{run: 'true'}]}
";

#[tokio::test]
async fn planning_waits_for_an_unavailable_object_store() {
    let (dir, origin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let place = origin.path().join("origin");
    let farm = Farm::start_with(config_with_object_store(dir.path(), &place)).await;
    let mut agent = Agent::join(&farm, "a").await;
    let run = farm.submit("r1", TWO).await;
    let offer = agent.offer().await;
    let lease = agent.accept(&offer).await;
    let store = farm.store();
    store.wait_scanned();
    let known = store.len();
    make_unavailable(&place);
    // Complete the job without a result, because a result would have to be written to the object
    // store first.
    agent.complete(lease, String::new()).await.unwrap();
    let first = |run: &v1::Run| run.jobs[0].conclusion() == Success;
    soon("the end of the first job", async {
        while !first(&farm.run(run).await) {
            tokio::task::yield_now().await;
        }
    })
    .await;
    // The next job's specification appears in the coordinator's local store once the planner has
    // run.
    soon("the planner's try", async {
        while store.len() == known {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert_eq!(farm.run(run).await.jobs.len(), 1, "what comes next needs a spec in the origin");
    make_available(&place);
    agent.complete_next_job(&farm, &[]).await;
    farm.watch(run, 0).await;
    let (jobs, conclusion) = conclusions(&farm.run(run).await);
    assert_eq!(conclusion, Success, "{jobs:?}");
    farm.stop().await;
}

/// Makes the object store unavailable by replacing its directory with a file. Reads then fail
/// without showing whether a blob is missing.
fn make_unavailable(origin: &Path) {
    fs::rename(origin, origin.with_extension("away")).unwrap();
    fs::write(origin, "").unwrap();
}

fn make_available(origin: &Path) {
    fs::remove_file(origin).unwrap();
    fs::rename(origin.with_extension("away"), origin).unwrap();
}

fn config_with_object_store(dir: &Path, origin: &Path) -> Config {
    let mut config = config(dir);
    config.object_store = Some(ObjectStore { directory: Some(origin.into()), ..<_>::default() });
    // Backups go elsewhere, because a write in progress would re-create the moved directory.
    let directory = origin.parent().map(Into::into);
    config.backup_store = Some(ObjectStore { directory, ..<_>::default() });
    config
}

/// The matrix job that finishes last sets the output, regardless of its position in the matrix.
#[tokio::test]
async fn last_matrix_job_to_finish_sets_the_output() {
    let dir = tempfile::tempdir().unwrap();
    let farm = Farm::start(dir.path()).await;
    let mut agent = Agent::join(&farm, "a").await;
    let legs = "\n    strategy: {matrix: {n: [1, 2]}}\n    outputs: {answer: ";
    farm.submit("r1", &CHAIN.replacen("\n    outputs: {answer: ", legs, 1)).await;
    let mut leases = agent.accept_two().await;
    leases.sort_by_key(|lease| lease.job_id);
    let [first, second] = leases;
    agent.complete(second, farm.put_result(&[("answer", "43")])).await.unwrap();
    agent.complete(first, farm.put_result(&[("answer", "42")])).await.unwrap();
    assert_eq!(agent.complete_next_job(&farm, &[]).await.key, "second");
    farm.stop().await;
}
