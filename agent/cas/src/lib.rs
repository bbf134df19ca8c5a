//! The content-addressed store (CAS): the local store, Merkle trees, source snapshots, and the
//! client and server for the cache services of the Remote Execution API (REAPI).
//!
//! # Design
//!
//! Each project has its own cache namespace for blobs and results, a `Space` (`cas/@7/...` for
//! project 7). All namespaces share one store, index and size limit. A namespace is only a handle
//! on the shared store (`Store::for_space`, `TieredStore::for_space`, `Blobs::for_space`), so a new
//! project needs no setup. The coordinator's cache services get their namespace only from the
//! coordinator's cache access check, which maps instance names to namespaces.
//!
//! The namespace `@0` keeps the exact layout that farms had before projects existed. No namespace
//! is shared between projects, so each project fetches its own copy of a third-party action.
//!
//! Three features are not implemented: placing a job on the agent that already has its inputs,
//! pulling images through the OCI protocol, and sharing one very large file between agents that are
//! all still downloading it.

mod actions;
mod batches;
mod blobs;
pub mod budget;
pub mod client;
pub mod compression;
mod dir;
pub mod door;
mod durable;
mod entry;
mod failure;
mod front;
pub mod hash;
mod holes;
mod lists;
mod memo;
mod mounts;
pub mod name;
mod origin;
pub mod peer;
mod pieces;
mod remote;
mod remove;
pub mod server;
pub mod source;
mod store;
mod sys;
pub mod threads;
pub mod tree;
mod witness;

pub use actions::{ActionCache, ActionCacheError, RESULT_BYTES_MAX};
use batches::in_batches;
pub use blobs::{Blobs, FetchedTree, pin_local_tree};
pub use dir::{Dir, Kind, Usage, remove_tree, usage};
pub use entry::ActionEntry;
pub use failure::BlobsError;
pub use front::{BlobFile, TieredStore};
pub use holes::HoleSkippingReader;
pub use mounts::{detach_below, mounts_below};
pub use origin::{
    BlobTotals, DurableStore, DurableStoreError, GcMode, GcPass, GcStats, ListedObject, Root,
};
pub use pieces::read_small_body;
pub use remote::outage::OutageCounter;
pub use remote::{MESSAGE_BYTES_MAX, PeerFault, Peers, RemoteBlobs, SourcePeer};
pub use store::{
    BlobWriter, GcRootsFn, Pin, Store, StoreError, StoreOptions, find_unwritable_directory,
    hash_reader,
};
pub use witness::file_system_fingerprint;
