//! What is said to bad usage, where clap's own words lead nowhere.

use std::ffi::OsStr;

use clap::Args as _;
use clap::error::ContextKind;

use super::Host;

/// Says so where `stead submit` got an option of `stead run`: clap would suggest one that is spelt alike.
pub fn explained(error: clap::Error, verb: &OsStr) -> clap::Error {
    let said = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    let of_run = Host::augment_args(clap::Command::new("run"));
    let is_of_run = of_run.get_arguments().any(|it| it.get_long() == said.strip_prefix("--"));
    if verb != "submit" || !is_of_run {
        return error;
    }
    let why = format!("`{said}` is for `stead run`: a farm runs whole pipelines, on its agents\n");
    clap::Error::raw(error.kind(), why)
}
