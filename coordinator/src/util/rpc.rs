//! Result types and error constructors shared by all gRPC services.

use std::fmt::Display;
use std::pin::Pin;

use tokio_stream::Stream;
use tonic::{Response, Status};

/// The result of a unary gRPC method.
pub(crate) type RpcResult<T> = Result<Response<T>, Status>;

/// The response stream of a server-streaming gRPC method.
pub(crate) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// `INVALID_ARGUMENT`, with the error's whole chain of causes in the message.
pub(crate) fn invalid(why: impl Display) -> Status {
    Status::invalid_argument(format!("{why:#}"))
}

/// `FAILED_PRECONDITION`: the request is valid, but the current state does not allow it.
pub(crate) fn refused(why: impl Into<String>) -> Status {
    Status::failed_precondition(why)
}

/// `INTERNAL`: a failure of the farm, not of the caller.
pub(crate) fn internal(error: impl Display) -> Status {
    Status::internal(error.to_string())
}

/// `UNAVAILABLE`, for requests that are still pending when the coordinator shuts down.
pub(crate) fn shutting_down() -> Status {
    Status::unavailable("the coordinator is shutting down")
}

/// Converts a status into an error that displays only the status's message.
pub(crate) fn into_error(status: Status) -> anyhow::Error {
    anyhow::anyhow!("{}", status.message())
}
