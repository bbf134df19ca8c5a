//! Adds the current command's farm and project options to the `stead` commands that messages
//! suggest.
//!
//! Many suggestions are written by a coordinator, which cannot know the options that the user
//! passed.

use std::ffi::OsStr;
use std::sync::OnceLock;

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

use crate::text::quoted;

/// Options that select a farm, and options that select a project. A command uses one option from
/// each group.
const PLACES: [&[&str]; 2] = [&["context", "coordinator", "data-dir"], &["project"]];

/// A line that names one of these roles suggests a command for another person to run.
const OTHERS: [&str; 2] = ["an admin", "a project manager"];

static GIVEN: OnceLock<Given> = OnceLock::new();

struct Given {
    /// Builds the clap definition of all subcommands. It is called lazily, because few invocations
    /// suggest a command.
    verbs: fn() -> Command,
    /// The subcommand path of this invocation, such as `release list `.
    verb: String,
    options: Vec<(&'static str, String)>,
}

/// Records this invocation's farm and project options. Values from environment variables are
/// skipped, because a suggested command inherits the environment.
pub fn note(verbs: fn() -> Command, words: &ArgMatches) {
    let _ = GIVEN.set(Given::of(verbs, words));
}

/// Appends the recorded options to `command`, which starts with `stead`.
pub fn command(command: &str) -> String {
    GIVEN.get().map_or_else(|| command.to_owned(), |given| given.command(command, command))
}

/// Applies [`command`] to every `stead` command in backticks in `text`.
pub fn within(text: &str) -> String {
    GIVEN.get().map_or_else(|| text.to_owned(), |given| given.within(text))
}

impl Given {
    fn of(verbs: fn() -> Command, mut words: &ArgMatches) -> Self {
        let mut verb = String::new();
        while let Some((name, below)) = words.subcommand() {
            (verb, words) = (verb + name + " ", below);
        }
        let said = |name: &'static str| {
            let id = name.replace('-', "_");
            let values = words.try_get_raw(&id).ok()??;
            let value = Vec::from_iter(values.map(OsStr::to_string_lossy)).join(",");
            (words.value_source(&id) == Some(ValueSource::CommandLine)).then_some((name, value))
        };
        Self { verbs, verb, options: PLACES.concat().into_iter().filter_map(said).collect() }
    }

    fn within(&self, text: &str) -> String {
        let lines = text.split_inclusive('\n').map(|line| {
            let last = line.matches('`').count();
            let prose = String::from_iter(line.split('`').filter(|it| !it.starts_with("stead ")));
            let parts = line.split('`').enumerate().map(|(at, part)| match at % 2 {
                1 if at < last => self.command(part, &format!("{part} {prose}")),
                _ => part.to_owned(),
            });
            Vec::from_iter(parts).join("`")
        });
        lines.collect()
    }

    /// Appends the recorded options that `command` accepts. Skips a group of options if the
    /// surrounding text `around` already mentions one of them.
    fn command(&self, command: &str, around: &str) -> String {
        let mut whole = command.to_owned();
        let words = command
            .strip_prefix("stead ")
            .filter(|it| !it.ends_with("--help") && !it.starts_with("login"));
        let words = words.filter(|_| !OTHERS.iter().any(|who| around.contains(who)));
        let Some(words) = words.filter(|_| !self.options.is_empty()) else { return whole };
        let mut all = (self.verbs)();
        // Build only the two relevant subcommands, because building all of them takes as long as
        // running a typical command.
        for first in [words, &self.verb].iter().filter_map(|it| it.split(' ').next()) {
            all.find_subcommand_mut(first).into_iter().for_each(Command::build);
        }
        let takes = |name| has_option(&all, words, name);
        // Only subcommands that contact a farm accept `--context`. `stead login` is excluded,
        // because the user has no context yet and its hints are commands for other people.
        let asks = has_option(&all, &self.verb, "context") && self.verb != "login ";
        for group in PLACES.iter().filter(|_| asks && takes("context")) {
            if group.iter().any(|name| around.contains(&format!("--{name}"))) {
                continue;
            }
            let given = self.options.iter().filter(|(name, _)| group.contains(name) && takes(name));
            whole.extend(given.map(|(name, value)| format!(" --{name} {}", quoted(value))));
        }
        whole
    }
}

/// Whether the subcommand at the start of `words` accepts the option `name`.
fn has_option(all: &Command, words: &str, name: &str) -> bool {
    let mut verb = all;
    for word in words.split(' ') {
        let Some(below) = verb.find_subcommand(word) else { break };
        verb = below;
    }
    verb.get_arguments().any(|it| it.get_long() == Some(name))
}

#[cfg(test)]
mod tests {
    use clap::arg;

    use super::*;

    #[test]
    fn an_offered_command_gets_what_it_takes_and_lacks_of_the_places_that_were_named() {
        let words = verbs().get_matches_from([
            "stead",
            "release",
            "--context",
            "a b",
            "--project",
            "web",
            "list",
        ]);
        let given = Given::of(verbs, &words);
        for (text, want) in [
            (
                "see `stead release list`.",
                "see `stead release list --context 'a b' --project web`.",
            ),
            ("`x`\n`stead cancel 7` ends it", "`x`\n`stead cancel 7 --context 'a b'` ends it"),
            (
                "`stead agent --coordinator A`, `stead cancel`",
                "`stead agent --coordinator A`, `stead cancel --context 'a b'`",
            ),
            ("`stead release --project p`", "`stead release --project p --context 'a b'`"),
        ] {
            assert_eq!(given.within(text), want);
        }
        for stays in [
            "the state of `stead run`",
            "`stead release --help`",
            "`stead cancel` there, with `--coordinator unix:DIR`",
            "let an admin say `stead cancel`",
            "`stead login` again",
            "half of a `stead cancel",
        ] {
            assert_eq!(given.within(stays), stays);
        }
        let of_run =
            Given::of(verbs, &verbs().get_matches_from(["stead", "run", "--project", "p"]));
        assert_eq!(of_run.within("`stead release list`"), "`stead release list`");
    }

    fn verbs() -> Command {
        let (farm, project) =
            (arg!(--context <FILE>).global(true), arg!(--project <NAME>).global(true));
        Command::new("stead")
            .subcommand(Command::new("run").arg(&project))
            .subcommand(Command::new("login").arg(&farm))
            .subcommand(Command::new("cancel").arg(&farm))
            .subcommand(
                Command::new("release").args([farm, project]).subcommand(Command::new("list")),
            )
    }
}
