//! Classifies container engine errors and formats them for users.

use bollard::errors::Error::{
    self, DockerContainerWaitError, DockerResponseServerError, DockerStreamError,
};
use steading_model::FailureClass;
use steading_model::limits::shortened;

use super::client::is_too_much;

/// Substring of the error that an engine returns when its disk is full.
pub(super) const FULL: &str = "no space left on device";

/// Maximum length of an engine's error message as shown to users, in bytes.
const SAID_BYTES_MAX: usize = 2 << 10;

/// Whether the error is a response from the engine, as opposed to a connection failure or timeout.
pub(super) fn answers(error: &Error) -> bool {
    matches!(
        error,
        DockerResponseServerError { .. }
            | DockerStreamError { .. }
            | DockerContainerWaitError { .. }
    ) || is_too_much(error)
}

/// Whether the engine responded with "not found".
pub(super) fn is_missing(error: &Error) -> bool {
    matches!(error, DockerResponseServerError { status_code: 404, .. })
}

/// Formats the error, truncated to a readable length.
pub(super) fn said(error: &Error) -> String {
    shortened(&error.to_string(), SAID_BYTES_MAX)
}

/// Returns the error's failure class and message. The job's configuration is blamed unless the
/// engine is unreachable or out of disk space.
pub(super) fn why(error: &Error) -> (FailureClass, String) {
    let class = match answers(error) {
        true if error.to_string().contains(FULL) => FailureClass::ImagePull,
        true => FailureClass::Config,
        false => FailureClass::AgentLost,
    };
    (class, said(error))
}
