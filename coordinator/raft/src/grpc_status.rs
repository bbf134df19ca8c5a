//! Maps the outcome of a failed proposal to a gRPC status, so that every service reports it in the
//! same way.
//!
//! Handlers convert with `?`, and Rust allows that conversion only in the crate that defines
//! [`ProposeError`]. The `grpc` feature keeps tonic out of programs that need only Raft.

use steading_core::Rejection;
use steading_proto::leader_hint::not_leader;
use tonic::{Code, Status};

use crate::ProposeError;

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
