//! The content-addressed layer cache: the local store, trees, source snapshots, and
//! both ends of the Remote Execution API's cache services.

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
pub use blobs::{Blobs, FetchedTree, held_tree};
pub use dir::{Dir, Kind, Usage, remove_tree, usage};
pub use entry::ActionEntry;
pub use failure::BlobsError;
pub use front::Front;
pub use holes::Solid;
pub use mounts::{detach_below, mounts_below};
pub use origin::{Amount, Listed, Origin, OriginError, Pass, Purpose, Root, Tally};
pub use pieces::read_whole;
pub use remote::outage::Outages;
pub use remote::{Fault, Holder, MESSAGE_BYTES_MAX, Peers, RemoteBlobs};
pub use store::{
    BlobWriter, Named, Pin, Store, StoreError, StoreOptions, closed_folder, hash_reader,
};
pub use witness::change_mark;
