//! Built-in actions that run as a child process of the job: `actions/cache` and the deployment
//! helpers.
//!
//! The agent's own binary is started with a hidden subcommand in place of the action's script. The
//! process has the same user, mounts, environment variables and command files that the script would
//! have.

mod cache;
pub(crate) mod deploy;

use std::env;
use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::process::ExitCode;

use steading_workflow::action::NativeAction;

/// Path of the running binary. It stays valid if the file is renamed or replaced.
pub(crate) const SELF_EXE: &str = "/proc/self/exe";

/// Environment variable that selects the `tar` binary for creating archives, in case the `tar` on
/// `PATH` is unsuitable.
pub(crate) const TAR: &str = "STEADING_TAR";

/// Names of the subcommands that replace the scripts of `actions/cache`.
const RESTORE: &str = "action-cache-restore";
const SAVE: &str = "action-cache-save";
const RESTORE_ONLY: &str = "action-cache-restore-only";
const SAVE_ONLY: &str = "action-cache-save-only";

/// Returns the `action.yml` of a built-in action, which mirrors the original action's file.
/// Returns `None` for actions that run inside the agent process.
pub(crate) const fn metadata(action: NativeAction) -> Option<&'static str> {
    match action {
        NativeAction::Cache => Some(include_str!("cache.yml")),
        NativeAction::RestoreCache => Some(include_str!("restore.yml")),
        NativeAction::SaveCache => Some(include_str!("save.yml")),
        NativeAction::Checkout
        | NativeAction::UploadArtifact
        | NativeAction::MergeArtifacts
        | NativeAction::UploadSarif
        | NativeAction::Split
        | NativeAction::Release
        | NativeAction::DownloadRelease
        | NativeAction::Rollout
        | NativeAction::DownloadArtifact => None,
    }
}

/// Runs the subcommand `name`. Returns `None` if `name` is not the subcommand of a built-in action.
pub(crate) fn main(name: &OsStr) -> Option<ExitCode> {
    let done = match name.to_str()? {
        RESTORE => cache::restore(true),
        RESTORE_ONLY => cache::restore(false),
        SAVE => cache::save(true),
        SAVE_ONLY => cache::save(false),
        other => deploy::main(other)?,
    };
    Some(match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            print_annotation("error", &why);
            ExitCode::FAILURE
        }
    })
}

/// Returns the trimmed value of an action input, or an empty string if the input is not set.
fn input(name: &str) -> String {
    let value = env::var(format!("INPUT_{}", name.to_uppercase())).unwrap_or_default();
    value.trim().to_owned()
}

/// Returns the value of an action input, or `None` if the value is empty.
fn optional(name: &str) -> Option<String> {
    Some(input(name)).filter(|value| !value.is_empty())
}

fn required(name: &str) -> Result<String, String> {
    optional(name).ok_or_else(|| format!("Input required and not supplied: {name}"))
}

fn bool_input(name: &str) -> bool {
    input(name).eq_ignore_ascii_case("true")
}

/// Splits a multiline input into trimmed, non-empty lines.
fn lines(text: &str) -> Vec<String> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    // Whitespace after a leading `!` is ignored.
    let tight = |line: &str| match line.strip_prefix('!') {
        Some(rest) => format!("!{}", rest.trim_start()),
        None => line.to_owned(),
    };
    lines.map(tight).collect()
}

/// Appends a name-value pair to the command file named by the environment variable `file`, such as
/// `GITHUB_OUTPUT`.
fn write_file_command(file: &str, name: &str, value: &str) -> Result<(), String> {
    let mut end = "end".to_owned();
    while value.lines().any(|line| line == end) {
        end.push('_');
    }
    let path = env::var_os(file).ok_or_else(|| format!("{file} is not set"))?;
    let open = OpenOptions::new().append(true).create(true).open(path);
    let written = open.and_then(|mut file| write!(file, "{name}<<{end}\n{value}\n{end}\n"));
    written.map_err(|error| format!("cannot write {file}: {error}"))
}

/// Prints a workflow command that creates an annotation.
fn print_annotation(level: &str, text: &str) {
    let text = text.replace('%', "%25").replace('\r', "%0D").replace('\n', "%0A");
    line(&format!("::{level}::{text}"));
}

fn line(text: &str) {
    // A write error means that the reader has gone away, so the line is not needed.
    let _ = writeln!(io::stdout(), "{text}");
}
