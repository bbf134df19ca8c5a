//! Tests a single replica with its real threads and disk: durability, notices, compaction,
//! divergence and feature levels.

mod corrupt_snapshots;
#[cfg(feature = "testkit")]
mod election_timing;
mod multi_replica;
#[cfg(feature = "testkit")]
mod power_failures;
mod stored;

use std::path::Path;
use std::sync::Arc;

use steading_core::{
    Effect, FEATURE_LEVEL, LEVEL_0_1, LEVEL_0_2, LEVEL_0_3, NewAgent, Proposal, UnsupportedLevel,
};
use steading_model::AgentId;

use super::simulation::faulty_file_system::SimFs;
use super::simulation::step_replica::{Layout, MemStore, StepReplica};
use super::{
    CheckpointPolicy, Notice, Options, ProposeError, Replica, ReplicaError, ReplicaThread,
    StartError, StartedReplica,
};

/// A feature level that only a future version supports.
const NEXT_LEVEL: u32 = FEATURE_LEVEL + 1;

#[tokio::test]
async fn acknowledged_proposals_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (replica, thread, _notices) = start(dir.path());
    let one = register(&replica, "one").await;
    let two = register(&replica, "two").await;
    assert_ne!(one, two);
    stop(&replica, thread).await;

    let (replica, thread, _notices) = start(dir.path());
    replica.read_barrier().await.unwrap();
    let state = replica.view();
    assert_eq!(state.agent_by_name("one").map(|agent| agent.id), Some(one));
    assert_eq!(state.agent_by_name("two").map(|agent| agent.id), Some(two));
    state.check_invariants().unwrap();
    stop(&replica, thread).await;
}

#[tokio::test]
async fn embedded_replica_writes_one_snapshot_per_start_and_no_image() {
    let dir = tempfile::tempdir().unwrap();
    let mut made = std::collections::BTreeSet::new();
    for life in 0..4 {
        let mut options = Options::embedded(dir.path().to_owned());
        (options.segment_bytes, options.cadence.checkpoint_entries) = (4 << 10, 5);
        // The first start acts as an earlier version that wrote an image.
        options.keeps_image |= life == 0;
        let StartedReplica { replica, thread, .. } = Replica::start(options).unwrap();
        replica.read_barrier().await.unwrap();
        assert_eq!(replica.view().agents().count(), 30 * life);
        for number in 0..30 {
            register(&replica, &format!("agent-{life}-{number}")).await;
        }
        stop(&replica, thread).await;
        let kept = std::fs::read_dir(dir.path().join("snapshots")).unwrap();
        made.extend(kept.map(|it| it.unwrap().file_name()));
        assert_eq!((dir.path().join("image").exists(), made.len()), (life == 0, life));
    }
}

#[tokio::test]
async fn view_includes_a_proposal_when_propose_returns() {
    let dir = tempfile::tempdir().unwrap();
    let (replica, thread, mut notices) = start(dir.path());
    let changes = replica.changes();
    let agent = register(&replica, "one").await;
    assert!(replica.view().agent(agent).is_some());
    assert_eq!(*changes.borrow(), replica.view().version());
    // A new leader sends `Resync` first, and effects afterwards.
    assert_eq!(notices.recv().await, Some(Notice::Resync));
    assert!(matches!(notices.recv().await, Some(Notice::Effects(_))));
    stop(&replica, thread).await;
    assert_eq!(replica.propose(agent_named("late")).await, Err(ProposeError::Stopped));
    assert_eq!(notices.recv().await, None, "the notices end with the replica");
}

#[tokio::test]
async fn slow_consumer_gets_resync_and_does_not_block_proposals() {
    let dir = tempfile::tempdir().unwrap();
    let (replica, thread, mut notices) = start(dir.path());
    for number in 0..2 * super::NOTICES_MAX {
        register(&replica, &format!("agent-{number}")).await;
    }
    let mut resyncs = 0;
    let mut effects = 0;
    while effects + resyncs < super::NOTICES_MAX {
        match notices.recv().await.unwrap() {
            Notice::Effects(_) => effects += 1,
            Notice::Resync => resyncs += 1,
        }
    }
    assert_eq!(notices.recv().await, Some(Notice::Resync), "what was dropped is made up for");
    assert_eq!(resyncs, 1, "the first was that of the new leader");
    stop(&replica, thread).await;
}

#[tokio::test]
async fn a_directory_belongs_to_one_process() {
    let dir = tempfile::tempdir().unwrap();
    let (replica, thread, _notices) = start(dir.path());
    let second = Replica::start(options(dir.path()));
    assert!(matches!(second.unwrap_err(), StartError::Identity(_)));
    stop(&replica, thread).await;
    let (replica, thread, _notices) = start(dir.path());
    stop(&replica, thread).await;
}

#[tokio::test]
async fn image_snapshots_and_segments_follow_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let (replica, thread, _notices) = start(dir.path());
    for number in 0..400 {
        register(&replica, &format!("agent-{number}")).await;
    }
    let chain = replica.view().chain();
    stop(&replica, thread).await;
    assert!(count(&dir.path().join("snapshots")) > 0, "snapshots were taken");
    let segments = count(&dir.path().join("wal"));
    assert!(segments < 30, "{segments} segments are left, so the log is not cut");

    let (replica, thread, _notices) = start(dir.path());
    replica.read_barrier().await.unwrap();
    assert_eq!(replica.view().chain(), chain);
    stop(&replica, thread).await;
}

#[test]
fn a_replica_that_differs_from_the_leader_stops() {
    let mut replica = on_a_simulated_disk();
    let state = replica.state().clone();
    // A hash chain comparison, which detects diverged replicas, for the leader's first entry.
    let right = Proposal::CompareChain { index: 2, chain: state.chain() };
    replica.propose(&[vec![right]]).unwrap()[0].as_ref().unwrap();
    let wrong = Proposal::CompareChain { index: 2, chain: [1; 32] };
    let error = replica.propose(&[vec![wrong]]).unwrap_err();
    assert!(matches!(error, ReplicaError::Diverged { index: 2 }), "{error}");
}

#[test]
fn unsupported_proposal_stops_the_replica() {
    let mut replica = on_a_simulated_disk();
    let error = replica.propose(&[vec![Proposal::Probe { note: "new".into() }]]).unwrap_err();
    assert!(matches!(error, ReplicaError::Entry { index: 3, .. }), "{error}");
}

#[tokio::test]
async fn older_version_refuses_a_higher_feature_level() {
    let dir = tempfile::tempdir().unwrap();
    let next = Options { feature_level: NEXT_LEVEL, ..options(dir.path()) };
    let StartedReplica { replica, thread, .. } = Replica::start(next).unwrap();
    let mut changes = replica.changes();
    changes.wait_for(|_| replica.view().feature_level() == NEXT_LEVEL).await.unwrap();
    replica.propose(Proposal::Probe { note: "new".into() }).await.unwrap();
    stop(&replica, thread).await;

    let why = match Replica::start(options(dir.path())) {
        // The higher level is only in the log, so the error occurs during replay.
        Ok(StartedReplica { thread, .. }) => {
            tokio::task::spawn_blocking(|| thread.join()).await.unwrap().unwrap_err().to_string()
        }
        Err(error) => error.to_string(),
    };
    assert!(why.contains(&format!("the cluster is at feature level {NEXT_LEVEL}")), "{why}");
}

#[tokio::test]
async fn log_that_reaches_the_level_of_an_unreleased_build_is_refused() {
    const UNRELEASED: u32 = 7;
    let is_refusal = |error: &ReplicaError| {
        matches!(error, ReplicaError::Level(UnsupportedLevel::Unreleased { level: UNRELEASED }))
    };
    let dir = tempfile::tempdir().unwrap();
    let (replica, thread) = start_as(dir.path(), UNRELEASED);
    // The replica logs this entry, and then stops because it does not support the level.
    replica.propose(Proposal::SetFeatureLevel { level: UNRELEASED }).await.unwrap_err();
    tokio::task::spawn_blocking(|| thread.join()).await.unwrap().unwrap_err();

    let error = match Replica::start(options(dir.path())) {
        Ok(StartedReplica { thread, .. }) => {
            tokio::task::spawn_blocking(|| thread.join()).await.unwrap().unwrap_err().into()
        }
        Err(error) => error,
    };
    assert!(matches!(&error, StartError::Replica(error) if is_refusal(error)), "{error}");
    let error = super::salvage(dir.path(), options(dir.path()).segment_bytes).unwrap_err();
    assert!(matches!(&error, StartError::Replica(error) if is_refusal(error)), "{error}");
}

#[tokio::test]
async fn only_the_upgrade_from_release_0_1_skips_the_grace_period() {
    let dir = tempfile::tempdir().unwrap();
    let (replica, thread) = start_as(dir.path(), LEVEL_0_1);
    replica.propose(announced(&replica, LEVEL_0_1)).await.unwrap();
    stop(&replica, thread).await;

    let (replica, thread) = start_as(dir.path(), LEVEL_0_2);
    assert_eq!(settled_level(&replica).await, LEVEL_0_1, "the replica's row still shows 0.1.0");
    replica.propose(announced(&replica, LEVEL_0_2)).await.unwrap();
    assert_eq!(settled_level(&replica).await, LEVEL_0_2);
    stop(&replica, thread).await;

    let (replica, thread) = start_as(dir.path(), LEVEL_0_3);
    replica.propose(announced(&replica, LEVEL_0_3)).await.unwrap();
    assert_eq!(settled_level(&replica).await, LEVEL_0_2);
    assert_eq!(replica.view().pending_upgrade().map(|(level, _)| level), Some(LEVEL_0_3));
    stop(&replica, thread).await;
}

/// A newer version that was rolled back may have hashed different bytes. Chain comparisons are
/// therefore skipped until the chain restarts.
#[tokio::test]
async fn rolled_back_version_does_not_cause_false_divergence() {
    let dir = tempfile::tempdir().unwrap();
    let wrong = |at: u64| Proposal::CompareChain { index: at, chain: [1; 32] };
    let (replica, thread, _notices) = start(dir.path());
    replica.propose(announced(&replica, FEATURE_LEVEL)).await.unwrap();
    let mut changes = replica.changes();
    changes.wait_for(|_| replica.view().feature_level() == FEATURE_LEVEL).await.unwrap();
    stop(&replica, thread).await;

    // The newer version stops before it records its feature level in the state, but it has already
    // checkpointed the entries that it applied.
    let now = options(dir.path());
    let cadence = CheckpointPolicy { checkpoint_entries: 1, ..now.cadence };
    let StartedReplica { replica, thread, .. } =
        Replica::start(Options { feature_level: NEXT_LEVEL, cadence, ..now }).unwrap();
    register(&replica, "one").await;
    register(&replica, "two").await;
    stop(&replica, thread).await;

    let (replica, thread, _notices) = start(dir.path());
    register(&replica, "three").await;
    let at = replica.status().await.unwrap().applied;
    replica.propose(wrong(at)).await.unwrap();
    replica.propose(announced(&replica, NEXT_LEVEL)).await.unwrap();
    replica.propose(announced(&replica, FEATURE_LEVEL)).await.unwrap();
    let at = replica.status().await.unwrap().applied;
    let refused = replica.propose(wrong(at)).await;
    assert!(matches!(refused, Err(ProposeError::Stopped | ProposeError::Unknown)), "{refused:?}");
    let ended = tokio::task::spawn_blocking(|| thread.join()).await.unwrap();
    assert!(matches!(ended, Err(ReplicaError::Diverged { .. })), "{ended:?}");
}

/// The proposal with which a replica records the feature level that it supports.
fn announced(replica: &Replica, level: u32) -> Proposal {
    Proposal::UpdateReplica {
        replica: replica.id(),
        storage_id: replica.storage_id().to_owned(),
        endpoint: "https://a:1".into(),
        level,
    }
}

/// The feature level after two more log entries. The leader makes its own proposals between
/// entries, so an increase that was due has been applied by then.
async fn settled_level(replica: &Replica) -> u32 {
    register(replica, "one").await;
    register(replica, "two").await;
    replica.view().feature_level()
}

fn on_a_simulated_disk() -> StepReplica {
    let cadence =
        CheckpointPolicy { checkpoint_entries: 50, checkpoint_ms: 1000, snapshot_bytes: 8 << 10 };
    let layout = Layout {
        vfs: Arc::new(SimFs::new()),
        dir: "/replica".into(),
        segment_bytes: 4 << 10,
        frame_bytes: 1 << 10,
        cadence,
    };
    StepReplica::open(&layout, Box::new(MemStore::default())).unwrap()
}

async fn register(replica: &Replica, name: &str) -> AgentId {
    let effects = replica.propose(agent_named(name)).await.unwrap();
    let registered = effects.iter().find_map(|effect| match effect {
        Effect::Registered { agent, .. } => Some(*agent),
        _ => None,
    });
    registered.expect("a registration answers with the agent")
}

fn agent_named(name: &str) -> Proposal {
    Proposal::RegisterAgent {
        agent: NewAgent {
            name: name.into(),
            pool: "pool".into(),
            provisioning: steading_model::Provisioning::OnDemand,
            labels: vec!["linux".into()],
            slots: 1,
            resources: steading_model::Resources { cpu_milli: 1000, memory_mib: 1024 },
            cache_endpoint: String::new(),
            start: 0,
            properties: std::collections::BTreeMap::new(),
        },
    }
}

fn options(dir: &Path) -> Options {
    let mut options = Options::embedded(dir.to_owned());
    options.keeps_image = true;
    options.segment_bytes = 4 << 10;
    options.cadence.checkpoint_entries = 50;
    options.cadence.snapshot_bytes = 8 << 10;
    options
}

fn start(dir: &Path) -> (Replica, ReplicaThread, tokio::sync::mpsc::Receiver<Notice>) {
    let StartedReplica { replica, thread, notices, .. } = Replica::start(options(dir)).unwrap();
    (replica, thread, notices)
}

/// Starts a replica as a version whose newest feature level is `feature_level`.
fn start_as(dir: &Path, feature_level: u32) -> (Replica, ReplicaThread) {
    let started = Replica::start(Options { feature_level, ..options(dir) }).unwrap();
    (started.replica, started.thread)
}

async fn stop(replica: &Replica, thread: ReplicaThread) {
    replica.stop();
    tokio::task::spawn_blocking(move || thread.join()).await.unwrap().unwrap();
}

fn count(dir: &Path) -> usize {
    std::fs::read_dir(dir).unwrap().count()
}
