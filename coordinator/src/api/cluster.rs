//! The `Cluster` gRPC service: cluster status, membership changes, leadership transfer and
//! upgrades. Operators and joining coordinators call it.

use std::sync::Arc;
use std::time::Duration;

use steading_core::{Project, Proposal, Rejection, State, ValueKind};
use steading_proto::endpoint::Endpoint;
use steading_proto::v1;
use steading_proto::v1::cluster_member::Role;
use steading_proto::v1::cluster_server::Cluster;
use steading_raft::membership_policy::may_leave;
use steading_raft::{ProposeError, Replica};
use tonic::{Request, Response, Status};

use super::RpcResult;
use crate::auth::Caller;
use crate::auth::{self, access};
use crate::cluster::backup::AutomaticBackups;
use crate::cluster::membership_controller::Declined;
use crate::cluster::peers::Peers;
use crate::cluster::{membership_controller, object_store_health, upgrade};
use crate::runs::intake::documents::Documents;
use crate::storage::garbage_collector::GarbageCollector;
use crate::util::controller::Driver;
use crate::util::disk_monitor::Disk;
use crate::util::leadership::Leadership;
use crate::util::rpc::invalid;

/// How long a request waits for a membership change to commit.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between checks that the target of a leadership transfer is responding. One slow disk
/// write can make the target look unresponsive, so it is checked up to `TARGET_POLLS_MAX` times.
const TARGET_POLL_INTERVAL: Duration = Duration::from_millis(100);
const TARGET_POLLS_MAX: u32 = 30;

#[derive(Clone, Debug)]
pub(crate) struct ClusterService {
    pub(crate) replica: Replica,
    pub(crate) leadership: Leadership,
    pub(crate) peers: Arc<Peers>,
    pub(crate) documents: Arc<Documents>,
    pub(crate) disk: Disk,
    pub(crate) upgrade_grace_ms: u64,
    pub(crate) backups: Option<AutomaticBackups>,
    pub(crate) collector: GarbageCollector,
    pub(crate) driver: Driver,
}

impl ClusterService {
    /// An error can name the runs or cache keys of any project, so it is shown only to callers that
    /// can read all projects.
    fn controllers(&self, state: &State, caller: &Caller) -> Vec<v1::ControllerStatus> {
        let mut controllers = self.driver.statuses();
        if !access::may_read(state, caller, steading_core::ANY) {
            controllers.iter_mut().for_each(|it| it.error.clear());
        }
        controllers
    }

    fn with_lost_secrets(&self, state: &State, caller: &Caller) -> Vec<String> {
        let is_lost = self.documents.sealer().lost_values();
        let has_one = |it: &&Project| {
            state.all_values(it.id, ValueKind::Secret).any(|it| is_lost(&it.1.definition.bytes))
        };
        let names =
            state.projects().filter(|it| !it.removed).filter(has_one).map(|it| it.name.to_string());
        names.filter(|name| access::may_read(state, caller, name)).collect()
    }
}

fn unknown(id: u64) -> Status {
    Status::not_found(format!(
        "coordinator {id} not found: run `stead cluster status` to see all coordinators"
    ))
}

impl Cluster for ClusterService {
    async fn get_cluster_status(
        &self,
        request: Request<v1::GetClusterStatusRequest>,
    ) -> RpcResult<v1::ClusterStatus> {
        auth::principal(&request)?;
        self.leadership.term()?;
        let (front, cluster) = (self.documents.front(), self.replica.cluster_id());
        let usable = object_store_health::is_writable(front, cluster, &self.disk).await;
        let usable = usable.and_then(|()| {
            self.peers.store_mismatch.lock().as_ref().map_or(Ok(()), |it| Err(it.why.clone()))
        });
        let status = self.replica.status().await.map_err(|error| self.refused(error))?;
        let state = self.replica.view();
        let clocks = self.peers.clocks_ahead_ms();
        let (me, mut origin_errors) = (self.peers.me().id, self.peers.store_errors());
        for (id, why) in origin_errors.iter_mut().filter(|it| it.1.is_empty()) {
            if self.peers.on_other_store.lock().contains(id) {
                "the coordinator's object store differs from the leader's: one of the two is a copy"
                    .clone_into(why);
            }
        }
        let members = state.replicas().map(|row| {
            let progress = status.progress.get(&row.id);
            let matched = progress.map_or(0, |progress| progress.matched);
            let silent = self.peers.since_last_response(row.id);
            v1::ClusterMember {
                replica_id: row.id,
                storage_id: row.storage_id.clone(),
                endpoint: row.endpoint.clone(),
                role: match row.id {
                    id if status.membership.votes(id) => Role::Voter,
                    id if status.membership.contains(id) => Role::Learner,
                    _ => Role::None,
                }
                .into(),
                leader: row.id == me,
                removed: row.removed,
                matched,
                lag: status.commit.saturating_sub(matched),
                active: row.id == me || progress.is_some_and(|progress| progress.active),
                silent_ms: match (row.id == me, silent) {
                    (true, _) => 0,
                    (false, None) => -1,
                    (false, Some(silent)) => i64::try_from(silent.as_millis()).unwrap_or(i64::MAX),
                },
                clock_ahead_ms: clocks.get(&row.id).copied().or((row.id == me).then_some(0)),
                feature_level: row.level,
                admitted_ms: row.admitted.as_ms(),
                stopped: progress.is_some_and(|progress| progress.stopped_permanently),
                disk: if row.id == me { self.disk.status() } else { self.peers.disk(row.id) },
                object_store_error: match row.id == me {
                    true => usable.clone().err(),
                    false => origin_errors.get(&row.id).cloned(),
                }
                .unwrap_or_default(),
            }
        });
        Ok(Response::new(v1::ClusterStatus {
            cluster_id: self.peers.me().cluster_id.clone(),
            term: status.term,
            commit: status.commit,
            joint: status.is_changing,
            members: members.collect(),
            feature_level: state.feature_level(),
            upgrade: upgrade::pending(&state, self.upgrade_grace_ms),
            backup: self.backups.as_ref().map(AutomaticBackups::status),
            backups_in_object_store: self
                .backups
                .as_ref()
                .is_some_and(AutomaticBackups::are_in_object_store),
            collector_error: self.collector.error().unwrap_or_default(),
            projects_with_lost_secrets: self.with_lost_secrets(&state, &auth::caller(&request)?),
            controllers: self.controllers(&state, &auth::caller(&request)?),
            held: state.is_paused(),
            log_ahead_ms: state.now().as_ms().saturating_sub(steading_base::now_ms()),
            object_store_error: usable.err().unwrap_or_default(),
        }))
    }

    async fn commit_upgrade(
        &self,
        request: Request<v1::CommitUpgradeRequest>,
    ) -> RpcResult<v1::CommitUpgradeResponse> {
        let principal = auth::principal(&request)?;
        self.leadership.term()?;
        // Update the leader's own replica record first. The record may still show the feature level
        // that the leader supported before its upgrade.
        self.propose(membership_controller::update(self.peers.me())).await?;
        let state = self.replica.view();
        let present = || state.replicas().filter(|row| !row.removed);
        let level = present().map(|row| row.level).fold(state.feature_level(), u32::max);
        if let Some(old) = present().find(|row| row.level < level) {
            return Err(Status::failed_precondition(format!(
                "coordinator {} supports only feature level {}: upgrade it to a version that \
                 supports level {level}, or remove it",
                old.id, old.level
            )));
        }
        if level > state.feature_level() {
            self.propose(Proposal::SetFeatureLevel { level }).await?;
            tracing::info!(level, %principal, "upgrade.committed");
        }
        Ok(Response::new(v1::CommitUpgradeResponse { feature_level: level }))
    }

    async fn admit_replica(
        &self,
        request: Request<v1::AdmitReplicaRequest>,
    ) -> RpcResult<v1::AdmitReplicaResponse> {
        let caller = auth::coordinator(&request)?;
        let request = request.into_inner();
        if caller.is_some_and(|caller| caller != request.storage_id) {
            return Err(Status::permission_denied(
                "the caller's certificate belongs to a different coordinator",
            ));
        }
        let me = self.peers.me();
        if !request.cluster_id.is_empty() && request.cluster_id != me.cluster_id {
            return Err(Status::failed_precondition(
                "the coordinators belong to different clusters",
            ));
        }
        request.endpoint.parse::<Endpoint>().map_err(invalid)?;
        if request.own_origin || self.documents.front().durable_store().is_none() {
            return Err(Status::failed_precondition(
                "multiple coordinators require a shared object store: start every coordinator \
                 with the same `object_store`",
            ));
        }
        self.leadership.term()?;
        if let Some(known) = self.replica.view().replica_by_storage(&request.storage_id) {
            self.peers.check_not_duplicate(known.id, request.incarnation)?;
        }
        self.check_shares_object_store(&request.storage_id).await?;
        // Record the founding coordinator first, so that the others can find its address.
        if self.replica.view().replica(me.id).is_none() {
            self.propose(membership_controller::update(me)).await?;
        }
        let v1::AdmitReplicaRequest { storage_id, endpoint, feature_level: level, .. } = request;
        if self.is_leaving(&storage_id) {
            // A removed coordinator must keep running while its vote still counts.
            return Err(Status::unavailable(
                "this coordinator was removed, but is still needed until the remaining \
                 coordinators can take over",
            ));
        }
        let admit = Proposal::AdmitReplica { storage_id: storage_id.clone(), endpoint, level };
        self.replica.propose(admit).await.map_err(|error| match error {
            ProposeError::Rejected(Rejection::FeatureLevel { level, current }) => {
                Status::failed_precondition(format!(
                    "the cluster is at feature level {current}, but this coordinator supports \
                     only level {level}: upgrade the coordinator"
                ))
            }
            other => self.refused(other),
        })?;
        let state = self.replica.view();
        let row = state.replica_by_storage(&storage_id);
        let row =
            row.ok_or_else(|| Status::aborted("the coordinator was removed while it was joining"))?;
        tracing::info!(replica = row.id, endpoint = row.endpoint, "replica.admitted");
        Ok(Response::new(v1::AdmitReplicaResponse {
            cluster_id: me.cluster_id.clone(),
            replica_id: row.id,
            seal_key: self.documents.sealer().key().to_vec().into(),
        }))
    }

    async fn remove_replica(
        &self,
        request: Request<v1::RemoveReplicaRequest>,
    ) -> RpcResult<v1::RemoveReplicaResponse> {
        let principal = auth::principal(&request)?;
        let v1::RemoveReplicaRequest { replica_id: id, force } = request.into_inner();
        self.leadership.term()?;
        let seen =
            membership_controller::leader_view(&self.peers, &self.replica, &Declined::new()).await;
        let seen = seen.map_err(|error| self.refused(error))?;
        let state = self.replica.view();
        let is_removed = state.replica(id).ok_or_else(|| unknown(id))?.removed;
        if state.replicas().all(|it| it.removed || it.id == id) {
            return Err(Status::invalid_argument(format!(
                "cannot remove coordinator {id}: it is the farm's last coordinator"
            )));
        }
        if !is_removed && !force && !may_leave(&seen, id) {
            return Err(Status::failed_precondition(format!(
                "cannot remove coordinator {id}: that would leave an even number of voters or \
                 no reachable majority, and no up-to-date learner can replace it"
            )));
        }
        self.propose(Proposal::RemoveReplica { replica: id, force }).await?;
        tracing::info!(replica = id, %principal, force, "replica.removed");
        let mut changes = self.replica.membership_changes();
        let mut standing = self.replica.raft_status();
        tokio::select! {
            gone = changes.wait_for(|membership| !membership.contains(id)) => {
                gone.map_err(|_| self.refused(ProposeError::Stopped))?;
            }
            // The next leader continues the removal, and the client can safely repeat the request
            // there.
            _ = standing.wait_for(|standing| !standing.leads) => return Err(self.leadership.not_leader_error()),
            () = tokio::time::sleep(MEMBERSHIP_CHANGE_TIMEOUT) => return Err(Status::deadline_exceeded(
                "timed out waiting for the cluster to commit the coordinator's removal; try again",
            )),
        }
        // Propose the removal again, as a no-op. Once this second entry commits, a majority of the
        // remaining voters has recorded on disk that the removal is committed. Without that record,
        // they would need the removed coordinator's vote to recover from a power loss.
        match self.replica.propose(Proposal::RemoveReplica { replica: id, force }).await {
            Ok(_) | Err(ProposeError::Rejected(_)) => {
                Ok(Response::new(v1::RemoveReplicaResponse {}))
            }
            Err(error) => Err(self.refused(error)),
        }
    }

    async fn transfer_leadership(
        &self,
        request: Request<v1::TransferLeadershipRequest>,
    ) -> RpcResult<v1::TransferLeadershipResponse> {
        auth::principal(&request)?;
        let to = request.into_inner().replica_id;
        let mut polls = 1..TARGET_POLLS_MAX;
        let group = loop {
            self.leadership.term()?;
            let group =
                membership_controller::leader_view(&self.peers, &self.replica, &Declined::new())
                    .await;
            let group = group.map_err(|error| self.refused(error))?;
            let is_silent = match to {
                0 => group.successor().is_none() && group.membership.voters.len() > 1,
                to => group.members.get(&to).is_some_and(|it| !it.active && !it.removed),
            };
            if !is_silent || polls.next().is_none() {
                break group;
            }
            tokio::time::sleep(TARGET_POLL_INTERVAL).await;
        };
        let to = match to {
            0 => group.successor().ok_or_else(|| {
                Status::failed_precondition(
                    "cannot transfer leadership: no other voter is responding",
                )
            })?,
            to if to == group.leader => {
                return Ok(Response::new(v1::TransferLeadershipResponse { replica_id: to }));
            }
            to if self.replica.view().replica(to).is_none() => return Err(unknown(to)),
            to if !group.membership.votes(to) => {
                return Err(Status::failed_precondition(format!(
                    "coordinator {to} is not a voter"
                )));
            }
            to if !group.members.get(&to).is_some_and(|member| member.active) => {
                return Err(Status::failed_precondition(format!(
                    "coordinator {to} is not responding"
                )));
            }
            to if self.peers.skewed_clocks().contains(&to) => {
                return Err(Status::failed_precondition(format!(
                    "the clock of coordinator {to} differs from the rest of the cluster: \
                     correct the clock and try again"
                )));
            }
            to if self.peers.disk(to).is_some_and(|disk| disk.room() != v1::disk::Room::Enough) => {
                return Err(Status::failed_precondition(format!(
                    "the disk of coordinator {to} is nearly full: free up space and try again"
                )));
            }
            to if self.peers.store_errors().get(&to).is_some_and(|it| !it.is_empty()) => {
                return Err(Status::failed_precondition(format!(
                    "coordinator {to} cannot use the object store: run `stead status` for details"
                )));
            }
            to => to,
        };
        let _transfer_guard = self.replica.drain_leader_work().await;
        self.replica.transfer(Some(to)).await.map_err(|error| match error {
            ProposeError::Busy => Status::aborted(format!(
                "timed out waiting for coordinator {to} to become the leader"
            )),
            other => self.refused(other),
        })?;
        Ok(Response::new(v1::TransferLeadershipResponse { replica_id: to }))
    }
}

impl ClusterService {
    /// Checks that a new coordinator uses the cluster's object store, and not another store with
    /// the same name. The new coordinator proves this by writing a marker to the store before it
    /// joins.
    async fn check_shares_object_store(&self, storage_id: &str) -> Result<(), Status> {
        let Some(origin) = self.documents.front().durable_store() else { return Ok(()) };
        if self.replica.view().replica_by_storage(storage_id).is_some() {
            return Ok(());
        }
        match origin.has_probe(storage_id).await? {
            true => Ok(()),
            false => Err(Status::failed_precondition(format!(
                "the new coordinator's `object_store` is not the cluster's object store (`{}` \
                 on the leader): all coordinators must use the same directory or bucket, and it \
                 must be mounted before they start",
                origin.location()
            ))),
        }
    }

    async fn propose(&self, proposal: Proposal) -> Result<(), Status> {
        self.replica.propose(proposal).await.map(drop).map_err(|error| self.refused(error))
    }

    /// Whether the coordinator with this storage ID has been removed but is still in the Raft
    /// membership.
    fn is_leaving(&self, storage_id: &str) -> bool {
        let state = self.replica.view();
        let row = state.replica_by_storage(storage_id).filter(|row| row.removed);
        row.is_some_and(|row| self.replica.membership().contains(row.id))
    }

    fn refused(&self, error: ProposeError) -> Status {
        match error {
            ProposeError::NotLeader => self.leadership.not_leader_error(),
            other => other.into(),
        }
    }
}
