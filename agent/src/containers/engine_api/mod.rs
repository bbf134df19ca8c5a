//! Low-level access to a container engine (Docker or Podman) through the Docker API.

pub(crate) mod client;
pub(crate) mod container_handle;
pub(crate) mod errors;
pub(crate) mod host_engine;
pub(crate) mod list;
pub(crate) mod network;
pub(crate) mod unix_socket;
