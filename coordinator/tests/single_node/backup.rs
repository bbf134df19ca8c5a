//! Tests restoring a cluster from a backup and recovering a cluster that has lost its quorum.

use std::path::{Path, PathBuf};

use steading_coordinator::cluster::backup;
use steading_coordinator::recovery::{self, Restore};
use steading_coordinator::{Coordinator, ObjectStore};
use steading_proto::v1;
use steading_proto::v1::Conclusion::Success;
use steading_proto::v1::agents_client::AgentsClient;
use steading_proto::v1::backups_client::BackupsClient;
use tokio::task::JoinSet;
use tonic::Code;

use crate::single_node::support::{self, Agent, Farm, conclusions, soon};
use crate::single_node::{CHAIN, ONE_JOB};

#[tokio::test]
async fn backup_under_load_restores_runs_and_rejects_old_agents() {
    let (old, new, origin) = (dir(), dir(), dir());
    let setting = ObjectStore { directory: Some(origin.path().into()), ..<_>::default() };
    let config = |dir: &Path| {
        let mut config = support::config(dir);
        config.object_store = Some(setting.clone());
        config
    };
    let farm = Farm::start_with(config(old.path())).await;
    let mut agent = Agent::join(&farm, "a").await;
    let run = farm.submit("r1", CHAIN).await;
    let offer = agent.offer().await;
    let lease = agent.accept(&offer).await;
    let mut load = JoinSet::new();
    for number in 0..20 {
        let request = farm.request(&format!("load-{number}"), ONE_JOB);
        let mut client = farm.pipelines();
        load.spawn(async move { client.submit(request).await.unwrap() });
    }
    let file = old.path().join("backup");
    let key = take_backup(&farm, &file).await;
    while let Some(submitted) = load.join_next().await {
        submitted.unwrap();
    }
    farm.stop().await;
    let (manifest, state) = backup::read(&file).unwrap();
    assert!(state.runs_len() >= 1);
    let keys = old.path().join("keys");
    std::fs::write(&keys, key).unwrap();

    // A restore rejects a data directory that is in use, and an object store that has no record of
    // the cluster.
    let mut restore = Restore {
        file,
        data_dir: old.path().into(),
        object_store: Some(setting.clone()),
        keys: Some(keys),
        take_over: true,
    };
    let refused = format!("{:#}", recovery::restore(restore.clone()).await.unwrap_err());
    assert!(refused.contains("already contains a coordinator's data"), "{refused}");
    restore.data_dir = new.path().join("data");
    let other = dir();
    let elsewhere = ObjectStore { directory: Some(other.path().into()), ..<_>::default() };
    let lost = Restore { object_store: Some(elsewhere), ..restore.clone() };
    let refused = format!("{:#}", recovery::restore(lost).await.unwrap_err());
    assert!(refused.contains("has no record of cluster"), "{refused}");

    let no_key = Restore { keys: Some(restore.file.clone()), ..restore.clone() };
    let refused = format!("{:#}", recovery::restore(no_key).await.unwrap_err());
    assert!(refused.contains("is not a secrets encryption key"), "{refused}");
    // Simulate an unfinished attempt to join the old cluster from this directory.
    std::fs::create_dir(restore.data_dir.join("identity")).unwrap();

    let never_started = new.path().join("first");
    let first = Restore { data_dir: never_started.clone(), take_over: false, ..restore.clone() };
    recovery::restore(first).await.unwrap();

    let (of, group) = recovery::restore(restore.clone()).await.unwrap();
    assert_eq!((&of, group.open_runs), (&manifest, state.open_runs().count()));
    assert_ne!(group.cluster_id, manifest.cluster_id);
    assert!(!restore.data_dir.join("identity").exists());
    for dir in [old.path(), &never_started] {
        let refused = format!("{:#}", Coordinator::start(config(dir)).await.unwrap_err());
        assert!(refused.contains("has replaced this cluster"), "{refused}");
    }
    let farm = Farm::start_with(config(&restore.data_dir)).await;
    // The restored cluster rejects the lease and the registration of the old cluster's agent.
    agent.client = AgentsClient::new(farm.channel());
    let refused = agent.complete(lease, farm.put_result(&[])).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    assert_eq!(agent.try_connect(&farm, &[]).await.unwrap_err().code(), Code::AlreadyExists);
    let mut agent = Agent::join(&farm, "a").await;
    let mut fleet = v1::fleet_client::FleetClient::new(farm.channel());
    let mut cache = v1::cache_client::CacheClient::new(farm.channel());
    let collect = v1::SurveyRequest { purpose: v1::survey_request::Purpose::Collect.into() };
    let refused = cache.survey(collect).await.unwrap_err();
    assert!(refused.message().contains("run `stead cluster resume` first"), "{refused}");
    assert!(fleet.resume(v1::ResumeRequest::default()).await.unwrap().get_ref().was_held);
    cache.survey(collect).await.unwrap();
    let mut done = 0;
    while !matches!(farm.run(run).await.conclusion(), Success) {
        agent.complete_next_job(&farm, &[("answer", "42")]).await;
        done += 1;
        assert!(done <= 30, "the run does not end");
    }
    let newer = farm.submit("r2", ONE_JOB).await;
    assert!(newer > run + 1_000_000, "ids of the old group's future are not given again: {newer}");
    farm.stop().await;
}

#[tokio::test]
async fn surviving_coordinator_recovers_from_quorum_loss() {
    let dir = dir();
    let farm = Farm::start(dir.path()).await;
    let mut agent = Agent::join(&farm, "a").await;
    let run = farm.submit("r1", CHAIN).await;
    agent.complete_next_job(&farm, &[("answer", "42")]).await;
    let running = agent.offer().await;
    let lease = agent.accept(&running).await;
    let busy = recovery::inspect_survivor(dir.path()).unwrap_err();
    assert!(format!("{busy:#}").contains("stop the coordinator first"), "{busy:#}");
    farm.stop().await;

    let before = recovery::inspect_survivor(dir.path()).unwrap();
    assert_eq!(recovery::inspect_survivor(dir.path()).unwrap(), before, "showing changes nothing");
    assert!(before.term > 0 && before.index > 3 && before.open_runs == 1, "{before:?}");
    for of_old in ["ca", "identity"] {
        std::fs::create_dir(dir.path().join(of_old)).unwrap();
    }
    let group = recovery::recover(dir.path()).unwrap();
    assert!(!dir.path().join("ca").exists() && dir.path().join("ca.bad.1").exists());
    assert!(!dir.path().join("identity").exists());
    assert_ne!(group.cluster_id, before.cluster_id);
    assert!(group.set_aside.is_some_and(|dir| dir.join("node.json").exists()));

    let farm = Farm::start(dir.path()).await;
    agent.client = AgentsClient::new(farm.channel());
    let refused = agent.complete(lease, farm.put_result(&[])).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    let mut agent = Agent::join(&farm, "a").await;
    assert_eq!(agent.complete_next_job(&farm, &[]).await.key, "second");
    farm.watch(run, 0).await;
    assert_eq!(conclusions(&farm.run(run).await).1, Success);
    farm.stop().await;
    let after = recovery::inspect_survivor(dir.path()).unwrap();
    assert!((after.term, after.index) > (before.term, before.index), "{after:?}");
}

#[tokio::test]
async fn only_a_coordinators_directory_is_recovered() {
    let empty = dir();
    let refused = recovery::recover(empty.path()).unwrap_err();
    assert!(
        format!("{refused:#}").contains("is not a coordinator's data directory"),
        "{refused:#}"
    );
    assert_eq!(std::fs::read_dir(empty.path()).unwrap().count(), 0);
    let farm = Coordinator::start(support::config(empty.path())).await.unwrap();
    farm.stop().await.unwrap();
}

/// Writes a backup to `file` and returns the secrets encryption key.
async fn take_backup(farm: &Farm, file: &PathBuf) -> Vec<u8> {
    let request = v1::BackupRequest { include_keys: true };
    let mut parts = BackupsClient::new(farm.channel()).backup(request).await.unwrap().into_inner();
    let (mut bytes, mut key) = (Vec::new(), Vec::new());
    while let Some(part) = soon("a part", parts.message()).await.unwrap() {
        bytes.extend_from_slice(&part.data);
        key.extend_from_slice(&part.seal_key);
    }
    std::fs::write(file, bytes).unwrap();
    key
}

fn dir() -> tempfile::TempDir {
    tempfile::tempdir().unwrap()
}
