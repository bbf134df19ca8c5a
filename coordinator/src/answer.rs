//! What the methods of all services answer with.

use std::fmt::Display;
use std::pin::Pin;

use tokio_stream::Stream;
use tonic::{Response, Status};

/// What a method answers with.
pub(crate) type Answer<T> = Result<Response<T>, Status>;

/// What a streaming method answers with.
pub(crate) type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The caller's mistake, with its causes.
pub(crate) fn invalid(why: impl Display) -> Status {
    Status::invalid_argument(format!("{why:#}"))
}

/// What cannot be done as things stand.
pub(crate) fn refused(why: impl Into<String>) -> Status {
    Status::failed_precondition(why)
}

/// The farm's own failure.
pub(crate) fn internal(error: impl Display) -> Status {
    Status::internal(error.to_string())
}

/// To whoever waits for something while the coordinator stops.
pub(crate) fn stops() -> Status {
    Status::unavailable("the coordinator is shutting down")
}
