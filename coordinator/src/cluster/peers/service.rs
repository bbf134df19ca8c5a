//! The `Replication` gRPC service, which validates messages from peers and passes them to Raft.

use std::sync::Arc;

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use steading_base::now_ms;
use steading_proto::v1;
use steading_proto::v1::replication_server::Replication;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::Peers;
use super::link::PeerAddress;
use crate::auth;
use crate::util::disk_monitor::Disk;
use crate::util::rpc::{RpcResult, shutting_down};

/// Implements the `Replication` gRPC service.
#[derive(Clone, Debug)]
pub(crate) struct ReplicationService {
    pub(crate) peers: Arc<Peers>,
    /// Cancelled when the listener shuts down.
    pub(crate) stop: CancellationToken,
    pub(crate) disk: Disk,
}

impl Replication for ReplicationService {
    async fn send(
        &self,
        request: Request<Streaming<v1::ReplicationBatch>>,
    ) -> RpcResult<v1::ReplicationSent> {
        let caller = auth::coordinator(&request)?;
        let mut batches = request.into_inner();
        let mut sender = None;
        loop {
            let batch = tokio::select! {
                batch = batches.message() => batch?,
                () = self.stop.cancelled() => return Err(shutting_down()),
            };
            let Some(batch) = batch else { return Ok(Response::new(v1::ReplicationSent {})) };
            if sender.is_none() {
                sender = batch.sender;
            }
            // Check every batch, because the sender may have been removed since the stream began.
            let from = self.peers.check_sender(caller.as_deref(), sender.as_ref())?;
            for bytes in &batch.messages {
                self.peers.receive_message(from, bytes)?;
            }
        }
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotPart>>,
    ) -> RpcResult<v1::SnapshotTaken> {
        let caller = auth::coordinator(&request)?;
        let taken = self.peers.receive_snapshot(caller.as_deref(), request.into_inner());
        match self.stop.run_until_cancelled(taken).await {
            Some(taken) => taken.map(|()| Response::new(v1::SnapshotTaken {})),
            None => Err(shutting_down()),
        }
    }

    async fn ping(&self, request: Request<v1::PingRequest>) -> RpcResult<v1::PingResponse> {
        let caller = auth::coordinator(&request)?;
        self.peers.check_sender(caller.as_deref(), request.get_ref().sender.as_ref())?;
        let (disk, incarnation) = (self.disk.status(), self.peers.me().incarnation);
        let object_store_error = self.peers.own_store_error.lock().clone();
        Ok(Response::new(v1::PingResponse {
            now_ms: now_ms(),
            disk,
            incarnation,
            object_store_error,
            sign: self.peers.own_probe.load(std::sync::atomic::Ordering::Relaxed),
        }))
    }
}

impl Peers {
    /// Validates the sender of a call and returns its replica ID. `caller` is the storage ID in the
    /// sender's certificate.
    pub(super) fn check_sender(
        &self,
        caller: Option<&str>,
        sender: Option<&v1::Sender>,
    ) -> Result<u64, Status> {
        let sender = sender.ok_or_else(|| Status::invalid_argument("`sender` is missing"))?;
        if caller.is_some_and(|caller| caller != sender.from_storage_id) {
            return Err(Status::permission_denied(
                "the caller's certificate belongs to a different coordinator",
            ));
        }
        let me = self.me();
        let refused = |why: &str| Err(Status::failed_precondition(why));
        if sender.cluster_id != me.cluster_id {
            return refused("the coordinators belong to different clusters");
        }
        let other_directory =
            !sender.to_storage_id.is_empty() && sender.to_storage_id != me.storage_id;
        if sender.to != me.id || other_directory {
            return refused("the request is addressed to a different coordinator");
        }
        if sender.from == me.id {
            return refused("the caller has the same id as this coordinator");
        }
        let state = self.replica.view();
        match state.replica(sender.from) {
            Some(row) if row.storage_id != sender.from_storage_id => {
                return refused("the caller's id belongs to a different data directory");
            }
            // Accept a removed replica until it leaves the Raft configuration, because its vote may
            // still be needed.
            Some(row) if row.removed && !self.replica.membership().contains(sender.from) => {
                return refused("the caller was removed from the cluster");
            }
            Some(_) => (),
            None if state.replica_by_storage(&sender.from_storage_id).is_some() => {
                return refused("the caller's data directory is registered under a different id");
            }
            // This replica may be new or lagging, so it accepts unknown senders, up to a limit
            // above any real cluster size.
            None if !self.may_link(sender.from) => {
                return Err(Status::resource_exhausted(
                    "too many connections from unknown coordinators",
                ));
            }
            None => (),
        }
        self.check_not_duplicate(sender.from, sender.incarnation)?;
        self.link(sender.from).set_reported_address(PeerAddress {
            endpoint: sender.from_endpoint.clone(),
            storage_id: sender.from_storage_id.clone(),
        });
        Ok(sender.from)
    }

    fn receive_message(&self, from: u64, bytes: &[u8]) -> Result<(), Status> {
        let message = Message::parse_from_bytes(bytes)
            .map_err(|_| Status::invalid_argument("cannot decode a Raft message"))?;
        if message.from != from || message.to != self.me().id {
            return Err(Status::permission_denied(
                "a Raft message has the wrong sender or recipient",
            ));
        }
        let leads =
            matches!(message.get_msg_type(), MessageType::MsgHeartbeat | MessageType::MsgAppend);
        if leads && message.term >= self.replica.raft_status().borrow().term {
            self.record_leader_message();
        }
        // If the replica's queue is full, drop the message. Raft resends it.
        let _ = self.replica.step(message);
        Ok(())
    }
}
