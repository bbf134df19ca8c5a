//! The server side of the Remote Execution API's cache services: CAS, ByteStream, ActionCache and
//! Capabilities, all backed by one store.
//!
//! A request's instance name selects a cache namespace, and an [`Access`] implementation decides
//! what the caller may do there. Within a namespace, knowing a blob's digest is enough to read the
//! blob.

mod access;
mod actions;
mod assets;
mod capabilities;
mod cas;
mod counted;
mod framed;
mod name;
mod partial;
mod stream;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bazel_remote_apis::build::bazel::remote::asset::v1::fetch_server::FetchServer;
use bazel_remote_apis::build::bazel::remote::asset::v1::push_server::PushServer;
use steading_base::since_epoch;
use steading_base::{FileError, causes};
use steading_model::Digest;
use steading_proto::bytestream::byte_stream_server::ByteStreamServer;
use steading_proto::reapi::action_cache_server::ActionCacheServer;
use steading_proto::reapi::capabilities_server::CapabilitiesServer;
use steading_proto::v1::results_server::ResultsServer;
use steading_proto::{blob_digest, reapi};
use tonic::Status;

use crate::actions::ActionCacheError;
use crate::front::Front;
use crate::origin::OriginError;
use crate::remote::MESSAGE_BYTES_MAX;
use crate::store::{StoreError, is_full};
use crate::tree::TreeError;

use access::Guarded;
pub use access::{Access, Scope, Wish, Writing};
pub use actions::ActionCacheService;
pub use assets::AssetService;
pub use capabilities::CapabilitiesService;
pub use cas::CasService;
pub use counted::Counted;
pub use framed::CasServer;
pub use stream::ByteStreamService;

/// The cache's gRPC services, ready to be added to a router.
#[derive(Clone, Debug)]
pub struct Services {
    pub cas: Counted<CasServer>,
    pub streams: ByteStreamServer<ByteStreamService>,
    pub actions: Counted<ActionCacheServer<ActionCacheService>>,
    pub results: Counted<ResultsServer<ActionCacheService>>,
    pub capabilities: CapabilitiesServer<CapabilitiesService>,
    pub fetch: Counted<FetchServer<AssetService>>,
    pub push: Counted<PushServer<AssetService>>,
}

/// Creates the cache services for a tiered store, with `access` as the authorization policy.
pub fn services(front: Front, access: Arc<dyn Access>) -> Services {
    let front = Guarded::new(front, access);
    let cas = CasServer::new(CasService { guarded: front.clone() });
    let streams = ByteStreamServer::new(ByteStreamService::new(front.clone()));
    let assets = AssetService(front.clone());
    let results = ActionCacheService { guarded: front };
    let actions = ActionCacheServer::new(results.clone());
    Services {
        results: Counted(ResultsServer::new(results)),
        cas: Counted(cas),
        streams: streams
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX),
        actions: Counted(
            actions
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
        ),
        capabilities: CapabilitiesServer::new(CapabilitiesService),
        fetch: Counted(FetchServer::new(assets.clone())),
        push: Counted(PushServer::new(assets)),
    }
}

fn required(field: &'static str, digest: Option<&reapi::Digest>) -> Result<Digest, Status> {
    let digest = digest.ok_or_else(|| Status::invalid_argument(format!("`{field}` is missing")))?;
    Ok(blob_digest(field, digest)?)
}

fn not_found(digest: &Digest) -> Status {
    Status::not_found(format!("blob `{digest}` not found"))
}

/// When a full disk was last logged, in seconds since the Unix epoch, and the minimum interval
/// between such log messages.
static FULL_TOLD_S: AtomicU64 = AtomicU64::new(0);
const FULL_PAUSE_S: u64 = 60;

impl From<StoreError> for Status {
    fn from(error: StoreError) -> Self {
        match &error {
            StoreError::Mismatch { .. } | StoreError::TooLong { .. } => {
                Self::invalid_argument(error.to_string())
            }
            StoreError::Io(FileError { source, .. }) => {
                // Rate-limit errors about a full disk. Every retry would repeat the error, and the
                // log may be on the same disk.
                let now_s = since_epoch().as_secs();
                if !is_full(source) || now_s >= FULL_TOLD_S.load(Relaxed) + FULL_PAUSE_S {
                    tracing::error!(%error, cause = %source, "blob store operation failed");
                    if is_full(source) {
                        FULL_TOLD_S.store(now_s, Relaxed);
                    }
                }
                match is_full(source) {
                    true => out_of_order(Self::resource_exhausted(
                        "the server's disk is full; free up disk space on the server",
                    )),
                    // Use `UNAVAILABLE`, so that a client with several servers tries another one.
                    false => out_of_order(Self::unavailable(
                        "the server's blob store failed; see the server's log",
                    )),
                }
            }
            StoreError::Changing { .. } => Self::internal(error.to_string()),
        }
    }
}

fn out_of_order(mut status: Status) -> Status {
    status.metadata_mut().insert(crate::failure::OUT_OF_ORDER, 1.into());
    status
}

/// Returns the I/O error in an error's source chain, if there is one.
fn of_the_system<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a std::io::Error> {
    causes(error).skip(1).find_map(|error| error.downcast_ref())
}

impl From<OriginError> for Status {
    fn from(error: OriginError) -> Self {
        match error {
            OriginError::Store(error) => error.into(),
            OriginError::Object { ref source, .. } => {
                tracing::error!(
                    %error,
                    cause = steading_base::in_one_line(source),
                    "object store operation failed"
                );
                metrics::counter!("steading_object_store_failures_total").increment(1);
                let status = match of_the_system(source) {
                    _ if is_full(source) => Self::resource_exhausted(
                        "the farm's object store is full; free up disk space there",
                    ),
                    Some(cause) => Self::unavailable(format!("{error}: {cause}")),
                    None => Self::unavailable(
                        "cannot reach the object store; see the coordinator's log",
                    ),
                };
                if source.lasts() { out_of_order(status) } else { status }
            }
            OriginError::Busy(_) => Self::unavailable(error.to_string()),
            OriginError::Setting { .. }
            | OriginError::NotShared { .. }
            | OriginError::Damaged { .. }
            | OriginError::NotMounted { .. } => {
                tracing::error!(%error, "object store operation failed");
                Self::unavailable(error.to_string())
            }
        }
    }
}

impl From<TreeError> for Status {
    fn from(error: TreeError) -> Self {
        match error {
            TreeError::Store(error) => error.into(),
            TreeError::Missing(digest) => not_found(&digest),
            TreeError::Io(_) => Self::internal(error.to_string()),
            TreeError::Malformed { .. }
            | TreeError::Unsupported { .. }
            | TreeError::TooDeep { .. }
            | TreeError::Refused { .. }
            | TreeError::TooLarge
            | TreeError::Heavy { .. }
            | TreeError::Followed { .. }
            | TreeError::Path(_) => Self::invalid_argument(error.to_string()),
        }
    }
}

impl From<ActionCacheError> for Status {
    fn from(error: ActionCacheError) -> Self {
        match error {
            ActionCacheError::Store(error) => error.into(),
            ActionCacheError::Origin(error) => error.into(),
            ActionCacheError::Io(FileError { ref source, .. }) => {
                tracing::error!(%error, cause = %source, "action cache operation failed");
                Self::internal("the server's action cache failed; see the server's log")
            }
            ActionCacheError::Incomplete(_) => {
                Self::failed_precondition(format!("{error}; upload them first"))
            }
            ActionCacheError::Malformed(_) => Self::invalid_argument(error.to_string()),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
