//! Classifies container engine errors and formats them for users.

use bollard::errors::Error::{
    self, DockerContainerWaitError, DockerResponseServerError, DockerStreamError,
};
use steading_model::FailureClass;
use steading_model::limits::truncate_middle;

use super::client::is_response_too_large;

/// Substring of the error that an engine returns when its disk is full.
pub(crate) const DISK_FULL: &str = "no space left on device";

/// Maximum length of an engine's error message as shown to users, in bytes.
const MESSAGE_BYTES_MAX: usize = 2 << 10;

/// Whether the error is a response from the engine, as opposed to a connection failure or timeout.
pub(crate) fn is_engine_response(error: &Error) -> bool {
    matches!(
        error,
        DockerResponseServerError { .. }
            | DockerStreamError { .. }
            | DockerContainerWaitError { .. }
    ) || is_response_too_large(error)
}

/// Whether the engine responded with "not found".
pub(crate) fn is_missing(error: &Error) -> bool {
    matches!(error, DockerResponseServerError { status_code: 404, .. })
}

/// Formats the error, truncated to a readable length.
pub(crate) fn error_message(error: &Error) -> String {
    truncate_middle(&error.to_string(), MESSAGE_BYTES_MAX)
}

/// Returns the error's failure class and message. The job's configuration is blamed unless the
/// engine is unreachable or out of disk space.
pub(crate) fn why(error: &Error) -> (FailureClass, String) {
    let class = match is_engine_response(error) {
        true if error.to_string().contains(DISK_FULL) => FailureClass::ImagePull,
        true => FailureClass::Config,
        false => FailureClass::AgentLost,
    };
    (class, error_message(error))
}
