//! The layout of `stead --help`.
//!
//! clap prints subcommands as one list, so the grouped list is written into its help template.

use std::fmt::Write as _;

use clap::Command;

/// Every command, under the task that it belongs to.
pub const GROUPS: [(&str, &[&str]); 9] = [
    ("Run workflows on this machine", &["run", "lint", "expr", "doctor"]),
    (
        "Run workflows on a farm",
        &["login", "submit", "dispatch", "cancel", "retry", "delete", "door"],
    ),
    (
        "Inspect runs",
        &["runs", "watch", "logs", "explain", "summary", "artifacts", "tests", "search", "web"],
    ),
    (
        "Set up projects and repositories",
        &["project", "forge", "events", "secret", "variable", "notify", "bridge"],
    ),
    (
        "Release and deploy",
        &["environment", "approve", "release", "promote", "rollback", "verify", "person", "audit"],
    ),
    ("Start a farm", &["dev", "coordinator", "agent"]),
    (
        "Operate a farm",
        &["status", "agents", "cluster", "cache", "cost", "backup", "restore", "recover"],
    ),
    ("Control access", &["token", "grant", "deny", "allow", "issuer", "keys"]),
    ("Shell integration", &["completions", "man"]),
];

/// Makes the help of `cli` list its commands by [`GROUPS`].
pub(super) fn grouped(cli: Command) -> Command {
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{heading}:");
        for command in names.iter().filter_map(|name| cli.find_subcommand(name)) {
            let about = command.get_about().unwrap_or_default();
            let _ = writeln!(template, "  {:<13}{about}", command.get_name());
        }
    }
    cli.help_template(template + "\nOptions:\n{options}{after-help}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::command;

    #[test]
    fn help_lists_every_command_once_and_fits_80_columns() {
        let help = command().term_width(80).render_help().to_string();
        for name in command().get_subcommands().map(Command::get_name) {
            let lines = help.lines().filter(|line| line.starts_with(&format!("  {name:<13}")));
            assert_eq!(lines.count(), 1, "`{name}` in:\n{help}");
        }
        let listed = GROUPS.iter().flat_map(|(_, names)| *names).count();
        assert_eq!(listed, command().get_subcommands().count());
        assert_eq!(help.lines().find(|line| line.chars().count() > 80), None);
    }

    #[test]
    fn every_command_has_an_example_that_parses() {
        let mut cli = command();
        cli.build();
        let mut faults = Vec::new();
        check_examples(&cli, &[], &mut faults);
        assert!(faults.is_empty(), "{faults:#?}");
    }

    /// Checks the examples of `parent`, which is at `path`, and of all commands below it.
    fn check_examples(parent: &Command, path: &[&str], faults: &mut Vec<String>) {
        let help = parent.get_after_help().unwrap_or_default().to_string();
        let too_long = help.lines().filter(|line| line.chars().count() > 80);
        faults.extend(too_long.map(|line| format!("clap would wrap at 80 columns: {line}")));
        let calls = calls(&help);
        if !calls.iter().any(|call| call.iter().skip(1).take(path.len()).eq(path)) {
            faults.push(format!("`stead {}` has no example", path.join(" ")));
        }
        for call in calls {
            let refused = command().try_get_matches_from(&call).err().filter(|it| it.use_stderr());
            faults.extend(refused.map(|error| format!("{}: {error}", call.join(" "))));
        }
        for child in parent.get_subcommands() {
            if !child.is_hide_set() && child.get_name() != "help" {
                check_examples(child, &[path, &[child.get_name()]].concat(), faults);
            }
        }
    }

    /// The arguments of each `stead` command in the examples of `help`.
    fn calls(help: &str) -> Vec<Vec<String>> {
        let examples = help.split_once("Examples:").map_or("", |(_, examples)| examples);
        let examples = examples.split("\n\n").next().unwrap_or_default().replace("\\\n", " ");
        let call = |line: &str| {
            let words = shlex::split(line).unwrap_or_else(|| panic!("bad quoting: {line}"));
            let call = words.into_iter().skip_while(|word| word != "stead");
            Vec::from_iter(call.take_while(|word| !["|", "<", ">", ">>", "&"].contains(&&**word)))
        };
        examples.lines().map(call).filter(|call| !call.is_empty()).collect()
    }
}
