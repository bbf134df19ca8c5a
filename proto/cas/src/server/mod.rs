//! The server side of the Remote Execution API's cache services: CAS, ByteStream, ActionCache and
//! Capabilities, all backed by one store.
//!
//! A request's instance name selects a cache namespace, and an [`Access`] implementation decides
//! what the caller may do there. Within a namespace, knowing a blob's digest is enough to read the
//! blob.

mod access;
mod action_cache_service;
mod asset_service;
mod byte_stream_service;
mod capabilities_service;
mod cas_service;
mod partial_uploads;
mod repeated_field_limit;
mod resource_name;
#[cfg(test)]
pub(crate) mod tests;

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
use steading_proto::reapi::content_addressable_storage_server::ContentAddressableStorageServer;
use steading_proto::v1::results_server::ResultsServer;
use steading_proto::{blob_digest, reapi};
use tonic::Status;

use crate::action_cache::ActionCacheError;
use crate::client::remote::MESSAGE_BYTES_MAX;
use crate::durable_store::DurableStoreError;
use crate::store::{StoreError, is_disk_full};
use crate::tiered_store::TieredStore;
use crate::tree::TreeError;

use access::GuardedStore;
pub use access::{Access, BlobOperation, Scope, WritePermit};
pub use action_cache_service::ActionCacheService;
pub use asset_service::AssetService;
pub use byte_stream_service::ByteStreamService;
pub use capabilities_service::CapabilitiesService;
pub use cas_service::CasService;
pub use repeated_field_limit::RepeatedFieldLimit;

/// The cache's gRPC services, ready to be added to a router.
#[derive(Clone, Debug)]
pub struct Services {
    pub cas: RepeatedFieldLimit<ContentAddressableStorageServer<CasService>>,
    pub streams: ByteStreamServer<ByteStreamService>,
    pub actions: RepeatedFieldLimit<ActionCacheServer<ActionCacheService>>,
    pub results: RepeatedFieldLimit<ResultsServer<ActionCacheService>>,
    pub capabilities: CapabilitiesServer<CapabilitiesService>,
    pub fetch: RepeatedFieldLimit<FetchServer<AssetService>>,
    pub push: RepeatedFieldLimit<PushServer<AssetService>>,
}

/// Creates the cache services for a tiered store, with `access` as the authorization policy.
pub fn services(front: TieredStore, access: Arc<dyn Access>) -> Services {
    let front = GuardedStore::new(front, access);
    let cas = ContentAddressableStorageServer::new(CasService { guarded: front.clone() })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let streams = ByteStreamServer::new(ByteStreamService::new(front.clone()));
    let assets = AssetService(front.clone());
    let results = ActionCacheService { guarded: front };
    let actions = ActionCacheServer::new(results.clone());
    Services {
        results: RepeatedFieldLimit(ResultsServer::new(results)),
        cas: RepeatedFieldLimit(cas),
        streams: streams
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX),
        actions: RepeatedFieldLimit(
            actions
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
        ),
        capabilities: CapabilitiesServer::new(CapabilitiesService),
        fetch: RepeatedFieldLimit(FetchServer::new(assets.clone())),
        push: RepeatedFieldLimit(PushServer::new(assets)),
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
static DISK_FULL_LOGGED_AT_S: AtomicU64 = AtomicU64::new(0);
const DISK_FULL_LOG_INTERVAL_S: u64 = 60;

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
                if !is_disk_full(source)
                    || now_s >= DISK_FULL_LOGGED_AT_S.load(Relaxed) + DISK_FULL_LOG_INTERVAL_S
                {
                    tracing::error!(%error, cause = %source, "blob store operation failed");
                    if is_disk_full(source) {
                        DISK_FULL_LOGGED_AT_S.store(now_s, Relaxed);
                    }
                }
                match is_disk_full(source) {
                    true => mark_storage_failure(Self::resource_exhausted(
                        "the server's disk is full; free up disk space on the server",
                    )),
                    // Use `UNAVAILABLE`, so that a client with several servers tries another one.
                    false => mark_storage_failure(Self::unavailable(
                        "the server's blob store failed; see the server's log",
                    )),
                }
            }
            StoreError::Changing { .. } => Self::internal(error.to_string()),
        }
    }
}

fn mark_storage_failure(mut status: Status) -> Status {
    status.metadata_mut().insert(crate::client::error::STORAGE_FAILURE, 1.into());
    status
}

/// Returns the I/O error in an error's source chain, if there is one.
fn io_cause<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a std::io::Error> {
    causes(error).skip(1).find_map(|error| error.downcast_ref())
}

impl From<DurableStoreError> for Status {
    fn from(error: DurableStoreError) -> Self {
        match error {
            DurableStoreError::Store(error) => error.into(),
            DurableStoreError::Object { ref source, .. } => {
                tracing::error!(
                    %error,
                    cause = steading_base::format_error_chain(source),
                    "object store operation failed"
                );
                metrics::counter!("steading_object_store_failures_total").increment(1);
                let status = match io_cause(source) {
                    _ if is_disk_full(source) => Self::resource_exhausted(
                        "the farm's object store is full; free up disk space there",
                    ),
                    Some(cause) => Self::unavailable(format!("{error}: {cause}")),
                    None => Self::unavailable(
                        "cannot reach the object store; see the coordinator's log",
                    ),
                };
                if source.is_permanent() { mark_storage_failure(status) } else { status }
            }
            DurableStoreError::Busy(_) => Self::unavailable(error.to_string()),
            DurableStoreError::Setting { .. }
            | DurableStoreError::NotShared { .. }
            | DurableStoreError::Damaged { .. }
            | DurableStoreError::NotMounted { .. } => {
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
            | TreeError::TooManySymlinks { .. }
            | TreeError::Path(_) => Self::invalid_argument(error.to_string()),
        }
    }
}

impl From<ActionCacheError> for Status {
    fn from(error: ActionCacheError) -> Self {
        match error {
            ActionCacheError::Store(error) => error.into(),
            ActionCacheError::DurableStore(error) => error.into(),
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
