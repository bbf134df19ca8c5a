//! Keeps the group as its rows want it: the leader adds who was admitted, makes voters
//! of those that are up to date, and takes out who was removed. Everybody else tells the
//! leader where it listens.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use steading_core::{Proposal, Rejection, State};
use steading_proto::v1;
use steading_proto::v1::cluster_client::ClusterClient;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tonic::{Code, Status};

use crate::peers::{Me, Peers};
use crate::replica::policy::{Change, Group, as_seen, due, to_raft};
use crate::replica::{Bar, ProposeError, Replica};

/// How often the leader looks after the group where nothing wakes it. Not every proposal
/// does: hardly any is about the group.
const PERIOD: Duration = Duration::from_millis(100);

/// How long a leader has to answer a member that says where it is.
const ANNOUNCE_MAX: Duration = Duration::from_secs(2);

/// How long a leader that stops waits for its successor. An election would take longer.
const HAND_OVER_MAX: Duration = Duration::from_millis(1_000);

/// How long one of the others has to take over. One whose disk is full does not answer.
const OFFER_MAX: Duration = Duration::from_millis(300);

/// Before the lead is offered again that everybody has declined.
const DECLINED_PAUSE: Duration = Duration::from_secs(8);

/// How long a voter is silent before another one at its address takes its place.
const REPLACED_AFTER: Duration = Duration::from_secs(30);

/// Pause after one that did not.
const ANNOUNCE_PAUSE: Duration = Duration::from_millis(200);

/// How long a directory that is a copy waits to be found whole before it says where it is. One that was removed
/// is answered by nobody, and hears of that only then.
const COPY_HEARD_MAX: Duration = Duration::from_secs(30);

/// Looks after the group for as long as this replica leads it.
///
/// # Errors
///
/// None: it runs until it is dropped.
pub(crate) async fn run(peers: Arc<Peers>, replica: Replica) -> anyhow::Result<()> {
    let mut standing = replica.standing();
    let mut members = replica.membership_changes();
    let mut ticks = interval(PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // By whom this leader's offers were declined, and when last.
    let mut offers = Offers::default();
    loop {
        replica.bar(Bar::Clock, peers.clocks_off().contains(&peers.me().id));
        let leads = standing.borrow_and_update().leads;
        members.borrow_and_update();
        if !leads {
            offers = Offers::default();
        }
        if leads && let Err(error) = keep_up(&peers, &replica, &mut offers).await {
            tracing::debug!(%error, "cannot update the cluster membership yet");
        }
        tokio::select! {
            _ = ticks.tick() => (),
            changed = standing.changed() => if changed.is_err() { break },
            changed = members.changed(), if leads => if changed.is_err() { break },
        }
    }
    std::future::pending().await
}

/// Proposes the next change, if one is due.
async fn keep_up(
    peers: &Peers,
    replica: &Replica,
    offers: &mut Offers,
) -> Result<(), ProposeError> {
    let me = peers.me();
    let state = replica.view();
    let known = state.replica(me.id);
    if known.is_none_or(|row| row.endpoint != me.endpoint || row.level != me.feature_level) {
        match replica.propose(update(me)).await {
            // It was removed, and leads until another does.
            Ok(_) | Err(ProposeError::Rejected(Rejection::ReplicaRemoved)) => (),
            Err(error) => return Err(error),
        }
    }
    let group = seen(peers, replica, &offers.declined).await?;
    if let Some(old) = replaced(&group, &state, |id| peers.quiet_for(id)) {
        tracing::warn!(
            old,
            "removing a coordinator because a new coordinator replaced it at the same address"
        );
        replica.propose(Proposal::RemoveReplica { replica: old, force: false }).await?;
    }
    match due(&group) {
        None => Ok(()),
        // All have declined: nothing is proposed while an offer is open.
        Some(Change::Transfer(to)) if offers.declined.contains_key(&to) && offers.is_fresh() => {
            Ok(())
        }
        Some(Change::Transfer(to)) => {
            tracing::info!(to, "leadership.transfer");
            let _nobody_begins = replica.until_not_needed().await;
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

/// A voter that has been silent for long, at whose address a learner is that could vote: it lost its
/// directory, and came back with an empty one.
fn replaced(group: &Group, state: &State, quiet_for: impl Fn(u64) -> Duration) -> Option<u64> {
    let place = |id: u64| state.replica(id).filter(|row| !row.removed).map(|row| &row.endpoint);
    let new = || group.membership.learners.iter().filter(|id| group.is_ready(**id));
    group.membership.voters.iter().copied().find(|old| {
        *old != group.leader
            && quiet_for(*old) >= REPLACED_AFTER
            && place(*old).is_some_and(|old| new().any(|new| place(*new) == Some(old)))
    })
}

/// Lets another replica lead, if this one does and there is one that could.
pub(crate) async fn hand_over(peers: &Peers, replica: &Replica) {
    if !replica.standing().borrow().leads {
        return;
    }
    let _nobody_begins = replica.until_not_needed().await;
    let hand_over = async {
        let mut declined = Declined::new();
        loop {
            let to = seen(peers, replica, &declined).await.ok()?.successor()?;
            match timeout(OFFER_MAX, replica.transfer(Some(to))).await {
                Ok(moved) => return moved.ok(),
                Err(_) if declined.insert(to, 1).is_some() => return None,
                Err(_) => (),
            }
        }
    };
    match timeout(HAND_OVER_MAX, hand_over).await {
        Ok(Some(())) => tracing::info!("leadership.handed_over"),
        Ok(None) => tracing::debug!("no other coordinator can become the leader"),
        Err(_) => {
            tracing::warn!("stopping while still the leader: the leadership transfer timed out")
        }
    }
}

/// How often members have declined the lead, by id.
pub(crate) type Declined = BTreeMap<u64, u32>;

/// What came of this leader's offers of the lead.
#[derive(Debug, Default)]
struct Offers {
    declined: Declined,
    last: Option<Instant>,
}

impl Offers {
    fn is_fresh(&self) -> bool {
        self.last.is_some_and(|last| last.elapsed() < DECLINED_PAUSE)
    }
}

/// What this leader knows of the group.
pub(crate) async fn seen(
    peers: &Peers,
    replica: &Replica,
    declined: &Declined,
) -> Result<Group, ProposeError> {
    let status = replica.status().await?;
    let mut group = as_seen(peers.me().id, status, &replica.view(), &peers.clocks_off());
    for (id, times) in declined {
        group.members.entry(*id).or_default().declined = *times;
    }
    Ok(group)
}

/// Tells the leader where this replica listens, until it knows. Its answer is also how
/// a replica that was away hears that it was removed.
///
/// # Errors
///
/// The replica was removed, or its directory is another's: it must not go on.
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
    // The announcement is an entry: a copy would be behind by it, and stop for good.
    let mut standing = replica.standing();
    let is_whole = standing.wait_for(|it| !it.is_copy);
    if timeout(COPY_HEARD_MAX, is_whole).await.is_ok_and(|whole| whole.is_err()) {
        // It has stopped, and nobody is to look for it here.
        return Ok(());
    }
    loop {
        // A leader tells itself.
        if replica.standing().borrow().leads {
            return Ok(());
        }
        for endpoint in places(me, replica) {
            match timeout(ANNOUNCE_MAX, admit(me, &endpoint)).await {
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

/// Where the leader may be: first where this replica takes it to be.
fn places(me: &Me, replica: &Replica) -> Vec<String> {
    let state = replica.view();
    let leader = replica.standing().borrow().leader;
    let others = state.replicas().filter(|row| row.id != me.id && !row.removed);
    let mut rows: Vec<_> = others.collect();
    rows.sort_by_key(|row| Some(row.id) != leader);
    rows.into_iter().map(|row| row.endpoint.clone()).collect()
}

async fn admit(me: &Me, endpoint: &str) -> Result<v1::AdmitReplicaResponse, Status> {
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

/// What this replica says of itself.
pub(crate) fn update(me: &Me) -> Proposal {
    Proposal::UpdateReplica {
        replica: me.id,
        storage_id: me.storage_id.clone(),
        endpoint: me.endpoint.clone(),
        level: me.feature_level,
    }
}
