//! Tests replicas whose directory was restored from a copy.

use super::*;
use crate::{ReplicaError, StartError};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn complete_copy_rejoins_and_stale_copy_stops_permanently() {
    let root = tempfile::tempdir().unwrap();
    let dir = |id: u64| root.path().join(id.to_string());
    let (mut group, first) = TestCluster::found(root.path());
    register(&first, "one").await;
    group.become_three(root.path()).await;
    group.stop_all().await;
    for id in [1, 2, 3] {
        group.start_with(id, with_startup_check(&dir(id)));
    }
    let leader = group.leader_of(&[1, 2, 3]).await;
    register(&group.replica(leader), "two").await;
    group.wait_for_agent(2, "two").await;
    group.stop_all().await;

    let copy = root.path().join("copy");
    restore_copy(&dir(2), &copy);
    restore_copy(&copy, &dir(2));
    // Only one peer is running, so the copy cannot be confirmed as complete yet.
    group.start_with(2, with_startup_check(&dir(2)));
    group.start_with(3, with_startup_check(&dir(3)));
    let mut standing = group.replica(3).raft_status();
    standing.wait_for(|now| now.restored_voter == Some(2)).await.unwrap();
    group.start_with(1, with_startup_check(&dir(1)));
    let leader = group.leader_of(&[1, 2, 3]).await;
    register(&group.replica(leader), "three").await;
    group.wait_for_agent(2, "three").await;

    group.stop(2).await;
    restore_copy(&copy, &dir(2));
    group.start_with(2, with_startup_check(&dir(2)));
    let ended = group.ended(2).await;
    assert!(matches!(&ended, ReplicaError::Forgot { .. }), "{ended}");
    // The stop notice arrives from replica 2 itself, or is relayed by another peer.
    let mut standing = group.replica(3).raft_status();
    standing.wait_for(|now| now.stopped == Some(2)).await.unwrap();
    let refused = Replica::start(with_startup_check(&dir(2))).unwrap_err();
    assert!(matches!(refused, StartError::Condemned { .. }), "{refused}");

    // Replica 1's last checkpoint dates from when it was the only member, but it must still query
    // its peers at startup.
    group.stop(1).await;
    std::fs::remove_file(dir(1).join("recall.json")).unwrap();
    group.start_with(1, with_startup_check(&dir(1)));
    let mut standing = group.replica(1).raft_status();
    standing.wait_for(|now| now.stopped == Some(2)).await.unwrap();
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_with_entries_the_cluster_lost_stops() {
    let root = tempfile::tempdir().unwrap();
    let dir = |id: u64| root.path().join(id.to_string());
    let (mut group, first) = TestCluster::found(root.path());
    register(&first, "one").await;
    group.become_three(root.path()).await;
    let copy = root.path().join("copy");
    group.stop(3).await;
    group.stop(2).await;
    restore_copy(&dir(2), &copy);
    group.start(2, &dir(2), None);
    register(&first, "lost").await;
    group.wait_for_agent(2, "lost").await;
    group.stop_all().await;

    // These two replicas skip the startup check, as an older version would.
    restore_copy(&copy, &dir(2));
    group.start(2, &dir(2), None);
    group.start(3, &dir(3), None);
    let leader = group.leader_of(&[2, 3]).await;
    register(&group.replica(leader), "other").await;
    assert!(group.replica(leader).view().agent_by_name("lost").is_none());

    group.start_with(1, with_startup_check(&dir(1)));
    let ended = group.ended(1).await;
    assert!(matches!(&ended, ReplicaError::Lost { .. }), "{ended}");
    let refused = Replica::start(with_startup_check(&dir(1))).unwrap_err();
    assert!(refused.to_string().contains("the cluster has lost acknowledged writes"), "{refused}");
    group.stop_all().await;
}

impl TestCluster {
    /// Waits until a replica stops by itself, and returns its error.
    async fn ended(&mut self, id: u64) -> ReplicaError {
        let thread = self.threads.remove(&id).unwrap();
        let ended = tokio::task::spawn_blocking(|| thread.join()).await.unwrap();
        self.members.lock().unwrap().remove(&id);
        ended.unwrap_err()
    }
}

/// Returns options with the startup check enabled.
fn with_startup_check(dir: &Path) -> crate::tests::Options {
    crate::tests::Options { recalls: true, ..options_of(dir, None) }
}

/// Replaces `to` with a file-by-file copy of `from`. This avoids spawning `cp`, because a forked
/// child would hold the other tests' file locks until it executes.
fn restore_copy(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            restore_copy(&from, &to)
        } else {
            std::fs::copy(from, to).map(drop).unwrap()
        }
    }
}
