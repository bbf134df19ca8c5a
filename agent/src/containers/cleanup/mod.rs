//! Removes the containers, networks, volumes and files that finished jobs and killed agents leave
//! behind.

pub(crate) mod compose;
pub(crate) mod compose_project;
pub(crate) mod service_files;
pub(crate) mod sweep;
