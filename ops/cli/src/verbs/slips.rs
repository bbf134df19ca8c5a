//! What is said to bad usage, where clap's own words lead nowhere.

use std::ffi::OsStr;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args as _, CommandFactory as _};

use super::Cli;
use crate::args::Host;

/// What people know from `act`, and how it is said here.
const OF_ACT: [(&[&str], &str); 7] = [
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

/// Says so where `stead submit` got an option of `stead run`: clap would suggest one that is spelt alike.
/// And which words there are, to who guessed one.
pub fn explained(mut error: clap::Error, verb: &OsStr) -> clap::Error {
    // No file or run begins with a dash.
    let tips = error.get(ContextKind::Suggested).map(ToString::to_string).unwrap_or_default();
    if tips.contains("as a value, use '--") && verb != "search" {
        error.remove(ContextKind::Suggested);
    }
    if let Some(tip) = tip(&error, &verb.to_string_lossy()) {
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    let said = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    // No rule finds the password in every place that is malformed.
    let value = error.get(ContextKind::InvalidValue).map(ToString::to_string).unwrap_or_default();
    if said.starts_with("--actions ") && value.contains([':', '@']) {
        error.insert(ContextKind::InvalidValue, ContextValue::String("***".to_owned()));
    }
    if verb == "secret" && error.kind() == ErrorKind::UnknownArgument && !said.starts_with('-') {
        let why =
            "unexpected argument; `stead secret set` reads the value from stdin or --from-file\n";
        return clap::Error::raw(error.kind(), why);
    }
    let of_run = Host::augment_args(clap::Command::new("run"));
    let is_of_run = of_run.get_arguments().any(|it| it.get_long() == said.strip_prefix("--"));
    if verb != "submit" || !is_of_run {
        return error;
    }
    let why = format!("`{said}` applies only to `stead run`; a farm runs jobs on its own agents\n");
    clap::Error::raw(error.kind(), why)
}

fn tip(error: &clap::Error, verb: &str) -> Option<String> {
    let word = error.get(ContextKind::InvalidSubcommand);
    let said = word.or(error.get(ContextKind::InvalidArg))?.to_string();
    if let Some((_, tip)) = OF_ACT.iter().find(|(flags, _)| flags.contains(&&*said))
        && ["run", "submit"].contains(&verb)
    {
        return Some((*tip).to_owned());
    }
    match (verb, &*said) {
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
    let (known, plural) = (all.find_subcommand(verb)?, format!("{}s", verb.trim_end_matches('s')));
    let lists = all.find_subcommand(&plural).is_some_and(|it| !it.has_subcommands());
    if lists && ["list", "ls"].contains(&&*said) {
        return Some(format!("to list {plural}, run `stead {plural}`"));
    }
    if said == "--project" && known.get_positionals().any(|it| it.get_id() == "run") {
        return Some("omit `--project`: run IDs are unique across the farm".to_owned());
    }
    let shown = known.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help");
    let words = Vec::from_iter(shown.map(clap::Command::get_name)).join(", ");
    word.map(|_| format!("the subcommands of `stead {verb}` are: {words}"))
}
