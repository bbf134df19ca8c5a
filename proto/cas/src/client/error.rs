//! Errors from blob transfers, and their classification as retryable or permanent.

use std::io;

use steading_model::Digest;
use steading_proto::ConvertError;
use tonic::Code;

use crate::durable_store::DurableStoreError;
use crate::store::StoreError;
use crate::tree::TreeError;

/// An error from reading or writing blobs.
#[derive(Debug, thiserror::Error)]
pub enum BlobsError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    DurableStore(#[from] DurableStoreError),
    #[error(transparent)]
    Tree(#[from] TreeError),
    /// The blobs were not found anywhere, so they must be produced again.
    #[error(
        "the farm is missing {} of the required blobs (evicted, lost or corrupt), including `{}`; \
         submit the run again", .0.len(), .0[0]
    )]
    Missing(Vec<Digest>),
    #[error("the downloaded data does not match digest `{0}`")]
    Corrupt(Digest),
    #[error("{}: {} ({})", error_context(.0), .0.message(), .0.code())]
    Remote(Box<tonic::Status>),
    #[error("invalid response from the cache server: {0}")]
    InvalidResponse(&'static str),
    #[error("invalid response from the cache server")]
    Convert(#[from] ConvertError),
    #[error("cannot read a blob")]
    Read(#[source] io::Error),
    /// The caller requested a download through a handle that has no local store.
    #[error("cannot download blobs without a local blob store")]
    NoStore,
}

/// Returns a message that blames either the connection or the server. Only a connection failure has
/// a source error.
fn error_context(status: &tonic::Status) -> &'static str {
    match std::error::Error::source(status) {
        Some(_) => "the connection to the coordinator failed",
        None => "the cache server returned an error",
    }
}

impl From<tonic::Status> for BlobsError {
    fn from(status: tonic::Status) -> Self {
        Self::Remote(Box::new(status))
    }
}

impl BlobsError {
    /// Whether a retry may succeed, for example after a broken connection or a busy server.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Remote(status) => status_is_transient(status),
            Self::Corrupt(_) => true,
            _ => false,
        }
    }

    /// Like [`BlobsError::is_transient`], but false if the server's storage is full or failing.
    /// This suits callers that can proceed without the blobs.
    pub fn is_short_lived(&self) -> bool {
        match self {
            Self::Remote(status) => status_is_short_lived(status),
            _ => self.is_transient(),
        }
    }
}

/// Status metadata key indicating that the server is reachable but its storage is full or failing.
pub(crate) const STORAGE_FAILURE: &str = "steading-out-of-order";

/// Whether the error is likely to clear without an operator's intervention.
pub(crate) fn status_is_short_lived(status: &tonic::Status) -> bool {
    status_is_transient(status) && !is_storage_failure(status)
}

/// Whether the server's storage is full or failing.
pub(crate) fn is_storage_failure(status: &tonic::Status) -> bool {
    status.metadata().contains_key(STORAGE_FAILURE)
}

/// Whether the same request may succeed a little later.
pub(crate) fn status_is_transient(status: &tonic::Status) -> bool {
    // `DataLoss` means that the server found its copy corrupt and deleted it.
    let passes = [Code::Aborted, Code::DeadlineExceeded, Code::ResourceExhausted, Code::DataLoss];
    is_unreachable(status) || passes.contains(&status.code())
}

/// Whether the server was unreachable or the connection broke.
pub(crate) fn is_unreachable(status: &tonic::Status) -> bool {
    match status.code() {
        Code::Unavailable | Code::Unknown | Code::Cancelled => true,
        // h2 reports this error when a coordinator stops in the middle of a response.
        Code::Internal => status.message().contains("h2 protocol error"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn broken_connection_is_a_transient_error() {
        for (status, transient) in [
            (Status::internal("h2 protocol error: http2 error"), true),
            (Status::internal("a document failed"), false),
            (Status::data_loss("corrupt"), true),
            (Status::not_found("gone"), false),
        ] {
            assert_eq!(status_is_transient(&status), transient, "{status}");
        }
    }
}
