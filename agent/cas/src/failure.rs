//! Why blobs could not be had or kept, and whether another try may help.

use std::io;

use steading_model::Digest;
use steading_proto::ConvertError;
use tonic::Code;

use crate::origin::OriginError;
use crate::store::StoreError;
use crate::tree::TreeError;

/// Why blobs could not be had or kept.
#[derive(Debug, thiserror::Error)]
pub enum BlobsError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Origin(#[from] OriginError),
    #[error(transparent)]
    Tree(#[from] TreeError),
    /// Gone everywhere: whatever made them has to make them again.
    #[error(
        "the farm is missing {} of the required blobs (evicted, lost or corrupt), including `{}`; \
         submit the run again", .0.len(), .0[0]
    )]
    Missing(Vec<Digest>),
    #[error("the downloaded data does not match digest `{0}`")]
    Corrupt(Digest),
    #[error("{}: {} ({})", who_says(.0), .0.message(), .0.code())]
    Remote(Box<tonic::Status>),
    #[error("invalid response from the cache server: {0}")]
    Answer(&'static str),
    #[error("invalid response from the cache server")]
    Convert(#[from] ConvertError),
    #[error("cannot read a blob")]
    Read(#[source] io::Error),
    /// The caller's mistake.
    #[error("cannot download blobs without a local blob store")]
    NoStore,
}

/// What came over the wire has no cause.
fn who_says(status: &tonic::Status) -> &'static str {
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
    /// Whether trying again may help: the connection broke, or the server is busy.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Remote(status) => status_is_transient(status),
            Self::Corrupt(_) => true,
            _ => false,
        }
    }

    /// The same for who can do without: not where the server's store is full or fails.
    pub fn passes_soon(&self) -> bool {
        match self {
            Self::Remote(status) => status_passes_soon(status),
            _ => self.is_transient(),
        }
    }
}

/// In the metadata of a status: the server is there, and where it keeps things is full or fails.
pub(crate) const OUT_OF_ORDER: &str = "steading-out-of-order";

/// Whether it will go well without an operator.
pub(crate) fn status_passes_soon(status: &tonic::Status) -> bool {
    status_is_transient(status) && !is_out_of_order(status)
}

/// Whether the server's store is full or fails.
pub(crate) fn is_out_of_order(status: &tonic::Status) -> bool {
    status.metadata().contains_key(OUT_OF_ORDER)
}

/// Whether the same request may go well a little later.
pub(crate) fn status_is_transient(status: &tonic::Status) -> bool {
    // The last: the server found its copy corrupt, and has dropped it.
    let passes = [Code::Aborted, Code::DeadlineExceeded, Code::ResourceExhausted, Code::DataLoss];
    is_away(status) || passes.contains(&status.code())
}

/// Whether nobody was there to answer.
pub(crate) fn is_away(status: &tonic::Status) -> bool {
    match status.code() {
        Code::Unavailable | Code::Unknown | Code::Cancelled => true,
        // The connection's own words, where a coordinator ended in the middle of an answer.
        Code::Internal => status.message().contains("h2 protocol error"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn a_connection_that_breaks_is_no_answer() {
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
