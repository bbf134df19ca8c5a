//! Transfers Raft snapshots between replicas.
//!
//! The sender streams a snapshot file, which it verified on creation, in 1 MiB chunks with a digest
//! each. The receiver writes the chunks next to its own snapshots, and its replica verifies the
//! whole file before installing it.
//!
//! A truncated, stalled or corrupt transfer is discarded. The outcome is always reported to Raft,
//! which retries if necessary. After a rejection, the sender verifies its file again and re-creates
//! a corrupt snapshot.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use steading_proto::v1;
use steading_proto::v1::replication_client::ReplicationClient;
use steading_proto::v1::snapshot_part::Part;
use steading_raft::{Replica, SnapshotOutcome};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};

use super::link::Link;
use super::{LocalReplica, Peers};
use crate::util::blocking::blocking;
use crate::util::rpc::internal;

/// Size of every chunk except the last.
const CHUNK_BYTES: usize = 1 << 20;

/// Number of chunks that are read ahead of the network.
const CHUNKS_AHEAD: usize = 2;

/// Maximum size of a received snapshot.
const SNAPSHOT_BYTES_MAX: u64 = 64 << 30;

/// Maximum pause between two chunks. A stalled transfer must be aborted, because Raft sends the
/// peer nothing else in the meantime.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the receiver may take to respond after the last chunk. The receiver verifies the whole
/// snapshot first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// Sends the snapshot that `message` refers to, and reports the outcome to Raft.
pub(super) async fn send(
    link: Arc<Link>,
    me: Arc<LocalReplica>,
    replica: Replica,
    message: Message,
    stop: CancellationToken,
) {
    let peer = link.peer;
    let index = message.get_snapshot().get_metadata().index;
    let sent = stop.run_until_cancelled(try_send(&link, &me, &replica, message)).await;
    match &sent {
        Some(Ok(bytes)) => tracing::info!(peer, bytes, "snapshot.sent"),
        Some(Err(status)) => tracing::warn!(peer, why = status.message(), "snapshot.not_sent"),
        None => (),
    }
    let shipped = match sent {
        Some(Ok(_)) => SnapshotOutcome::Accepted,
        Some(Err(status)) if matches!(status.code(), Code::Aborted | Code::DataLoss) => {
            SnapshotOutcome::Refused
        }
        Some(Err(_)) | None => SnapshotOutcome::Lost,
    };
    replica.report_snapshot(peer, index, shipped).await;
}

async fn try_send(
    link: &Link,
    me: &LocalReplica,
    replica: &Replica,
    message: Message,
) -> Result<u64, Status> {
    let place = link.candidates().into_iter().next();
    let place = place.ok_or_else(|| Status::unavailable("the peer's address is unknown"))?;
    let channel = me.dialler.channel(&place.endpoint)?;
    let metadata = message.get_snapshot().get_metadata();
    let (index, term) = (metadata.index, metadata.term);
    let encoded = message.write_to_bytes();
    let encoded = encoded.map_err(|_| Status::internal("cannot encode a Raft message"))?;
    let replica = replica.clone();
    let opened = blocking(move || {
        let file = replica.open_snapshot(index)?;
        let bytes = file.metadata()?.len();
        Ok::<_, std::io::Error>((file, bytes))
    });
    let (file, bytes) = opened.await?.map_err(|error| Status::aborted(error.to_string()))?;
    let sender = Some(me.sender(link.peer, &place.storage_id));
    let manifest = v1::SnapshotManifest { sender, message: encoded.into(), index, term, bytes };
    let (parts, incoming) = mpsc::channel(CHUNKS_AHEAD);
    let mut client = ReplicationClient::new(channel);
    let answer = client.snapshot(ReceiverStream::new(incoming));
    let feed = async {
        feed(parts, manifest, file).await?;
        tokio::time::sleep(RESPONSE_TIMEOUT).await;
        Err(Status::deadline_exceeded(
            "timed out waiting for a response to the last snapshot chunk",
        ))
    };
    tokio::select! {
        // Prefer the receiver's response, which explains a failure best.
        biased;
        answer = answer => answer.map(|_| bytes),
        fed = feed => fed,
    }
}

async fn feed(
    parts: mpsc::Sender<v1::SnapshotPart>,
    manifest: v1::SnapshotManifest,
    mut file: File,
) -> Result<(), Status> {
    let mut next = Part::Manifest(manifest);
    let mut number = 0;
    loop {
        let part = v1::SnapshotPart { part: Some(next) };
        match timeout(STALL_TIMEOUT, parts.send(part)).await {
            Ok(Ok(())) => (),
            // The receiver closed the stream, and its response contains the reason.
            Ok(Err(_)) => return Ok(()),
            Err(_) => {
                return Err(Status::deadline_exceeded(
                    "timed out sending a snapshot chunk to the peer",
                ));
            }
        }
        let read = blocking(move || {
            let mut data = Vec::with_capacity(CHUNK_BYTES);
            let read = (&mut file).take(CHUNK_BYTES as u64).read_to_end(&mut data);
            read.map(|_| (data, file))
        });
        let data;
        (data, file) = read.await?.map_err(|error| Status::aborted(error.to_string()))?;
        if data.is_empty() {
            return Ok(());
        }
        let digest = Bytes::copy_from_slice(blake3::hash(&data).as_bytes());
        next = Part::Chunk(v1::SnapshotChunk { number, digest, data: data.into() });
        number += 1;
    }
}

impl Peers {
    /// Receives and installs a snapshot from a peer.
    pub(super) async fn receive_snapshot(
        &self,
        caller: Option<&str>,
        mut parts: Streaming<v1::SnapshotPart>,
    ) -> Result<(), Status> {
        let Some(Part::Manifest(manifest)) = next(&mut parts).await? else {
            return Err(Status::invalid_argument("the snapshot must start with a manifest"));
        };
        let from = self.check_sender(caller, manifest.sender.as_ref())?;
        let message = Message::parse_from_bytes(&manifest.message)
            .map_err(|_| Status::invalid_argument("cannot decode the snapshot's Raft message"))?;
        let fits = message.get_msg_type() == MessageType::MsgSnapshot
            && message.from == from
            && message.to == self.me().id
            && message.get_snapshot().get_metadata().index == manifest.index;
        if !fits {
            return Err(Status::permission_denied("the Raft message does not match the snapshot"));
        }
        if manifest.bytes > SNAPSHOT_BYTES_MAX {
            return Err(Status::invalid_argument("the snapshot is too large"));
        }
        // Receive one snapshot at a time. A concurrent second snapshot would be redundant.
        let Ok(_turn) = self.receiving.try_lock() else {
            return Err(Status::resource_exhausted("another snapshot is already being received"));
        };
        let replica = self.replica.clone();
        let mut incoming =
            blocking(move || replica.incoming_snapshot()).await?.map_err(internal)?;
        let (mut number, mut bytes) = (0, 0);
        while let Some(part) = next(&mut parts).await? {
            let Part::Chunk(chunk) = part else {
                return Err(Status::invalid_argument("received a second snapshot manifest"));
            };
            bytes += chunk.data.len() as u64;
            // Reject empty chunks, with which a sender could hold the lock forever.
            let fits = (1..=CHUNK_BYTES).contains(&chunk.data.len()) && bytes <= manifest.bytes;
            if chunk.number != number || !fits {
                return Err(Status::invalid_argument(
                    "a snapshot chunk does not match the manifest",
                ));
            }
            number += 1;
            incoming = blocking(move || {
                if blake3::hash(&chunk.data).as_bytes()[..] != chunk.digest[..] {
                    return Err(Status::data_loss("a snapshot chunk does not match its checksum"));
                }
                incoming.write_all(&chunk.data).map_err(internal)?;
                Ok(incoming)
            })
            .await??;
        }
        if bytes != manifest.bytes {
            return Err(Status::aborted("the snapshot is truncated"));
        }
        self.replica.install_snapshot(incoming, message).await.map_err(|error| {
            tracing::warn!(from, %error, "snapshot.refused");
            Status::aborted(error.to_string())
        })
    }
}

async fn next(parts: &mut Streaming<v1::SnapshotPart>) -> Result<Option<Part>, Status> {
    match timeout(STALL_TIMEOUT, parts.message()).await {
        Ok(part) => Ok(part?.and_then(|part| part.part)),
        Err(_) => Err(Status::deadline_exceeded("timed out waiting for a snapshot chunk")),
    }
}
