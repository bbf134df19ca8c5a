//! The `Backups` gRPC service, which streams a backup of the state to an admin.

use std::path::PathBuf;
use std::sync::Arc;

use steading_core::State;
use steading_proto::v1;
use steading_proto::v1::backups_server::Backups;
use steading_raft::Replica;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status};

use super::{Manifest, pack};
use crate::util::blocking::blocking;
use crate::util::rpc::{RpcResult, internal};

/// Maximum number of backup chunks buffered for a slow client.
const PARTS_MAX: usize = 2;

/// Implements the `Backups` gRPC service.
#[derive(Clone, Debug)]
pub(crate) struct BackupsService {
    pub(crate) replica: Replica,
    pub(crate) data_dir: PathBuf,
    pub(crate) shared_origin: bool,
    /// Tracks the tasks that produce response streams.
    pub(crate) tasks: TaskTracker,
}

type Parts = mpsc::Sender<Result<v1::BackupPart, Status>>;

impl Backups for BackupsService {
    type BackupStream = ReceiverStream<Result<v1::BackupPart, Status>>;

    #[tracing::instrument(name = "backup.take", skip_all)]
    async fn backup(&self, request: Request<v1::BackupRequest>) -> RpcResult<Self::BackupStream> {
        let include_keys = request.into_inner().include_keys;
        self.replica.read_barrier().await?;
        let (state, data_dir) = (self.replica.view(), self.data_dir.clone());
        let read =
            move || include_keys.then(|| std::fs::read(data_dir.join("seal.key"))).transpose();
        let key = blocking(read).await?;
        let key = key.map_err(|error| {
            tracing::error!(%error, "cannot read the secrets encryption key");
            Status::internal("cannot read the secrets encryption key: see the coordinator's log")
        })?;
        let (cluster_id, term) =
            (self.replica.cluster_id().to_owned(), self.replica.raft_status().borrow().term);
        let manifest = Manifest::of(&state, cluster_id, term, self.shared_origin);
        let (sender, receiver) = mpsc::channel(PARTS_MAX);
        self.tasks.spawn_blocking(move || send(&manifest, &state, key, &sender));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

/// Sends the backup, followed by `key` if present. Stops early if the client disconnects. Blocks.
fn send(manifest: &Manifest, state: &Arc<State>, key: Option<Vec<u8>>, parts: &Parts) {
    let packed = pack(manifest, state, &mut |data| {
        let part = v1::BackupPart { data: data.into(), seal_key: Default::default() };
        parts.blocking_send(Ok(part)).is_ok()
    });
    let last = match (packed, key) {
        (Err(error), _) => Err(internal(error)),
        (Ok(()), Some(key)) => {
            Ok(v1::BackupPart { data: Default::default(), seal_key: key.into() })
        }
        (Ok(()), None) => return,
    };
    // The client may have disconnected.
    let _ = parts.blocking_send(last);
}
