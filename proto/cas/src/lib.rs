//! The content-addressed store (CAS): the local store, Merkle trees, source snapshots, and the
//! client and server for the cache services of the Remote Execution API (REAPI).
//!
//! # Design
//!
//! Each project has its own cache namespace for blobs and results, a `Space` (`cas/@7/...` for
//! project 7). All namespaces share one store, index and size limit. A namespace is only a handle
//! on the shared store (`Store::for_space`, `TieredStore::for_space`, `Blobs::for_space`), so a new
//! project needs no setup. On a coordinator, only the access check chooses a request's namespace,
//! based on the request's REAPI instance name.
//!
//! The default namespace, `@0`, keeps the layout of release 0.1.0, which had no projects. No
//! namespace is shared between projects, so each project fetches its own copy of a third-party
//! action.
//!
//! Three features are not implemented:
//!
//! - Placing a job on the agent that already has its inputs.
//! - Pulling images through the OCI protocol.
//! - Sharing one very large file between agents that are all still downloading it.

mod action_cache;
mod action_entry;
pub mod cache_proxy;
pub mod client;
mod durable_store;
pub mod fs;
pub mod hash;
pub mod peer;
pub mod server;
pub mod source;
mod store;
mod tiered_store;
pub mod transport;
pub mod tree;
pub mod util;

pub use action_cache::{ActionCache, ActionCacheError, RESULT_BYTES_MAX};
pub use action_entry::ActionEntry;
pub use client::blobs::{Blobs, FetchedTree, pin_local_tree};
pub use client::error::BlobsError;
pub use client::remote::outage_counter::OutageCounter;
pub use client::remote::{MESSAGE_BYTES_MAX, PeerFault, Peers, RemoteBlobs, SourcePeer};
pub use durable_store::{
    BlobTotals, DurableStore, DurableStoreError, GcMode, GcPass, GcStats, ListedObject, Root,
};
pub use fs::dir_handle::{Dir, Kind, Usage, remove_tree, usage};
pub use fs::mounts::{detach_below, mounts_below};
pub use fs::sparse_files::HoleSkippingReader;
pub use fs::timestamp_trust::file_system_fingerprint;
pub use store::{
    BlobWriter, GcRootsFn, Pin, Store, StoreError, StoreOptions, find_unwritable_directory,
    hash_reader,
};
pub use tiered_store::{BlobFile, TieredStore};
pub use transport::message_buffers::read_small_body;
use util::batches::in_batches;
