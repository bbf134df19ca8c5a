//! The gRPC services. A typical handler authenticates the caller, converts the request, proposes a
//! change through Raft and builds the response.

pub(crate) mod agents;
pub(crate) mod bridges;
pub(crate) mod cluster;
mod convert;
mod errors;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod fleet;
pub(crate) mod insights;
pub(crate) mod oidc;
pub(crate) mod pipelines;
pub(crate) mod projects;
pub(crate) mod promotion;
pub(crate) mod reader_limits;
mod stream;

use crate::util::rpc::{ResponseStream, RpcResult};
