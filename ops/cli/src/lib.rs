//! The `stead` command line: parses the arguments, runs the subcommand and returns the exit code.
//!
//! This crate is a library only so that integration tests can build the same program under another
//! binary name.
#![allow(
    unreachable_pub,
    reason = "nothing of a program is reached from outside; `pub` means its module's API"
)]

/// Replaces the standard library's macro, which panics if stderr is a closed terminal or a broken
/// pipe. A panic would change the subcommand's exit code. This macro also applies `--log-format`.
macro_rules! eprint {
    ($($words:tt)*) => { $crate::ui::json_log::write_stderr(format!($($words)*)) };
}
macro_rules! eprintln {
    () => { eprint!("\n") };
    ($($words:tt)*) => { eprint!("{}\n", format_args!($($words)*)) };
}

mod args;
mod client;
mod commands;
mod env;
mod farm_handle;
mod host;
mod local_farm;
mod logging;
pub mod progress;
mod signals;
mod submission;
mod ui;
mod workflow_files;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _};
use steading_coordinator::Coordinator;
use steading_core::FEATURE_LEVEL;

use crate::args::{AgentArgs, ArtifactsCommand};
use crate::commands::{Cli, TopLevelCommand};
use crate::ui::exit::{Failure, Outcome};

/// Number of Tokio worker threads. CPU-bound work and disk I/O run on separate threads.
const RUNTIME_THREADS: usize = 2;

/// The settings that differ between binaries built from this library. Releases use `CURRENT`.
///
/// A feature level is the version of a cluster's replicated features. Upgrade tests run a second
/// binary, `stead-next-under-test`, that supports one more level. Cargo cannot compile one crate
/// twice for one test, so the level is a run-time parameter instead of a constant.
#[derive(Clone, Copy, Debug)]
pub struct Edition {
    /// The highest feature level that this binary's coordinators support.
    pub feature_level: u32,
    /// Called with the coordinator and its data directory after a coordinator has started.
    pub started: fn(&Coordinator, &Path),
}

impl Edition {
    /// The edition that is released.
    pub const CURRENT: Self = Self { feature_level: FEATURE_LEVEL, started: |_, _| () };
}

/// Runs `stead` with [`Edition::CURRENT`].
pub fn main() -> ExitCode {
    main_with_edition(Edition::CURRENT)
}

/// Runs a subcommand, or one of the hidden entry points through which an agent re-executes this
/// binary, for example as a job's supervisor.
pub fn main_with_edition(edition: Edition) -> ExitCode {
    // The hidden entry points require a single-threaded process, so check for them first.
    if let Some(code) = steading_agent::hidden_main(std::env::args_os()) {
        return code;
    }
    // clap exits with code 2 on a parse error, which matches this program's code for usage errors.
    steading_proto::tls::install_crypto_provider();
    let mut matches = commands::command().try_get_matches().unwrap_or_else(|error| {
        let error =
            commands::add_usage_hints(error, &std::env::args_os().nth(1).unwrap_or_default());
        let text = ui::exit::redact_secrets(&error.to_string());
        if error.use_stderr() && std::env::args_os().any(|word| word == "--json") {
            let first = text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
            let sentence = Vec::from_iter(first.split_whitespace()).join(" ");
            let _ = ui::output::line(ui::exit::as_json(&sentence, &[], 2));
        }
        if error.use_stderr() && ui::json_log::is_requested(std::env::args_os()) {
            ui::json_log::enable();
            ui::json_log::write_stderr(text);
            std::process::exit(error.exit_code());
        }
        if error.use_stderr() && text != error.to_string() {
            clap::Error::raw(error.kind(), text.trim_start_matches("error: ")).exit()
        }
        error.exit()
    });
    ui::suggested_commands::record_invocation(Cli::command, &matches);
    let json = wants_json(&matches);
    let cli = Cli::from_arg_matches_mut(&mut matches)
        .unwrap_or_else(|error| error.format(&mut Cli::command()).exit());
    logging::start(match &cli.verb {
        TopLevelCommand::Coordinator(args) => Some(args.log_format),
        TopLevelCommand::Agent(AgentArgs { serve: Some(args), .. }) => Some(args.log_format),
        _ => None,
    });
    let outcome = match cli.verb {
        TopLevelCommand::Lint(args) => commands::local::lint::run(&args),
        TopLevelCommand::Expr(args) => commands::local::expr::run(&args),
        TopLevelCommand::Completions(args) => commands::completions_and_man::completions(&args),
        TopLevelCommand::Man(args) => commands::completions_and_man::man(&args),
        verb => run_async_command(verb, edition),
    };
    let code = ui::exit::code(&outcome);
    let error = match &outcome {
        Ok(ended) => {
            (*ended == Outcome::Interrupted).then(|| ui::exit::as_json("interrupted", &[], code))
        }
        Err(failure) => Some(failure.as_json(code)),
    };
    if let Some(error) = error
        && json
        && !ui::output::has_written_stdout()
    {
        // Ignore write errors, because the error has already been printed to stderr.
        let _ = ui::output::line(error);
    }
    ExitCode::from(code)
}

/// Whether `--json` was passed to the command or to any of its subcommands.
fn wants_json(words: &ArgMatches) -> bool {
    matches!(words.try_get_one("json"), Ok(Some(true)))
        || words.subcommand().is_some_and(|(_, words)| wants_json(words))
}

/// How long the process waits for a coordinator's remaining tasks before it exits.
const COORDINATOR_EXIT_GRACE: Duration = Duration::from_secs(1);

fn run_async_command(verb: TopLevelCommand, edition: Edition) -> Result<Outcome, Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(RUNTIME_THREADS)
        .enable_all()
        .build()?;
    let serves = matches!(verb, TopLevelCommand::Coordinator(_));
    let ended = runtime.block_on(async {
        // Box the futures, because they are too large for the stack. An arm returns early if its
        // subcommand has an `Outcome` other than success.
        match verb {
            TopLevelCommand::Watch(args::Watch { web: true, run, coordinated, .. }) => {
                Box::pin(commands::inspect::web::show_run(&coordinated, run.as_deref(), None))
                    .await?
            }
            TopLevelCommand::Logs(args::Logs { web: true, run, job, coordinated, .. })
            | TopLevelCommand::Summary(args::Summary {
                web: true, run, job, coordinated, ..
            })
            | TopLevelCommand::Explain(args::Explain {
                web: true, run, job, coordinated, ..
            }) => {
                Box::pin(commands::inspect::web::show_run(&coordinated, run.as_deref(), job))
                    .await?
            }
            TopLevelCommand::Runs(args::Runs { web: true, project, coordinated, .. }) => {
                let path = project
                    .filter(|it| !it.is_empty())
                    .map_or("/".to_owned(), |it| format!("/projects/{it}"));
                Box::pin(commands::inspect::web::show(&coordinated, &path)).await?
            }
            TopLevelCommand::Run(args) => return Box::pin(commands::local::run::run(args)).await,
            TopLevelCommand::Coordinator(args) => {
                return Box::pin(commands::start::coordinator::run(args, edition)).await;
            }
            TopLevelCommand::Agent(args) => match (args.verb, args.serve) {
                (Some(verb), _) => Box::pin(commands::agents::run(verb)).await?,
                (None, Some(serve)) => return Box::pin(commands::start::agent::run(serve)).await,
                (None, None) => return Err(Failure::usage("`stead agent` requires --data-dir")),
            },
            TopLevelCommand::Cache(args) => Box::pin(commands::operate::cache::run(args)).await?,
            TopLevelCommand::Door(args) => {
                return Box::pin(commands::remote::door::run(args)).await;
            }
            TopLevelCommand::Agents(args) => Box::pin(commands::agents::list(args)).await?,
            TopLevelCommand::Submit(args) => {
                return Box::pin(commands::remote::submit::run(args)).await;
            }
            TopLevelCommand::Watch(args) => {
                return Box::pin(commands::inspect::watch::run(args)).await;
            }
            TopLevelCommand::Logs(args) => {
                return Box::pin(commands::inspect::logs::run(args)).await;
            }
            TopLevelCommand::Summary(args) => {
                Box::pin(commands::inspect::summary::run(args)).await?
            }
            TopLevelCommand::Runs(args) => Box::pin(commands::inspect::runs::run(args)).await?,
            TopLevelCommand::Cancel(args) => Box::pin(commands::remote::cancel::run(args)).await?,
            TopLevelCommand::Delete(args) => Box::pin(commands::remote::delete::run(args)).await?,
            TopLevelCommand::Explain(args) => {
                Box::pin(commands::inspect::explain::run(args)).await?
            }
            TopLevelCommand::Retry(args) => {
                return Box::pin(commands::remote::retry::run(args)).await;
            }
            TopLevelCommand::Dev(args) => return Box::pin(commands::start::dev::run(args)).await,
            TopLevelCommand::Doctor(args) => Box::pin(commands::local::doctor::run(args)).await?,
            TopLevelCommand::Status(args) => {
                return Box::pin(commands::operate::status::run(args)).await;
            }
            TopLevelCommand::Cost(args) => Box::pin(commands::operate::cost::run(args)).await?,
            TopLevelCommand::Cluster(args) => {
                Box::pin(commands::operate::cluster::run(args)).await?
            }
            TopLevelCommand::Artifacts(args) => match args.verb {
                ArtifactsCommand::List(args) => {
                    Box::pin(commands::inspect::artifacts::list(args)).await?
                }
                ArtifactsCommand::Get(args) => {
                    return Box::pin(commands::inspect::artifacts::get(args)).await;
                }
            },
            TopLevelCommand::Backup(args) => {
                Box::pin(commands::operate::backup::create_backup(args)).await?
            }
            TopLevelCommand::Restore(args) => {
                return Box::pin(commands::operate::backup::restore(args)).await;
            }
            TopLevelCommand::Recover(args) => {
                Box::pin(commands::operate::backup::recover(args)).await?
            }
            TopLevelCommand::Project(args) => {
                return Box::pin(commands::setup::projects::project(args)).await;
            }
            TopLevelCommand::Grant(args) => {
                Box::pin(commands::setup::projects::grant(args)).await?
            }
            TopLevelCommand::Secret(args) => {
                return Box::pin(commands::setup::projects::secret(args)).await;
            }
            TopLevelCommand::Variable(args) => {
                Box::pin(commands::setup::projects::variable(args)).await?
            }
            TopLevelCommand::Forge(args) => Box::pin(commands::setup::forge::run(args)).await?,
            TopLevelCommand::Events(args) => Box::pin(commands::setup::events::list(args)).await?,
            TopLevelCommand::Approve(args) => {
                return Box::pin(commands::deploy::approve::run(args)).await;
            }
            TopLevelCommand::Dispatch(args) => {
                return Box::pin(commands::setup::events::dispatch(args)).await;
            }
            TopLevelCommand::Environment(args) => {
                Box::pin(commands::deploy::environment(args)).await?
            }
            TopLevelCommand::Person(args) => Box::pin(commands::deploy::person(args)).await?,
            TopLevelCommand::Promote(args) => {
                return Box::pin(commands::deploy::promote(args)).await;
            }
            TopLevelCommand::Rollback(args) => {
                return Box::pin(commands::deploy::rollback(args)).await;
            }
            TopLevelCommand::Release(args) => Box::pin(commands::deploy::release(args)).await?,
            TopLevelCommand::Verify(args) => return Box::pin(commands::deploy::verify(args)).await,
            TopLevelCommand::Audit(args) => Box::pin(commands::deploy::audit(args)).await?,
            TopLevelCommand::Web(args) => Box::pin(commands::inspect::web::run(args)).await?,
            TopLevelCommand::Notify(args) => {
                Box::pin(commands::setup::events::notify(args)).await?
            }
            TopLevelCommand::Search(args) => {
                return Box::pin(commands::inspect::search_and_tests::search(args)).await;
            }
            TopLevelCommand::Tests(args) => {
                Box::pin(commands::inspect::search_and_tests::tests(args)).await?
            }
            TopLevelCommand::Bridge(args) => Box::pin(commands::setup::bridge::run(args)).await?,
            TopLevelCommand::Token(args) => Box::pin(commands::access::token::run(args)).await?,
            TopLevelCommand::Deny(args) => Box::pin(commands::access::token::deny(args)).await?,
            TopLevelCommand::Allow(args) => Box::pin(commands::access::token::allow(args)).await?,
            TopLevelCommand::Keys(args) => {
                Box::pin(commands::access::oidc::keys::run(args)).await?
            }
            TopLevelCommand::Issuer(args) => {
                Box::pin(commands::access::oidc::issuer::run(args)).await?
            }
            TopLevelCommand::Login(args) => Box::pin(commands::remote::login::run(args)).await?,
            TopLevelCommand::Lint(args) => return commands::local::lint::run(&args),
            TopLevelCommand::Expr(args) => return commands::local::expr::run(&args),
            TopLevelCommand::Completions(args) => {
                return commands::completions_and_man::completions(&args);
            }
            TopLevelCommand::Man(args) => return commands::completions_and_man::man(&args),
        }
        Ok(Outcome::Success)
    });
    // All remaining tasks have been cancelled, and a blocking call must not delay the exit. A
    // coordinator gets a short grace period so that its clients see the shutdown, even if its last
    // disk write hangs.
    runtime.shutdown_timeout(if serves { COORDINATOR_EXIT_GRACE } else { Duration::ZERO });
    ended
}
