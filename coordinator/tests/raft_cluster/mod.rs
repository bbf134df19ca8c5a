//! Tests clusters of several coordinators: joining, failover, leadership transfer and member
//! removal.

mod follower_reads;
mod support;

use steading_proto::v1;
use steading_proto::v1::cluster_member::Role;
use steading_proto::v1::replication_client::ReplicationClient;
use support::{FAR, Member, TestCluster, leader, soon, until};
use tonic::Code;

/// Maximum number of elections that stopping the leader may cause, provided that no coordinator
/// stalls.
const ELECTIONS_MAX: u64 = 3;

#[tokio::test(flavor = "multi_thread")]
async fn a_group_of_one_becomes_three_and_outlives_its_leader() {
    let place = TestCluster::new();
    let a = place.bootstrap("a").await;
    let first = a.submit("first").await;
    let b = place.join("b", &a).await;
    let status = until("a learner", async || {
        let status = a.status().await.ok()?;
        let roles = status.members.iter().map(|member| member.role());
        roles.eq([Role::Voter, Role::Learner]).then_some(status)
    })
    .await;
    assert_eq!(status.members[1].endpoint, place.endpoint("b"));
    let c = place.join("c", &a).await;
    a.voters("three voters", &[1, 2, 3]).await;
    let second = a.submit("second").await;

    a.kill().await;
    let rest = [b, c];
    let leads = leader(&rest).await;
    for run in [first, second] {
        assert!(rest[leads].has_run(run).await, "run {run} was lost");
    }
    let third = rest[leads].submit("third").await;
    assert!(third > second);

    let a = place.restart("a").await;
    rest[leads].voters("the one that was away", &[1, 2, 3]).await;
    stop([vec![a], rest.into()]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_whose_handshake_takes_over_a_second_becomes_a_voter() {
    let place = TestCluster::new();
    let a = place.bootstrap("a").await;
    let (b, far) = (place.join("b", &a).await, place.join(FAR, &a).await);
    a.voters("three voters", &[1, 2, 3]).await;
    stop([vec![far, b, a]]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_handed_over_on_request_and_at_the_end() {
    let place = TestCluster::new();
    let [a, b, c] = place.start_three_voters().await;
    let run = a.submit("one").await;
    let request = v1::TransferLeadershipRequest { replica_id: 2 };
    // Retry, because the leader rejects a transfer to a replica that has not responded recently.
    let moved = until("the hand-over", async || {
        Some(a.cluster().transfer_leadership(request).await.ok()?.into_inner())
    });
    assert_eq!(moved.await.replica_id, 2);
    let status = b.voters("the new leader", &[1, 2, 3]).await;
    assert!(status.members[1].leader);

    let term = status.term;
    b.stop().await;
    let rest = [a, c];
    let leads = leader(&rest).await;
    assert!(rest[leads].has_run(run).await);
    // The departing leader nominates one successor. Further elections happen only if the test
    // machine stalls.
    let status = until("its status", async || rest[leads].status().await.ok()).await;
    let terms = status.term - term;
    assert!((1..=ELECTIONS_MAX).contains(&terms), "{terms} elections");
    stop([rest.into()]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_is_replaced_by_another_under_load() {
    let place = TestCluster::new();
    let [a, b, c] = place.start_three_voters().await;
    let remove = |force| v1::RemoveReplicaRequest { replica_id: 3, force };
    let refused = a.cluster().remove_replica(remove(false)).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused:?}");

    let d = place.join("d", &a).await;
    let mut runs = Vec::new();
    let removed = async {
        until("a learner that is up to date", async || {
            a.cluster().remove_replica(remove(false)).await.ok()
        })
        .await;
        a.voters("the replacement", &[1, 2, 4]).await
    };
    let load = async {
        loop {
            runs.push(a.submit(&format!("load-{}", runs.len())).await);
        }
    };
    tokio::select! {
        status = removed => assert!(status.members[2].removed),
        () = load => (),
    }
    for run in runs {
        assert!(a.has_run(run).await, "run {run} was lost");
    }

    c.kill().await;
    let back = place.restart("c").await;
    let why = back.wait_for_failure().await;
    assert!(why.contains("removed from the cluster"), "{why}");
    stop([vec![a, b, d]]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_advertising_a_wrong_address_is_reported_as_silent() {
    let place = TestCluster::new();
    let [a, b, c] = place.start_three_voters().await;
    c.stop().await;
    let mut rest = [a, b];
    let silent = async |rest: &[Member], what, is: fn(i64) -> bool| {
        until(what, async || {
            let status = match rest[0].status().await {
                Ok(status) => status,
                Err(_) => rest[1].status().await.ok()?,
            };
            is(status.members[2].silent_ms).then_some(())
        })
        .await
    };
    silent(&rest, "its end", |ms| ms > 1_000).await;
    // Hide the other members' sockets, so that the restarted member cannot announce its wrong
    // address yet. The others first connect to it at its old address.
    let sockets = rest.each_ref().map(|it| it.endpoint["unix:".len()..].to_owned());
    for (member, socket) in rest.iter_mut().zip(&sockets) {
        std::fs::rename(socket, format!("{socket}-aside")).unwrap();
        member.endpoint += "-aside";
    }
    let c = place.restart_with_wrong_address("c").await;
    silent(&rest, "its answer", |ms| (0..1_000).contains(&ms)).await;
    for (member, socket) in rest.iter_mut().zip(&sockets) {
        std::fs::rename(format!("{socket}-aside"), socket).unwrap();
        member.endpoint = format!("unix:{socket}");
    }
    silent(&rest, "its silence", |ms| ms > 2_000).await;
    c.stop().await;
    let c = place.restart("c").await;
    rest[leader(&rest).await].voters("all to answer", &[1, 2, 3]).await;
    stop([vec![c], rest.into()]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_is_removed_hands_over_first() {
    let place = TestCluster::new();
    let [a, b, c] = place.start_three_voters().await;
    let d = place.join("d", &a).await;
    let request = v1::RemoveReplicaRequest { replica_id: 1, force: false };
    let asked = until("the removal", async || match a.cluster().remove_replica(request).await {
        Err(status) if status.code() == Code::FailedPrecondition => None,
        other => Some(other),
    });
    // The removal either succeeds or returns `Unavailable`, which sends the client to the new
    // leader.
    if let Err(status) = asked.await {
        assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    }
    let rest = [b, c, d];
    let leads = leader(&rest).await;
    rest[leads].voters("the others", &[2, 3, 4]).await;
    rest[leads].submit("after").await;
    a.kill().await;
    stop([rest.into()]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn coordinator_with_a_wiped_disk_joins_as_a_new_member() {
    let place = TestCluster::new();
    let [a, b, c] = place.start_three_voters().await;
    let run = a.submit("one").await;
    c.kill().await;
    until("the directory", async || {
        steading_raft::DirLock::take(&place.data("c").join("replica")).ok()
    })
    .await;
    std::fs::remove_dir_all(place.data("c")).unwrap();
    let c = place.join("c", &a).await;
    let request = v1::RemoveReplicaRequest { replica_id: 3, force: false };
    until("the replacement", async || a.cluster().remove_replica(request).await.ok()).await;
    let status = a.voters("the new disk in the place of the old", &[1, 2, 4]).await;
    assert_eq!(status.members[2].endpoint, status.members[3].endpoint);

    b.kill().await;
    let rest = [a, c];
    let leads = leader(&rest).await;
    assert!(rest[leads].has_run(run).await);
    rest[leads].submit("two").await;
    stop([rest.into()]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn coordinator_with_a_different_object_store_cannot_join() {
    let place = TestCluster::new();
    let a = place.bootstrap("a").await;
    let status = a.voters("itself", &[1]).await;
    // Create a separate directory with the cluster's marker, like a copy of the object store or a
    // volume that was mounted late.
    let other = place.data("other-origin");
    std::fs::create_dir_all(other.join("clusters")).unwrap();
    std::fs::write(other.join("clusters").join(&status.cluster_id), "").unwrap();
    let refused = place.start_at("b", std::slice::from_ref(&a.endpoint), &other).await;
    let why = format!("{:#}", refused.map(drop).unwrap_err());
    assert!(why.contains("is not the cluster's object store"), "{why}");
    assert_eq!(a.status().await.unwrap().members.len(), 1);

    // The same data directory can join once the coordinator uses the correct object store.
    let b = place.join("b", &a).await;
    until("a learner", async || (a.status().await.ok()?.members.len() == 2).then_some(())).await;
    stop([vec![a, b]]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replication_from_a_mismatched_sender_is_rejected() {
    let place = TestCluster::new();
    let a = place.bootstrap("a").await;
    a.submit("one").await;
    let status = a.voters("itself", &[1]).await;
    let sender = v1::Sender {
        cluster_id: status.cluster_id.clone(),
        from: 9,
        from_storage_id: "9".repeat(32),
        to: 1,
        to_storage_id: status.members[0].storage_id.clone(),
        from_endpoint: place.endpoint("nobody"),
        incarnation: 1,
    };
    let cases = [
        (v1::Sender { cluster_id: "other".into(), ..sender.clone() }, "different clusters"),
        (v1::Sender { to: 2, ..sender.clone() }, "a different coordinator"),
        (v1::Sender { to_storage_id: "8".repeat(32), ..sender.clone() }, "a different coordinator"),
        (v1::Sender { from: 1, ..sender.clone() }, "the same id as this coordinator"),
    ];
    for (sender, want) in cases {
        let mut client = ReplicationClient::new(a.channel());
        let ping = v1::PingRequest { sender: Some(sender.clone()) };
        let refused = client.ping(ping).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
        assert!(refused.message().contains(want), "{refused:?}");
        let batch = v1::ReplicationBatch { sender: Some(sender), messages: Vec::new() };
        let refused = client.send(tokio_stream::iter([batch])).await.unwrap_err();
        assert!(refused.message().contains(want), "{refused:?}");
    }
    let batch = v1::ReplicationBatch { sender: None, messages: Vec::new() };
    let refused = ReplicationClient::new(a.channel()).send(tokio_stream::iter([batch])).await;
    assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument);
    stop([vec![a]]).await;
}

async fn stop<const N: usize>(groups: [Vec<Member>; N]) {
    for member in groups.into_iter().flatten() {
        soon("the end", member.stop()).await;
    }
}
