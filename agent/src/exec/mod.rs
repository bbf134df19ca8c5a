//! The environment in which a job's processes run: the supervisor, resource limits, user IDs, the
//! mount view and the workspace.

pub(crate) mod job_file_access;
pub mod limits;
pub(crate) mod mount_view;
pub mod supervisor;
pub mod uids;
pub(crate) mod workspace;
