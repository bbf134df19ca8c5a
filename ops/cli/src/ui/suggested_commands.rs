//! Adds the current command's farm and project options to the `stead` commands that messages
//! suggest.
//!
//! Many suggestions are written by a coordinator, which cannot know the options that the user
//! passed.

use std::ffi::OsStr;
use std::sync::OnceLock;

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

use crate::ui::text::quoted;

/// Options that select a farm, and options that select a project. A command uses one option from
/// each group.
const SELECTOR_OPTIONS: [&[&str]; 2] = [&["context", "coordinator", "data-dir"], &["project"]];

/// A line that names one of these roles suggests a command for another person to run.
const OTHER_ROLES: [&str; 2] = ["an admin", "a project manager"];

static INVOCATION: OnceLock<Invocation> = OnceLock::new();

struct Invocation {
    /// Builds the clap definition of all subcommands. It is called lazily, because few invocations
    /// suggest a command.
    cli_definition: fn() -> Command,
    /// The subcommand path of this invocation, such as `release list `.
    subcommand: String,
    options: Vec<(&'static str, String)>,
}

/// Records this invocation's farm and project options. Values from environment variables are
/// skipped, because a suggested command inherits the environment.
pub fn record_invocation(cli_definition: fn() -> Command, words: &ArgMatches) {
    let _ = INVOCATION.set(Invocation::new(cli_definition, words));
}

/// Appends the recorded options to `command`, which starts with `stead`.
pub fn command(command: &str) -> String {
    INVOCATION.get().map_or_else(|| command.to_owned(), |given| given.command(command, command))
}

/// Applies [`command`] to every `stead` command in backticks in `text`.
pub fn rewrite_commands(text: &str) -> String {
    INVOCATION.get().map_or_else(|| text.to_owned(), |given| given.rewrite_commands(text))
}

impl Invocation {
    fn new(cli_definition: fn() -> Command, mut words: &ArgMatches) -> Self {
        let mut subcommand = String::new();
        while let Some((name, below)) = words.subcommand() {
            (subcommand, words) = (subcommand + name + " ", below);
        }
        let passed_option = |name: &'static str| {
            let id = name.replace('-', "_");
            let values = words.try_get_raw(&id).ok()??;
            let value = Vec::from_iter(values.map(OsStr::to_string_lossy)).join(",");
            (words.value_source(&id) == Some(ValueSource::CommandLine)).then_some((name, value))
        };
        Self {
            cli_definition,
            subcommand,
            options: SELECTOR_OPTIONS.concat().into_iter().filter_map(passed_option).collect(),
        }
    }

    fn rewrite_commands(&self, text: &str) -> String {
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
        let words = words.filter(|_| !OTHER_ROLES.iter().any(|who| around.contains(who)));
        let Some(words) = words.filter(|_| !self.options.is_empty()) else { return whole };
        let mut all = (self.cli_definition)();
        // Build only the two relevant subcommands, because building all of them takes as long as
        // running a typical command.
        for first in [words, &self.subcommand].iter().filter_map(|it| it.split(' ').next()) {
            all.find_subcommand_mut(first).into_iter().for_each(Command::build);
        }
        let takes = |name| has_option(&all, words, name);
        // Add options only if both the current and the suggested command contact a farm, which
        // shows in their `--context` option. Exclude `stead login`, whose hints are commands for
        // other people.
        let asks = has_option(&all, &self.subcommand, "context") && self.subcommand != "login ";
        for group in SELECTOR_OPTIONS.iter().filter(|_| asks && takes("context")) {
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
    let mut subcommand = all;
    for word in words.split(' ') {
        let Some(below) = subcommand.find_subcommand(word) else { break };
        subcommand = below;
    }
    subcommand.get_arguments().any(|it| it.get_long() == Some(name))
}

#[cfg(test)]
mod tests {
    use clap::arg;

    use super::*;

    #[test]
    fn suggested_command_gets_missing_farm_and_project_options() {
        let words = cli_definition().get_matches_from([
            "stead",
            "release",
            "--context",
            "a b",
            "--project",
            "web",
            "list",
        ]);
        let given = Invocation::new(cli_definition, &words);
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
            assert_eq!(given.rewrite_commands(text), want);
        }
        for stays in [
            "the state of `stead run`",
            "`stead release --help`",
            "`stead cancel` there, with `--coordinator unix:DIR`",
            "let an admin say `stead cancel`",
            "`stead login` again",
            "half of a `stead cancel",
        ] {
            assert_eq!(given.rewrite_commands(stays), stays);
        }
        let of_run = Invocation::new(
            cli_definition,
            &cli_definition().get_matches_from(["stead", "run", "--project", "p"]),
        );
        assert_eq!(of_run.rewrite_commands("`stead release list`"), "`stead release list`");
    }

    fn cli_definition() -> Command {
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
