//! Reconciles the Raft membership with the replica rows in the state.
//!
//! The leader adds admitted replicas as learners, promotes learners that have caught up, and drops
//! removed replicas. Every other replica announces its address to the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use steading_base::Backoff;
use steading_core::{Proposal, Rejection, State};
use steading_proto::v1;
use steading_proto::v1::cluster_client::ClusterClient;
use steading_raft::membership_policy::{Change, LeaderView, build_view, next_change, to_raft};
use steading_raft::{LeadershipBar, Membership, ProposeError, Replica};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

use crate::cluster::peers::{LocalReplica, Peers};
use crate::util::controller::{Controller, Next, Scope, changed};

/// How often the leader checks the membership. Polling avoids waking up for every proposal, since
/// very few proposals affect membership.
const PERIOD: Duration = Duration::from_millis(100);

/// Timeout for announcing this replica's address to one coordinator.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a leader that is shutting down waits for its successor to take over. An election would
/// take longer.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(1_000);

/// How long one candidate has to accept leadership. A candidate with a full disk does not respond.
const OFFER_TIMEOUT: Duration = Duration::from_millis(300);

/// Backoff before leadership is offered again after every candidate has declined.
const DECLINED_PAUSE: Duration = Duration::from_secs(8);

/// How long a voter must be unreachable before a new replica at the same address replaces it.
const REPLACED_AFTER: Duration = Duration::from_secs(30);

/// Delay between rounds of failed announcements.
const ANNOUNCE_PAUSE: Duration = Duration::from_millis(200);

/// Applies if the data directory was restored from a copy: how long the replica waits for its peers
/// to confirm that its log is complete before it announces its address anyway. A removed replica
/// never gets that confirmation, and learns of its removal only from the response to its
/// announcement.
const COPY_CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Reconciles the membership during one leadership term.
#[derive(Debug)]
pub(crate) struct MembershipController {
    peers: Arc<Peers>,
    replica: Replica,
    members: watch::Receiver<Arc<Membership>>,
    offers: TransferOffers,
}

impl MembershipController {
    pub(crate) fn new(peers: Arc<Peers>, replica: Replica) -> Self {
        let members = replica.membership_changes();
        Self { peers, replica, members, offers: TransferOffers::default() }
    }
}

impl Controller for MembershipController {
    const NAME: &'static str = "membership";
    const SCOPE: Scope = Scope::Leader;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        self.members.mark_unchanged();
        let proposed = propose_next_change(&self.peers, &self.replica, &mut self.offers).await;
        proposed.context("cannot update the cluster membership yet")?;
        Ok(Next::After(PERIOD))
    }

    async fn woken(&mut self) {
        changed(&mut self.members).await;
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(PERIOD, PERIOD)
    }
}

/// Bars this replica from leadership while its clock differs from the other replicas' clocks.
#[derive(Debug)]
pub(crate) struct ClockCheck {
    pub(crate) peers: Arc<Peers>,
    pub(crate) replica: Replica,
}

impl Controller for ClockCheck {
    const NAME: &'static str = "clock-check";
    const SCOPE: Scope = Scope::EveryReplica;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let is_skewed = self.peers.skewed_clocks().contains(&self.peers.me().id);
        self.replica.set_leadership_bar(LeadershipBar::Clock, is_skewed);
        Ok(Next::After(PERIOD))
    }
}

/// Proposes the next membership change or leadership transfer, if one is needed.
async fn propose_next_change(
    peers: &Peers,
    replica: &Replica,
    offers: &mut TransferOffers,
) -> Result<(), ProposeError> {
    let me = peers.me();
    let state = replica.view();
    let known = state.replica(me.id);
    if known.is_none_or(|row| row.endpoint != me.endpoint || row.level != me.feature_level) {
        match replica.propose(update(me)).await {
            // A removed replica stays the leader until another replica takes over.
            Ok(_) | Err(ProposeError::Rejected(Rejection::ReplicaRemoved)) => (),
            Err(error) => return Err(error),
        }
    }
    let group = leader_view(peers, replica, &offers.declined).await?;
    if let Some(old) = replaced(&group, &state, |id| peers.quiet_for(id)) {
        tracing::warn!(
            old,
            "removing a coordinator because a new coordinator replaced it at the same address"
        );
        replica.propose(Proposal::RemoveReplica { replica: old, force: false }).await?;
    }
    match next_change(&group) {
        None => Ok(()),
        // Every candidate has declined recently. Back off, because Raft accepts no proposals during
        // a transfer.
        Some(Change::Transfer(to)) if offers.declined.contains_key(&to) && offers.is_fresh() => {
            Ok(())
        }
        Some(Change::Transfer(to)) => {
            tracing::info!(to, "leadership.transfer");
            let _no_new_work = replica.drain_leader_work().await;
            let moved = replica.transfer(Some(to)).await;
            if moved == Err(ProposeError::Busy) {
                *offers.declined.entry(to).or_insert(0) += 1;
                offers.last = Some(Instant::now());
            }
            moved
        }
        Some(change) => {
            tracing::info!(?change, "members.change");
            replica.change_membership(to_raft(&change)).await
        }
    }
}

/// Finds a voter that has been unreachable for `REPLACED_AFTER` and whose address is now used by a
/// caught-up learner. This happens when a coordinator loses its data directory and rejoins with an
/// empty one.
fn replaced(group: &LeaderView, state: &State, quiet_for: impl Fn(u64) -> Duration) -> Option<u64> {
    let place = |id: u64| state.replica(id).filter(|row| !row.removed).map(|row| &row.endpoint);
    let new = || group.membership.learners.iter().filter(|id| group.is_ready(**id));
    group.membership.voters.iter().copied().find(|old| {
        *old != group.leader
            && quiet_for(*old) >= REPLACED_AFTER
            && place(*old).is_some_and(|old| new().any(|new| place(*new) == Some(old)))
    })
}

/// Transfers leadership to another replica, if this replica is the leader and a successor is
/// available.
pub(crate) async fn hand_over(peers: &Peers, replica: &Replica) {
    if !replica.raft_status().borrow().leads {
        return;
    }
    let _no_new_work = replica.drain_leader_work().await;
    let hand_over = async {
        let mut declined = Declined::new();
        loop {
            let to = leader_view(peers, replica, &declined).await.ok()?.successor()?;
            match timeout(OFFER_TIMEOUT, replica.transfer(Some(to))).await {
                Ok(moved) => return moved.ok(),
                Err(_) if declined.insert(to, 1).is_some() => return None,
                Err(_) => (),
            }
        }
    };
    match timeout(HAND_OVER_TIMEOUT, hand_over).await {
        Ok(Some(())) => tracing::info!("leadership.handed_over"),
        Ok(None) => tracing::debug!("no other coordinator can become the leader"),
        Err(_) => {
            tracing::warn!("stopping while still the leader: the leadership transfer timed out")
        }
    }
}

/// The number of times that each replica, by ID, has declined leadership.
pub(crate) type Declined = BTreeMap<u64, u32>;

/// The history of this leader's declined leadership transfers.
#[derive(Debug, Default)]
struct TransferOffers {
    declined: Declined,
    last: Option<Instant>,
}

impl TransferOffers {
    fn is_fresh(&self) -> bool {
        self.last.is_some_and(|last| last.elapsed() < DECLINED_PAUSE)
    }
}

/// Returns the leader's view of the cluster, as input to the membership policy.
pub(crate) async fn leader_view(
    peers: &Peers,
    replica: &Replica,
    declined: &Declined,
) -> Result<LeaderView, ProposeError> {
    let status = replica.status().await?;
    let mut group = build_view(peers.me().id, status, &replica.view(), &peers.skewed_clocks());
    for (id, times) in declined {
        group.members.entry(*id).or_default().declined = *times;
    }
    Ok(group)
}

/// Announces this replica's address until the leader acknowledges it. The response also notifies a
/// replica that was removed while it was offline.
///
/// # Errors
///
/// The replica was removed, or another process uses a copy of its data directory. The coordinator
/// must then stop.
pub(crate) async fn announce(peers: Arc<Peers>, replica: Replica) -> anyhow::Result<()> {
    let me = peers.me();
    for other in replica.view().replicas().filter(|row| row.id != me.id && !row.removed) {
        if other.endpoint == me.endpoint {
            tracing::warn!(
                endpoint = me.endpoint,
                other = other.id,
                "a different coordinator is registered at this address: check that this is the \
                 right data directory. If the other coordinator is permanently gone, remove it \
                 from the cluster"
            );
        }
    }
    if let Err(refused) = announce_until_known(&peers, &replica).await {
        bail!("{}", refused.message());
    }
    std::future::pending().await
}

async fn announce_until_known(peers: &Peers, replica: &Replica) -> Result<(), Status> {
    let me = peers.me();
    // If the data directory was restored from a copy, first wait until the peers confirm that its
    // log is complete. The announcement appends a log entry, which the copy would appear to have
    // lost, and the replica would stop permanently.
    let mut standing = replica.raft_status();
    let is_whole = standing.wait_for(|it| !it.is_copy);
    if timeout(COPY_CHECK_TIMEOUT, is_whole).await.is_ok_and(|whole| whole.is_err()) {
        // The replica has stopped, so its address must not be announced.
        return Ok(());
    }
    loop {
        // A leader records its own address in `propose_next_change`.
        if replica.raft_status().borrow().leads {
            return Ok(());
        }
        for endpoint in leader_candidates(me, replica) {
            match timeout(ANNOUNCE_TIMEOUT, admit(me, &endpoint)).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(status)) if status.code() == Code::FailedPrecondition => return Err(status),
                Ok(Err(status)) => {
                    tracing::debug!(
                        endpoint,
                        why = status.message(),
                        "cannot announce this coordinator"
                    )
                }
                Err(_) => tracing::debug!(endpoint, "timed out announcing this coordinator"),
            }
        }
        tokio::time::sleep(ANNOUNCE_PAUSE).await;
    }
}

/// Returns the endpoints of the other replicas, with the presumed leader first.
fn leader_candidates(me: &LocalReplica, replica: &Replica) -> Vec<String> {
    let state = replica.view();
    let leader = replica.raft_status().borrow().leader;
    let others = state.replicas().filter(|row| row.id != me.id && !row.removed);
    let mut rows: Vec<_> = others.collect();
    rows.sort_by_key(|row| Some(row.id) != leader);
    rows.into_iter().map(|row| row.endpoint.clone()).collect()
}

async fn admit(me: &LocalReplica, endpoint: &str) -> Result<v1::AdmitReplicaResponse, Status> {
    let channel = me.dialler.channel(endpoint)?;
    let request = v1::AdmitReplicaRequest {
        storage_id: me.storage_id.clone(),
        endpoint: me.endpoint.clone(),
        feature_level: me.feature_level,
        cluster_id: me.cluster_id.clone(),
        own_origin: me.own_origin,
        incarnation: me.incarnation,
    };
    ClusterClient::new(channel).admit_replica(request).await.map(tonic::Response::into_inner)
}

/// Builds the proposal that records this replica's address and feature level.
pub(crate) fn update(me: &LocalReplica) -> Proposal {
    Proposal::UpdateReplica {
        replica: me.id,
        storage_id: me.storage_id.clone(),
        endpoint: me.endpoint.clone(),
        level: me.feature_level,
    }
}
