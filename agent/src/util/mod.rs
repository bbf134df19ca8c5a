//! Small helpers that several parts of the agent share: clocks, retries, disk space, paths, glob
//! patterns, permission checks and netlink requests.

pub(crate) mod backoff;
pub(crate) mod clock;
pub(crate) mod disk_space;
pub(crate) mod glob_walk;
pub(crate) mod globs;
#[cfg(test)]
pub(crate) mod mock_http;
pub(crate) mod netlink;
pub(crate) mod paths;
pub(crate) mod traversable_dirs;
