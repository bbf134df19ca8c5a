//! Actions of GitHub's that this program is itself, started as their scripts would be: by the
//! user of the job, where its steps see the machine, with the same variables and files.

mod cache;
pub(crate) mod deploy;
mod pack;
mod paths;
mod places;
mod service;
mod unpack;
mod venv;

use std::env;
use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::process::ExitCode;

use steading_pipeline::action::NativeAction;

/// This program, whatever it is called by now.
pub(crate) const PROGRAM: &str = "/proc/self/exe";

/// Names the `tar` that makes archives, where the one on PATH may not do.
pub(crate) const TAR: &str = "STEADING_TAR";

/// What their scripts are called, as sub-commands of this program.
const RESTORE: &str = "action-cache-restore";
const SAVE: &str = "action-cache-save";
const RESTORE_ONLY: &str = "action-cache-restore-only";
const SAVE_ONLY: &str = "action-cache-save-only";

/// Says of each what its original's `action.yml` says. None: the agent runs it within itself.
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

/// Runs the script of this name; none where there is none.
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
            say("error", &why);
            ExitCode::FAILURE
        }
    })
}

/// An input, without the spaces around it; empty where it has no value.
fn input(name: &str) -> String {
    let value = env::var(format!("INPUT_{}", name.to_uppercase())).unwrap_or_default();
    value.trim().to_owned()
}

/// The input, unless it is empty.
fn optional(name: &str) -> Option<String> {
    Some(input(name)).filter(|value| !value.is_empty())
}

fn required(name: &str) -> Result<String, String> {
    optional(name).ok_or_else(|| format!("Input required and not supplied: {name}"))
}

fn is_on(name: &str) -> bool {
    input(name).eq_ignore_ascii_case("true")
}

/// The lines of a text that say something.
fn lines(text: &str) -> Vec<String> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    // A space behind the exclamation mark means nothing.
    let tight = |line: &str| match line.strip_prefix('!') {
        Some(rest) => format!("!{}", rest.trim_start()),
        None => line.to_owned(),
    };
    lines.map(tight).collect()
}

/// Adds a value to one of the files by which a step tells its job something.
fn tell(file: &str, name: &str, value: &str) -> Result<(), String> {
    let mut end = "end".to_owned();
    while value.lines().any(|line| line == end) {
        end.push('_');
    }
    let path = env::var_os(file).ok_or_else(|| format!("{file} is not set"))?;
    let open = OpenOptions::new().append(true).create(true).open(path);
    let written = open.and_then(|mut file| write!(file, "{name}<<{end}\n{value}\n{end}\n"));
    written.map_err(|error| format!("cannot write {file}: {error}"))
}

/// An annotation.
fn say(level: &str, text: &str) {
    let text = text.replace('%', "%25").replace('\r', "%0D").replace('\n', "%0A");
    line(&format!("::{level}::{text}"));
}

fn line(text: &str) {
    // Whoever listened is gone: then nobody misses it.
    let _ = writeln!(io::stdout(), "{text}");
}
