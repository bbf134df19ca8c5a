//! Maps internal errors to gRPC statuses, so that every service reports an error in the same way.

use steading_core::Rejection;
use steading_proto::leader_hint::not_leader;
use tonic::{Code, Status};

use crate::replica::ProposeError;
use crate::runs::intake::documents::DocumentError;
use crate::runs::intake::submission::SubmissionError;

impl From<ProposeError> for Status {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Rejected(rejection) => rejected(&rejection),
            ProposeError::Busy => {
                Self::resource_exhausted("the coordinator has too many pending changes; try again")
            }
            ProposeError::Membership(_) => Self::failed_precondition(error.to_string()),
            ProposeError::TooLarge(_) => Self::invalid_argument(error.to_string()),
            // The proposal may or may not have been applied. Retrying is safe, because a repeated
            // request gets the same response.
            ProposeError::NotLeader => not_leader(None),
            ProposeError::Stopped | ProposeError::Unknown => {
                Self::unavailable(format!("{error}; try again"))
            }
        }
    }
}

/// Maps a rejection to a status. An agent stops its job on `FAILED_PRECONDITION`, so a rejection of
/// an agent's proposal must use that code only if the job has to stop.
fn rejected(rejection: &Rejection) -> Status {
    let code = match rejection {
        Rejection::AgentRemoved
        | Rejection::RightLost
        | Rejection::VouchLost
        | Rejection::ForksOff => Code::PermissionDenied,
        Rejection::RunUnknown | Rejection::ReplicaUnknown | Rejection::ProjectUnknown => {
            Code::NotFound
        }
        Rejection::TokenUnknown | Rejection::TokenExpired | Rejection::Denied => {
            Code::PermissionDenied
        }
        // Use the same code as for an exceeded spending cap: the farm is not at fault, and an
        // immediate retry will not help.
        Rejection::ProjectFull { .. } | Rejection::FullUntilRemoval { .. } => Code::OutOfRange,
        Rejection::NotDenied
        | Rejection::BridgeUnknown
        | Rejection::ForgeUnknown
        | Rejection::RepositoryUnknown
        | Rejection::EventUnknown => Code::NotFound,
        Rejection::MemberName | Rejection::ProjectName | Rejection::Vouch => Code::InvalidArgument,
        Rejection::TokenDiffers
        | Rejection::MemberDiffers
        | Rejection::NameGranted
        | Rejection::BridgeDiffers
        | Rejection::LabelTaken { .. }
        | Rejection::RepositoryTaken { .. } => Code::AlreadyExists,
        Rejection::RequestBodyDiffers | Rejection::ArtifactTaken { .. } => Code::AlreadyExists,
        Rejection::NoRoom { .. } | Rejection::Full { .. } | Rejection::ClaimFull => {
            Code::ResourceExhausted
        }
        Rejection::Limit { .. } | Rejection::JobKeyRepeated(_) => Code::InvalidArgument,
        _ => Code::FailedPrecondition,
    };
    let what_to_do = match rejection {
        Rejection::TokenExpired | Rejection::TokenUsedUp => {
            ": ask an admin to create a new token with `stead token create`"
        }
        Rejection::NameGranted => ": ask an admin to run `stead token create --name NAME`",
        _ => "",
    };
    Status::new(code, format!("{rejection}{what_to_do}"))
}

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
