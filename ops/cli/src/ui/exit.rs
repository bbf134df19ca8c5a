//! The outcomes and errors of a command, their exit codes, and the redaction of secrets from error
//! messages.

use std::io::ErrorKind;
use std::path::Path;

use serde_json::{Value, json};
use steading_cas::DurableStoreError;
use steading_proto::endpoint::EndpointError;
use steading_proto::tls::JoinToken;
use steading_workflow::Diagnostic;

use crate::ui::text::{columns, wrap_lines};
use crate::ui::{diagnostics, suggested_commands};
use crate::workflow_files::FindError;

/// The outcome of a command that finished without an error of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The command succeeded, and so did its run, if it had one.
    Success,
    /// The run failed, or another user or run cancelled it.
    RunFailed,
    /// The run failed because of the farm's infrastructure, and not because of a job's steps.
    FarmFailed,
    /// A signal interrupted the command.
    Interrupted,
}

/// An error that prevented a command from completing.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// A user error, such as an invalid option, an invalid workflow or an unknown run.
    #[error("{0:#}")]
    Usage(anyhow::Error),
    /// A user error whose details have already been printed. The string is a summary for `--json`.
    #[error("{0}")]
    Printed(String),
    /// An invalid workflow whose diagnostics have already been printed.
    #[error("{}", .0.iter().find(|it| !it.warning).map(ToString::to_string).unwrap_or_default())]
    Pipeline(Vec<Diagnostic>),
    /// A failure of the farm or of this machine.
    #[error("{0:#}")]
    Farm(anyhow::Error),
}

/// Unclassified errors count as farm failures.
impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::Farm(error)
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::Farm(error.into())
    }
}

impl From<EndpointError> for Failure {
    fn from(error: EndpointError) -> Self {
        Self::usage(error)
    }
}

impl From<FindError> for Failure {
    fn from(error: FindError) -> Self {
        Self::Usage(error.into())
    }
}

impl Failure {
    /// Creates a usage error from a message.
    pub fn usage(message: impl std::fmt::Display) -> Self {
        Self::Usage(anyhow::Error::msg(message.to_string()))
    }

    /// Classifies an error from a file or object store that the user specified. The result is a
    /// usage error unless the disk or the store itself failed.
    pub fn from_user_path(error: anyhow::Error) -> Self {
        if error.chain().any(is_storage_failure) { Self::Farm(error) } else { Self::Usage(error) }
    }

    /// Formats the error for `--json` output.
    pub fn as_json(&self, code: u8) -> Value {
        let all = if let Self::Pipeline(all) = self { &all[..] } else { &[] };
        let text = redact_secrets(&self.to_string());
        // Do not add farm options to commands in a workflow diagnostic, which only quotes the
        // workflow.
        as_json(
            &if all.is_empty() { suggested_commands::rewrite_commands(&text) } else { text },
            all,
            code,
        )
    }
}

/// Redacts secrets that appear in the command line or in `STEADING_*` variables: passwords in URLs,
/// join token secrets, and misplaced `--secret` values.
///
/// Error messages quote invalid arguments, and many people can read CI logs.
pub fn redact_secrets(text: &str) -> String {
    let ours = std::env::vars_os().filter(|it| it.0.as_encoded_bytes().starts_with(b"STEADING_"));
    let words = std::env::args_os().chain(ours.map(|it| it.1));
    let words = Vec::from_iter(words.filter_map(|it| it.into_string().ok()));
    let quoted = |value| [("`", value, "`"), ("/", value, "`"), ("'", value, "'")];
    let strays = misplaced_secret_values(&words).flat_map(quoted);
    let all = words.iter().flat_map(|word| secrets_in(word)).chain(strays);
    all.fold(text.to_owned(), |text, (before, secret, behind)| {
        text.replace(&format!("{before}{secret}{behind}"), &format!("{before}***{behind}"))
    })
}

/// Finds arguments that follow `--secret NAME` and are neither options nor files. The user may have
/// typed a space instead of `=`.
fn misplaced_secret_values(words: &[String]) -> impl Iterator<Item = &str> {
    words.windows(3).filter_map(|it| {
        let named = it[1].strip_prefix("--secret=").or((it[0] == "--secret").then_some(&it[1]))?;
        let lacks_value = named.split_once('=').is_none_or(|(_, value)| value.is_empty());
        (lacks_value && !it[2].starts_with('-') && !Path::new(&it[2]).exists()).then_some(&*it[2])
    })
}

/// Finds the secrets in one argument, which may be malformed or truncated. Returns each as
/// (preceding text, secret, following text).
fn secrets_in(word: &str) -> Vec<(&str, &str, &str)> {
    let parts = Vec::from_iter(word.split("://"));
    let users =
        parts.windows(2).filter_map(|it| url_credentials(it[0], it[1])).map(|it| ("//", it, "@"));
    let bare = parts[0].rsplit_once('@').and_then(|(who, _)| password_of(who));
    let is_secret = |it: &&str| {
        it.len() == 2 * JoinToken::SECRET_BYTES && it.bytes().all(|it| it.is_ascii_hexdigit())
    };
    let of_token = word.split('.').skip(1).find(is_secret).map(|it| (".", it, ""));
    users.chain(bare.map(|it| (":", it, "@"))).chain(of_token).collect()
}

/// Returns the credentials in a URL: `USER:PASSWORD`, or a lone user name, which may be a token.
/// The password may contain `/` or `@`.
fn url_credentials<'a>(scheme: &str, rest: &'a str) -> Option<&'a str> {
    let rest = rest.split_once("@sha256:").map_or(rest, |(image, _)| image);
    let (who, _) = rest.rsplit_once('@')?;
    let alone = || Some(rest.split('/').next()?.rsplit_once('@')?.0);
    password_of(who).map(|_| who).or_else(|| alone().filter(|_| !scheme.ends_with("ssh")))
}

/// Returns the password in `USER:PASSWORD`. Returns `None` for `HOST:PORT/PATH`.
fn password_of(who: &str) -> Option<&str> {
    let is_port = |it: &str| it.split_once('/').is_some_and(|it| it.0.parse::<u16>().is_ok());
    who.split_once(':').map(|(_, password)| password).filter(|it| !is_port(it))
}

/// Splits an error message into the error and its optional hint.
pub fn split_hint(text: &str) -> (&str, Option<&str>) {
    text.split_once("\n  hint: ").map_or((text, None), |(message, hint)| (message, Some(hint)))
}

/// Builds the error object for `--json` output from the human-readable message `text`.
pub fn as_json(text: &str, of_pipeline: &[Diagnostic], code: u8) -> Value {
    let (error, hint) = split_hint(text);
    let all = Value::from_iter(of_pipeline.iter().map(diagnostics::as_json));
    json!({ "error": error, "hint": hint, "diagnostics": all, "exit_code": code })
}

fn is_storage_failure(cause: &(dyn std::error::Error + 'static)) -> bool {
    if let Some(error) = cause.downcast_ref::<DurableStoreError>() {
        return !matches!(
            error,
            DurableStoreError::Setting { .. } | DurableStoreError::NotShared { .. }
        );
    }
    cause.downcast_ref::<std::io::Error>().is_some_and(|error| {
        !matches!(
            error.kind(),
            ErrorKind::NotFound
                | ErrorKind::AlreadyExists
                | ErrorKind::NotADirectory
                | ErrorKind::IsADirectory
                | ErrorKind::PermissionDenied
                | ErrorKind::ReadOnlyFilesystem
        )
    })
}

/// Prints the error to stderr, with secrets redacted.
pub fn print_error(failure: &Failure) {
    let text =
        suggested_commands::rewrite_commands(&redact_secrets(&format!("error: {failure}\n")));
    eprint!("{}", wrap_lines(&text, columns(std::io::stderr())));
}

/// Prints the error, if any, and returns the exit code.
///
/// | Code | Meaning |
/// | --- | --- |
/// | 0 | Success |
/// | 1 | The run failed |
/// | 2 | Usage error or invalid workflow |
/// | 3 | Farm failure |
/// | 130 | Interrupted |
pub fn code(outcome: &Result<Outcome, Failure>) -> u8 {
    match outcome {
        Ok(Outcome::Success) => 0,
        Ok(Outcome::RunFailed) => 1,
        Ok(Outcome::FarmFailed) => 3,
        Ok(Outcome::Interrupted) => INTERRUPTED,
        Err(Failure::Printed(_) | Failure::Pipeline(_)) => 2,
        Err(failure) => {
            print_error(failure);
            if matches!(failure, Failure::Usage(_)) { 2 } else { 3 }
        }
    }
}

/// The shell convention of 128 + SIGINT.
pub const INTERRUPTED: u8 = 130;
