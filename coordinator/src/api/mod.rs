//! The services: authenticate, convert, propose, answer.

pub(crate) mod agents;
mod append_log;
mod artifacts;
pub(crate) mod bridges;
mod claims;
pub(crate) mod cluster;
mod convert;
mod errors;
pub(crate) mod events;
pub(crate) mod explain;
mod fleet;
pub(crate) mod insights;
pub(crate) mod oidc;
pub(crate) mod operate;
pub(crate) mod pipelines;
pub(crate) mod projects;
pub(crate) mod promotion;
mod read_log;
mod saved;
mod session;
mod submit;
mod watch;

use std::pin::Pin;

use tokio_stream::Stream;
use tonic::{Response, Status};

/// What a method answers with.
type Answer<T> = Result<Response<T>, Status>;

/// What a streaming method answers with.
type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
