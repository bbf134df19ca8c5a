//! Tests that the blobs of a run survive local data loss and eviction, with and without an object
//! store.

use std::path::Path;

use steading_cas::TieredStore;
use steading_coordinator::{Config, Coordinator, ObjectStore};
use steading_model::DigestFunction;
use steading_proto::v1;
use steading_proto::v1::Conclusion::Success;

use crate::single_node::CHAIN;
use crate::single_node::support::{Agent, Farm, conclusions, config};

#[tokio::test]
async fn run_continues_after_local_blobs_are_lost() {
    let (dir, origin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let farm = Farm::start_with(config_with_object_store(dir.path(), Some(origin.path()))).await;
    let mut agent = Agent::join(&farm, "a").await;
    let run = farm.submit("r1", CHAIN).await;
    agent.complete_next_job(&farm, &[("answer", "42")]).await;
    farm.stop().await;

    std::fs::rename(dir.path().join("cas"), dir.path().join("lost")).unwrap();
    let farm = Farm::start_with(config_with_object_store(dir.path(), Some(origin.path()))).await;
    let mut agent = Agent::join(&farm, "a").await;
    assert_eq!(agent.complete_next_job(&farm, &[]).await.key, "second");
    farm.watch(run, 0).await;
    assert_eq!(conclusions(&farm.run(run).await).1, Success);
    farm.stop().await;
}

#[tokio::test]
async fn local_blobs_are_copied_to_a_newly_configured_object_store() {
    let (dir, origin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let farm = Farm::start_with(config_with_object_store(dir.path(), None)).await;
    let run = farm.submit("r1", CHAIN).await;
    farm.stop().await;

    Farm::start_with(config_with_object_store(dir.path(), Some(origin.path()))).await.stop().await;
    std::fs::rename(dir.path().join("cas"), dir.path().join("lost")).unwrap();
    let farm = Farm::start_with(config_with_object_store(dir.path(), Some(origin.path()))).await;
    let mut agent = Agent::join(&farm, "a").await;
    agent.complete_next_job(&farm, &[("answer", "42")]).await;
    agent.complete_next_job(&farm, &[]).await;
    farm.watch(run, 0).await;
    assert_eq!(conclusions(&farm.run(run).await).1, Success);
    farm.stop().await;
}

#[tokio::test]
async fn coordinator_refuses_to_start_with_the_wrong_object_store() {
    let (dir, origin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    Farm::start_with(config_with_object_store(dir.path(), Some(origin.path()))).await.stop().await;
    // An empty directory simulates an object store whose volume is not mounted.
    let other = tempfile::tempdir().unwrap();
    let refused =
        Coordinator::start(config_with_object_store(dir.path(), Some(other.path()))).await;
    let why = format!("{:#}", refused.map(drop).unwrap_err());
    assert!(why.contains("has no record of cluster"), "{why}");
    assert!(why.contains("mounted"), "{why}");
    Farm::start_with(config_with_object_store(dir.path(), Some(origin.path()))).await.stop().await;

    // Follow the runbook's procedure for an object store that is permanently lost.
    let id = why.split("has no record of cluster `").nth(1).and_then(|rest| rest.split('`').next());
    std::fs::create_dir(other.path().join("clusters")).unwrap();
    std::fs::write(other.path().join("clusters").join(id.unwrap()), "").unwrap();
    Farm::start_with(config_with_object_store(dir.path(), Some(other.path()))).await.stop().await;
}

#[tokio::test]
async fn eviction_without_an_object_store_keeps_open_runs_and_recent_results() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config_with_object_store(dir.path(), None);
    config.store_bytes_max = 64 << 20;
    let farm = Farm::start_with(config).await;
    let store = farm.store();
    store.wait_scanned();
    let source = tempfile::tempdir().unwrap();
    std::fs::write(source.path().join("main.c"), "int main(void) { return 0; }\n").unwrap();
    let memo = dir.path().join("memo");
    let source = steading_cas::source::snapshot(&store, source.path(), &memo).unwrap().root;
    let request =
        v1::SubmitRequest { source_digest: source.to_string(), ..farm.request("r1", CHAIN) };
    let run = farm.pipelines().submit(request).await.unwrap().into_inner().run_id;
    let mut agent = Agent::join(&farm, "a").await;
    agent.complete_next_job(&farm, &[("answer", "42")]).await;

    // Make the source tree's root blob temporarily unreadable. The store does not follow symlinks.
    let file_of = |blob: &steading_model::Digest| {
        let hex = blob.hash_hex();
        dir.path().join(format!("cas/blobs/@1/blake3/{}/{hex}-{}", &hex[..2], blob.size))
    };
    let (root, aside) = (file_of(&source), dir.path().join("aside"));
    std::fs::rename(&root, &aside).unwrap();
    std::os::unix::fs::symlink(&aside, &root).unwrap();

    // Overfill the store with blobs that are newer than the run's blobs.
    let others = store.clone();
    let (old, young) = tokio::task::spawn_blocking(move || {
        let put = |byte: u8| others.put(DigestFunction::Blake3, &vec![byte; 4 << 20]).unwrap();
        let put: Vec<_> = (1..=24).map(put).collect();
        (put[0], put[23])
    })
    .await
    .unwrap();
    // The GC roots could not be determined, so no blob was evicted.
    assert!(store.bytes() > 96 << 20, "{}", store.bytes());
    std::fs::rename(&aside, &root).unwrap();
    let (evicting, front) =
        (store.clone(), TieredStore::new(store.clone(), farm.coordinator.actions(), None));
    tokio::task::spawn_blocking(move || evicting.evict()).await.unwrap();
    let needed = front.tree_blobs(DigestFunction::Blake3, &source).unwrap();
    assert_eq!(needed.len(), 2);
    assert_eq!(store.missing(DigestFunction::Blake3, &needed), []);
    assert_eq!(store.missing(DigestFunction::Blake3, &[old, young]), [old]);
    // Planning the second job reads the first job's result again.
    agent.complete_next_job(&farm, &[]).await;
    farm.watch(run, 0).await;
    assert_eq!(conclusions(&farm.run(run).await).1, Success);

    // A finished run's sources may be evicted because they can be uploaded again. Its results
    // cannot be recreated and must stay.
    let results =
        farm.run(run).await.jobs.into_iter().filter_map(|it| it.result_digest.parse().ok());
    let (results, others) = (Vec::from_iter(results), store.clone());
    let put = move |byte: u8| _ = others.put(DigestFunction::Blake3, &vec![byte; 4 << 20]).unwrap();
    tokio::task::spawn_blocking(move || (25..=48).for_each(put)).await.unwrap();
    assert_eq!(store.missing(DigestFunction::Blake3, &needed), needed);
    assert_eq!((results.len(), store.missing(DigestFunction::Blake3, &results)), (2, vec![]));
    assert_eq!(missing_and_evicted(&farm).await, (0, 1), "its source's root");

    // A lost blob of an open run is counted as missing, not as evicted.
    let run = farm.submit("r2", CHAIN).await;
    agent.complete_next_job(&farm, &[("answer", "43")]).await;
    // Wait until the second job has been planned from the first job's result.
    agent.offer().await;
    let result = farm.run(run).await.jobs[0].result_digest.parse().unwrap();
    std::fs::remove_file(file_of(&result)).unwrap();
    for _ in 0..2 {
        assert_eq!(missing_and_evicted(&farm).await, (1, 1));
    }
    farm.stop().await;
}

fn config_with_object_store(dir: &Path, origin: Option<&Path>) -> Config {
    let mut config = config(dir);
    config.object_store =
        origin.map(|dir| ObjectStore { directory: Some(dir.into()), ..<_>::default() });
    config
}

async fn missing_and_evicted(farm: &Farm) -> (u64, u64) {
    let request = v1::SurveyRequest { purpose: v1::survey_request::Purpose::Tell.into() };
    let found = v1::cache_client::CacheClient::new(farm.channel()).survey(request).await.unwrap();
    found.get_ref().projects.iter().fold((0, 0), |sum, it| (sum.0 + it.missing, sum.1 + it.evicted))
}
