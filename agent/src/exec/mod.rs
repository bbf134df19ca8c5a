//! The environment in which a job's processes run: their supervisor process, resource limits, user
//! IDs, namespaces and workspace.

pub mod isolation;
pub(crate) mod job_file_access;
pub mod limits;
pub(crate) mod process_tree;
pub(crate) mod run_as;
pub(crate) mod spawn;
pub mod supervisor;
pub mod uids;
pub(crate) mod workspace;
