//! Improves clap's error messages for common usage mistakes.

use std::ffi::OsStr;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args as _, CommandFactory as _};

use super::Cli;
use crate::args::Host;

/// Options of `act`, each with a hint about the equivalent in `stead`.
const ACT_OPTION_HINTS: [(&[&str], &str); 7] = [
    (&["-W", "--workflows"], "pass the file or directory as an argument, as in `stead run ci.yml`"),
    (&["-e", "--eventpath"], "use `--event NAME --event-payload FILE`"),
    (&["-s"], "use `--secret NAME`"),
    (&["-P", "--platform"], "use `stead run --labels ubuntu-latest=docker://IMAGE`"),
    (&["-n", "--dryrun", "--dry-run"], "use `stead lint` to check workflows without running them"),
    (
        &["--secret-file"],
        "export the secrets (`set -a; . ./FILE`), then pass `--secret NAME` for each one",
    ),
    (
        &["--env-file", "--var-file", "--input-file"],
        "pass each value with `--env`, `--var` or `--input`",
    ),
];

/// Rewrites a parse error for the subcommand `subcommand`.
///
/// - Adds hints for options of `act`, and lists the valid subcommands after an unknown one.
/// - Hides values that may be secrets.
/// - Explains that an option of `stead run` does not apply to `stead submit`, where clap would only
///   suggest a similar spelling.
pub fn add_usage_hints(mut error: clap::Error, subcommand: &OsStr) -> clap::Error {
    // Remove clap's tip about passing `--` before a value. File names and run IDs do not start with
    // a dash, although search terms can.
    let tips = error.get(ContextKind::Suggested).map(ToString::to_string).unwrap_or_default();
    if tips.contains("as a value, use '--") && subcommand != "search" {
        error.remove(ContextKind::Suggested);
    }
    if let Some(tip) = tip(&error, &subcommand.to_string_lossy()) {
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    let argument = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    // Hide the whole value, because a password cannot be located reliably in a malformed URL.
    let value = error.get(ContextKind::InvalidValue).map(ToString::to_string).unwrap_or_default();
    if argument.starts_with("--actions ") && value.contains([':', '@']) {
        error.insert(ContextKind::InvalidValue, ContextValue::String("***".to_owned()));
    }
    if subcommand == "secret"
        && error.kind() == ErrorKind::UnknownArgument
        && !argument.starts_with('-')
    {
        let why =
            "unexpected argument; `stead secret set` reads the value from stdin or --from-file\n";
        return clap::Error::raw(error.kind(), why);
    }
    let of_run = Host::augment_args(clap::Command::new("run"));
    let is_of_run = of_run.get_arguments().any(|it| it.get_long() == argument.strip_prefix("--"));
    if subcommand != "submit" || !is_of_run {
        return error;
    }
    let why =
        format!("`{argument}` applies only to `stead run`; a farm runs jobs on its own agents\n");
    clap::Error::raw(error.kind(), why)
}

fn tip(error: &clap::Error, subcommand: &str) -> Option<String> {
    let word = error.get(ContextKind::InvalidSubcommand);
    let argument = word.or(error.get(ContextKind::InvalidArg))?.to_string();
    if let Some((_, tip)) = ACT_OPTION_HINTS.iter().find(|(flags, _)| flags.contains(&&*argument))
        && ["run", "submit"].contains(&subcommand)
    {
        return Some((*tip).to_owned());
    }
    match (subcommand, &*argument) {
        ("run", "--wait") => {
            return Some("omit `--wait`: `stead run` always waits for the run".to_owned());
        }
        ("submit", "--changed") => {
            return Some("omit `--changed`: `stead submit` ignores `paths` filters".to_owned());
        }
        _ => (),
    }
    let mut all = Cli::command();
    all.build();
    let (known, plural) =
        (all.find_subcommand(subcommand)?, format!("{}s", subcommand.trim_end_matches('s')));
    let lists = all.find_subcommand(&plural).is_some_and(|it| !it.has_subcommands());
    if lists && ["list", "ls"].contains(&&*argument) {
        return Some(format!("to list {plural}, run `stead {plural}`"));
    }
    if argument == "--project" && known.get_positionals().any(|it| it.get_id() == "run") {
        return Some("omit `--project`: run IDs are unique across the farm".to_owned());
    }
    let shown = known.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help");
    let words = Vec::from_iter(shown.map(clap::Command::get_name)).join(", ");
    word.map(|_| format!("the subcommands of `stead {subcommand}` are: {words}"))
}
