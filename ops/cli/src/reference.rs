//! All verbs and options, for shells, for `man` and for the documentation.

use anyhow::Context as _;
use clap::CommandFactory as _;

use crate::args::{Completions, Man};
use crate::exit::{Ended, Failure};
use crate::out;
use crate::verbs::Cli;

/// Prints what completes words in a shell.
///
/// # Errors
///
/// [`Failure`] where nobody reads it.
pub fn completions(args: &Completions) -> Result<Ended, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "stead", &mut script);
    out::print(String::from_utf8_lossy(&script).into_owned())?;
    Ok(Ended::Success)
}

/// Writes a page for each verb.
///
/// # Errors
///
/// [`Failure`] where the folder cannot be written.
pub fn man(args: &Man) -> Result<Ended, Failure> {
    let dir = args.dir.join("man1");
    std::fs::create_dir_all(&dir)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), &dir))
        .with_context(|| format!("write pages into `{}`", dir.display()))?;
    Ok(Ended::Success)
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use clap::{Arg, Command};
    use clap_complete::Shell;
    use steading_coordinator::Config;

    use super::*;

    /// The page of all options. A test compares it with the one that is kept.
    fn markdown() -> String {
        let mut page =
            "# Every verb and option\n\nMade from the program by a test, which says how when it \
                        is not so any more.\n"
                .to_owned();
        write_settings(&mut page);
        let mut cli = Cli::command();
        cli.build();
        cli.get_subcommands().filter(|verb| verb.get_name() != "help").for_each(|verb| {
            write_verb(&mut page, "stead", verb);
        });
        page
    }

    /// From the comments of the fields. serde says which there are.
    fn write_settings(page: &mut String) {
        let source = include_str!("../../../coordinator/src/config.rs");
        let defaults = serde_json::json!(Config::default());
        page.push_str("\n## A coordinator's file\n\nJSON, named by `--config` and read at the start. `backup_store` is written as `object_store` is.\n\n| setting | meaning |\n| --- | --- |\n");
        for (above, kind) in [
            ("", "Config"),
            ("ca.", "GivenCa"),
            ("object_store.", "ObjectStore"),
            ("pools.", "PoolsSetting"),
        ] {
            let wrong = above
                .split_terminator('.')
                .fold(serde_json::json!({"?": 0}), |it, key| serde_json::json!({key: it}));
            let refusal = serde_json::from_value::<Config>(wrong).unwrap_err().to_string();
            let (_, fields) = source.split_once(&format!("pub struct {kind} {{")).unwrap();
            for name in refusal.split('`').skip(3).step_by(2) {
                let (before, _) = fields.split_once(&format!("pub {name}:")).unwrap();
                let own = before.rsplit("\n    pub ").next().unwrap().lines();
                let meaning = String::from_iter(own.filter_map(|it| it.strip_prefix("    ///")));
                assert!(!meaning.is_empty(), "`{name}` wants a comment");
                let default = defaults[name]
                    .as_u64()
                    .map(|it| format!(" [default: {it}]"))
                    .unwrap_or_default();
                let _ = writeln!(page, "| `{above}{name}` |{meaning}{default} |");
            }
        }
    }

    fn write_verb(page: &mut String, above: &str, verb: &Command) {
        let name = format!("{above} {}", verb.get_name());
        let about = verb.get_about().map(ToString::to_string).unwrap_or_default();
        let _ = write!(page, "\n## {name}\n\n{about}.\n");
        let is_told = |one: &&Arg| {
            !one.is_hide_set() && !["help", "version"].contains(&one.get_id().as_str())
        };
        let mut options = verb.get_arguments().filter(is_told).peekable();
        if options.peek().is_some() {
            page.push_str("\n| option | meaning |\n| --- | --- |\n");
        }
        for option in options {
            let help = option.get_help().map(ToString::to_string).unwrap_or_default();
            let default: Vec<_> =
                option.get_default_values().iter().map(|it| it.to_string_lossy()).collect();
            let takes = option.get_action().takes_values();
            let default = match default.is_empty() || !takes {
                true => String::new(),
                false => format!(" [default: {}]", default.join(", ")),
            };
            let env =
                option.get_env().map(|it| format!(" [env: {}]", it.display())).unwrap_or_default();
            let said = format!("| `{option}` | {help}{env}{default} |\n");
            // Within a cell a bar would end it.
            let inner = said[2..said.len() - 3].replace(" | ", "\u{0}").replace('|', "\\|");
            let _ = writeln!(page, "| {} |", inner.replace('\u{0}', " | "));
        }
        let inner = verb.get_subcommands().filter(|verb| verb.get_name() != "help");
        inner.for_each(|verb| write_verb(page, &name, verb));
    }

    #[test]
    fn the_page_of_options_is_as_the_program() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/options.md");
        let page = markdown();
        if std::env::var_os("STEADING_WRITE").is_some() {
            std::fs::write(path, &page).unwrap();
        }
        let kept = std::fs::read_to_string(path).unwrap_or_default();
        let differs = page.lines().zip(kept.lines()).find(|(new, old)| new != old);
        assert!(
            page == kept,
            "ops/docs/options.md is old, at {differs:?}: STEADING_WRITE=1 cargo test -p stead page_of_options"
        );
    }

    #[test]
    fn shells_and_man_know_every_verb() {
        let mut script = Vec::new();
        clap_complete::generate(Shell::Bash, &mut Cli::command(), "stead", &mut script);
        let script = String::from_utf8(script).unwrap();
        let dir = tempfile::tempdir().unwrap();
        man(&Man { dir: dir.path().to_owned() }).unwrap();
        for verb in Cli::command().get_subcommands().map(Command::get_name) {
            assert!(script.contains(&format!("stead,{verb})")), "{verb}");
            assert!(dir.path().join(format!("man1/stead-{verb}.1")).exists(), "{verb}");
        }
    }
}
