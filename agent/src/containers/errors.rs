//! What the errors of an engine mean, and what people are told of them.

use bollard::errors::Error::{
    self, DockerContainerWaitError, DockerResponseServerError, DockerStreamError,
};
use steading_model::FailureClass;
use steading_model::limits::shortened;

use super::client::is_too_much;

/// What an engine says whose disk is full.
pub(super) const FULL: &str = "no space left on device";

/// Most that is told of what an engine says, bytes.
const SAID_BYTES_MAX: usize = 2 << 10;

/// Whether it was the engine that said so: else it is away, or hangs.
pub(super) fn answers(error: &Error) -> bool {
    matches!(
        error,
        DockerResponseServerError { .. }
            | DockerStreamError { .. }
            | DockerContainerWaitError { .. }
    ) || is_too_much(error)
}

/// Whether the engine says that there is no such thing.
pub(super) fn is_missing(error: &Error) -> bool {
    matches!(error, DockerResponseServerError { status_code: 404, .. })
}

/// What an engine says, or as much of it as people read.
pub(super) fn said(error: &Error) -> String {
    shortened(&error.to_string(), SAID_BYTES_MAX)
}

/// What an engine says, and whose fault it is: the job's, where it answers at all and has room.
pub(super) fn why(error: &Error) -> (FailureClass, String) {
    let class = match answers(error) {
        true if error.to_string().contains(FULL) => FailureClass::ImagePull,
        true => FailureClass::Config,
        false => FailureClass::AgentLost,
    };
    (class, said(error))
}
