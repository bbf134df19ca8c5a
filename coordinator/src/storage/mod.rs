//! Management of the farm's stored data: garbage collection and eviction, run retention and
//! deletion, and the entries of `actions/cache`.

pub(crate) mod blob_packing;
pub(crate) mod garbage_collector;
pub(crate) mod local_eviction;
pub(crate) mod peer_tracker;
pub(crate) mod run_deletion;
pub(crate) mod run_retention;
pub(crate) mod temp_file_cleanup;
pub(crate) mod workflow_cache;
