//! Maps internal errors to gRPC statuses, so that every service reports an error in the same way.
//! The statuses of failed proposals are in the `grpc_status` module of `steading-raft`.

use steading_core::Rejection;
use steading_raft::ProposeError;
use tonic::Status;

use crate::runs::intake::documents::DocumentError;
use crate::runs::intake::submission::SubmissionError;

impl From<DocumentError> for Status {
    fn from(error: DocumentError) -> Self {
        match error {
            DocumentError::Missing { .. } => Self::not_found(error.to_string()),
            DocumentError::CallersSecrets(_) => Self::failed_precondition(error.to_string()),
            DocumentError::Plan(_) => Self::invalid_argument(error.to_string()),
            DocumentError::TooLarge { .. } | DocumentError::Unreadable { .. } => {
                Self::data_loss(error.to_string())
            }
            DocumentError::Store(error) => error.into(),
            DocumentError::Secrets { .. } => {
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    "cannot decrypt a submission's secrets"
                );
                Self::internal(error.to_string())
            }
        }
    }
}

impl From<SubmissionError> for Status {
    fn from(error: SubmissionError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

/// The error for an agent that was displaced because another process registered under its name.
pub(super) fn displaced(name: &str) -> Status {
    Status::already_exists(format!("another agent registered as `{name}`, so this agent must exit"))
}

pub(super) fn lease_stale() -> Status {
    ProposeError::Rejected(Rejection::LeaseStale).into()
}
