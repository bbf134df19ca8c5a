//! Classifies and formats errors from the `object_store` crate, and retries transient errors.
//!
//! Most of the crate's errors repeat their source in their message, so printing the chain would
//! show a server's response five times. Other errors hide their source behind a message such as
//! `builder error`.

use std::error::Error;
use std::time::Duration;
use std::{fmt, io};

use nix::errno::Errno;
use steading_base::causes;

/// Error codes caused by an overloaded machine or an unreachable file server.
const TRANSIENT_ERRNOS: [Errno; 7] = [
    Errno::EAGAIN,
    Errno::EINTR,
    Errno::EMFILE,
    Errno::ENFILE,
    Errno::ENOMEM,
    Errno::ESTALE,
    Errno::ETIMEDOUT,
];

/// The delays before each retry of a request to a directory store.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(10), Duration::from_millis(100), Duration::from_millis(500)];

/// Retries a directory store request after a transient error, as the bucket clients already do
/// internally. Without retries, a 1% failure rate would fail nearly every transfer of a thousand
/// files.
pub(super) async fn retry_transient<T, F: Future<Output = object_store::Result<T>>>(
    request: impl Fn() -> F,
) -> object_store::Result<T> {
    let mut pauses = RETRY_DELAYS.into_iter();
    loop {
        match (request().await, pauses.next()) {
            (Err(error), Some(pause)) if is_transient_fs_error(&error) => {
                tokio::time::sleep(pause).await
            }
            (answer, _) => return answer,
        }
    }
}

fn is_transient_fs_error(error: &object_store::Error) -> bool {
    let number = causes(error).find_map(|it| it.downcast_ref::<io::Error>()?.raw_os_error());
    matches!(error, object_store::Error::Generic { store: "LocalFileSystem", .. })
        && number.is_some_and(|it| TRANSIENT_ERRNOS.contains(&Errno::from_raw(it)))
}

/// An `object_store` error that displays as one line without repetition. Its source is the
/// underlying I/O error, if any.
#[derive(Debug)]
pub struct BackendError(pub(super) object_store::Error);

impl BackendError {
    /// Whether the error will persist until an operator intervenes. An overloaded or unreachable
    /// bucket is expected to recover by itself.
    pub(crate) fn is_permanent(&self) -> bool {
        match &self.0 {
            object_store::Error::Generic { store: "LocalFileSystem", .. } => {
                !is_transient_fs_error(&self.0)
            }
            // The crate exposes the HTTP status only in the error's text.
            object_store::Error::Generic { .. } => {
                let message = self.to_string();
                message.contains("507 Insufficient Storage") || message.contains("QuotaExceeded")
            }
            object_store::Error::NotFound { .. }
            | object_store::Error::PermissionDenied { .. }
            | object_store::Error::Unauthenticated { .. } => true,
            _ => false,
        }
    }
}

impl fmt::Display for BackendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut message = self.0.to_string();
        for cause in causes(&self.0).take_while(|cause| !cause.is::<io::Error>()) {
            let text = cause.to_string();
            if !message.contains(&text) {
                message = format!("{message}: {text}");
            }
        }
        f.write_str(&message.replace('\n', " "))
    }
}

impl Error for BackendError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        causes(&self.0).find(|cause| cause.is::<io::Error>())
    }
}

#[cfg(test)]
mod tests {
    use steading_base::format_error_chain;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Link(&'static str, #[source] Box<dyn Error + Send + Sync>);

    #[test]
    fn full_disk_is_permanent_and_broken_connection_is_not() {
        for (message, lasts) in
            [(Errno::ENOSPC, true), (Errno::EROFS, true), (Errno::EMFILE, false)]
        {
            let source = Link("cannot write", io::Error::from(message).into()).into();
            let cause =
                BackendError(object_store::Error::Generic { store: "LocalFileSystem", source });
            assert_eq!(cause.is_permanent(), lasts, "{message}");
        }
        for (store, message, lasts) in [
            ("S3", "status code: 507 Insufficient Storage", true),
            ("S3", "status code: 503 Service Unavailable", false),
            ("S3", "connection reset", false),
        ] {
            let cause =
                BackendError(object_store::Error::Generic { store, source: message.into() });
            assert_eq!(cause.is_permanent(), lasts, "{message}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn transient_directory_errors_are_retried_a_few_times() {
        for (store, message, failures, wanted) in [
            ("LocalFileSystem", Errno::ETIMEDOUT, 2, (true, 3)),
            ("LocalFileSystem", Errno::ESTALE, 9, (false, 4)),
            ("LocalFileSystem", Errno::ENOSPC, 1, (false, 1)),
            ("S3", Errno::ETIMEDOUT, 1, (false, 1)),
        ] {
            let tries = &std::cell::Cell::new(0);
            let request = || async move {
                let error =
                    object_store::Error::Generic { store, source: io::Error::from(message).into() };
                if tries.replace(tries.get() + 1) < failures { Err(error) } else { Ok(()) }
            };
            assert_eq!(
                (retry_transient(request).await.is_ok(), tries.get()),
                wanted,
                "{store}: {message}"
            );
        }
    }

    #[test]
    fn message_includes_each_cause_exactly_once() {
        let hidden = Link("no certificates", io::Error::other("refused").into());
        let source = Link("the client\nfailed", hidden.into()).into();
        assert_eq!(
            format_error_chain(&BackendError(object_store::Error::Generic { store: "S3", source })),
            "Generic S3 error: the client failed: no certificates: refused"
        );
    }
}
