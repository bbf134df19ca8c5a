//! The `stead` command line: parses the arguments, runs the subcommand and returns the exit code.
//!
//! This crate is a library only so that integration tests can build the same program under another
//! binary name.
#![allow(
    unreachable_pub,
    reason = "nothing of a program is reached from outside; `pub` means its module's API"
)]

/// Replaces the standard library's macro, which panics if stderr is a closed terminal or a broken
/// pipe. A panic would change the subcommand's exit code.
macro_rules! eprint {
    ($($words:tt)*) => {{
        let _ = std::io::Write::write_fmt(&mut std::io::stderr(), format_args!($($words)*));
    }};
}
macro_rules! eprintln {
    () => { eprint!("\n") };
    ($($words:tt)*) => { eprint!("{}\n", format_args!($($words)*)) };
}

mod agent;
mod approve;
mod args;
mod artifacts;
mod backup;
mod bridge;
mod cache;
mod cancel;
mod changed;
mod cluster;
mod connect;
mod context;
mod coordinator;
mod coordinators;
mod cost;
mod curl;
mod delete;
mod dev;
mod diagnostics;
mod doctor;
mod door;
mod events;
mod examples;
mod exit;
mod explain;
mod expr;
mod find;
mod fleet;
mod follow;
mod given;
mod guest;
mod host;
mod insights;
mod leaving;
mod lint;
mod local;
mod login;
mod logs;
mod observed;
mod offered;
mod oidc;
mod out;
mod pairs;
mod part;
mod played;
mod pools;
mod projects;
mod promotion;
mod reach;
mod reference;
mod retry;
mod run;
mod runs;
mod screen;
mod services;
mod signals;
mod spool;
mod states;
mod status;
mod submission;
mod submit;
mod summaries;
mod summary;
mod text;
mod token;
mod upgrade;
mod verbs;
mod visitors;
mod warnings;
mod watch;
mod web;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _};
use steading_coordinator::Coordinator;
use steading_core::FEATURE_LEVEL;

use crate::args::{AgentOf, ArtifactsVerb};
use crate::exit::{Ended, Failure};
use crate::verbs::{Cli, Verb};

/// Number of Tokio worker threads. CPU-bound work and disk I/O run on separate threads.
const RUNTIME_THREADS: usize = 2;

/// The properties of a binary that is built from this library. Releases use `CURRENT`.
///
/// Upgrade tests run a second binary (`stead-next-under-test`) that supports the next feature
/// level. Cargo cannot compile one crate twice for one test, so the feature level is passed to
/// coordinators as a parameter instead of being a constant.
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
    main_of(Edition::CURRENT)
}

/// Runs a subcommand, or one of the hidden entry points for the supervisor and the sandbox.
pub fn main_of(edition: Edition) -> ExitCode {
    // The hidden entry points require a single-threaded process, so check for them first.
    if let Some(code) = steading_agent::hidden_main(std::env::args_os()) {
        return code;
    }
    // clap exits with code 2 on a parse error, which matches this program's code for usage errors.
    steading_proto::tls::install_crypto_provider();
    let mut words = verbs::command().try_get_matches().unwrap_or_else(|error| {
        let error = verbs::explained(error, &std::env::args_os().nth(1).unwrap_or_default());
        let text = exit::without_secrets(&error.to_string());
        if error.use_stderr() && std::env::args_os().any(|word| word == "--json") {
            let first = text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
            let sentence = Vec::from_iter(first.split_whitespace()).join(" ");
            let _ = out::line(exit::as_json(&sentence, &[], 2));
        }
        if error.use_stderr() && text != error.to_string() {
            clap::Error::raw(error.kind(), text.trim_start_matches("error: ")).exit()
        }
        error.exit()
    });
    offered::note(Cli::command, &words);
    let json = wants_json(&words);
    let cli = Cli::from_arg_matches_mut(&mut words)
        .unwrap_or_else(|error| error.format(&mut Cli::command()).exit());
    warnings::start(match &cli.verb {
        Verb::Coordinator(args) => Some(args.log_format),
        Verb::Agent(AgentOf { serve: Some(args), .. }) => Some(args.log_format),
        _ => None,
    });
    let outcome = match cli.verb {
        Verb::Lint(args) => lint::run(&args),
        Verb::Expr(args) => expr::run(&args),
        Verb::Completions(args) => reference::completions(&args),
        Verb::Man(args) => reference::man(&args),
        verb => in_runtime(verb, edition),
    };
    let code = exit::code(&outcome);
    let error = match &outcome {
        Ok(ended) => {
            (*ended == Ended::Interrupted).then(|| exit::as_json("interrupted", &[], code))
        }
        Err(failure) => Some(failure.as_json(code)),
    };
    if let Some(error) = error
        && json
        && !out::has_answered()
    {
        // Ignore write errors, because the error has already been printed to stderr.
        let _ = out::line(error);
    }
    ExitCode::from(code)
}

/// Whether `--json` was passed to the command or to any of its subcommands.
fn wants_json(words: &ArgMatches) -> bool {
    matches!(words.try_get_one("json"), Ok(Some(true)))
        || words.subcommand().is_some_and(|(_, words)| wants_json(words))
}

/// Maximum time that a stopping coordinator's tasks may delay the process exit.
const EXIT_MAX: Duration = Duration::from_secs(1);

fn in_runtime(verb: Verb, edition: Edition) -> Result<Ended, Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(RUNTIME_THREADS)
        .enable_all()
        .build()?;
    let serves = matches!(verb, Verb::Coordinator(_));
    let ended = runtime.block_on(async {
        // Box the futures, because they are too large for the stack. Subcommands with several
        // possible outcomes return early.
        match verb {
            Verb::Watch(args::Watch { web: true, run, coordinated, .. }) => {
                Box::pin(web::show_run(&coordinated, run.as_deref(), None)).await?
            }
            Verb::Logs(args::Logs { web: true, run, job, coordinated, .. })
            | Verb::Summary(args::Summary { web: true, run, job, coordinated, .. })
            | Verb::Explain(args::Explain { web: true, run, job, coordinated, .. }) => {
                Box::pin(web::show_run(&coordinated, run.as_deref(), job)).await?
            }
            Verb::Runs(args::Runs { web: true, project, coordinated, .. }) => {
                let path = project
                    .filter(|it| !it.is_empty())
                    .map_or("/".to_owned(), |it| format!("/projects/{it}"));
                Box::pin(web::show(&coordinated, &path)).await?
            }
            Verb::Run(args) => return Box::pin(run::run(args)).await,
            Verb::Coordinator(args) => return Box::pin(coordinator::run(args, edition)).await,
            Verb::Agent(args) => match (args.verb, args.serve) {
                (Some(verb), _) => Box::pin(fleet::run(verb)).await?,
                (None, Some(serve)) => return Box::pin(agent::run(serve)).await,
                (None, None) => return Err(Failure::usage("`stead agent` requires --data-dir")),
            },
            Verb::Cache(args) => Box::pin(cache::run(args)).await?,
            Verb::Door(args) => return Box::pin(door::run(args)).await,
            Verb::Agents(args) => Box::pin(fleet::list(args)).await?,
            Verb::Submit(args) => return Box::pin(submit::run(args)).await,
            Verb::Watch(args) => return Box::pin(watch::run(args)).await,
            Verb::Logs(args) => return Box::pin(logs::run(args)).await,
            Verb::Summary(args) => Box::pin(summaries::run(args)).await?,
            Verb::Runs(args) => Box::pin(runs::run(args)).await?,
            Verb::Cancel(args) => Box::pin(cancel::run(args)).await?,
            Verb::Delete(args) => Box::pin(delete::run(args)).await?,
            Verb::Explain(args) => Box::pin(explain::run(args)).await?,
            Verb::Retry(args) => return Box::pin(retry::run(args)).await,
            Verb::Dev(args) => return Box::pin(dev::run(args)).await,
            Verb::Doctor(args) => Box::pin(doctor::run(args)).await?,
            Verb::Status(args) => return Box::pin(status::run(args)).await,
            Verb::Cost(args) => Box::pin(cost::run(args)).await?,
            Verb::Cluster(args) => Box::pin(cluster::run(args)).await?,
            Verb::Artifacts(args) => match args.verb {
                ArtifactsVerb::List(args) => Box::pin(artifacts::list(args)).await?,
                ArtifactsVerb::Get(args) => return Box::pin(artifacts::get(args)).await,
            },
            Verb::Backup(args) => Box::pin(backup::take(args)).await?,
            Verb::Restore(args) => return Box::pin(backup::restore(args)).await,
            Verb::Recover(args) => Box::pin(backup::recover(args)).await?,
            Verb::Project(args) => return Box::pin(projects::project(args)).await,
            Verb::Grant(args) => Box::pin(projects::grant(args)).await?,
            Verb::Secret(args) => return Box::pin(projects::secret(args)).await,
            Verb::Variable(args) => Box::pin(projects::variable(args)).await?,
            Verb::Forge(args) => Box::pin(events::forge(args)).await?,
            Verb::Events(args) => Box::pin(events::list(args)).await?,
            Verb::Approve(args) => return Box::pin(approve::run(args)).await,
            Verb::Dispatch(args) => return Box::pin(events::dispatch(args)).await,
            Verb::Environment(args) => Box::pin(promotion::environment(args)).await?,
            Verb::Person(args) => Box::pin(promotion::person(args)).await?,
            Verb::Promote(args) => return Box::pin(promotion::promote(args)).await,
            Verb::Rollback(args) => return Box::pin(promotion::rollback(args)).await,
            Verb::Release(args) => Box::pin(promotion::release(args)).await?,
            Verb::Verify(args) => return Box::pin(promotion::verify(args)).await,
            Verb::Audit(args) => Box::pin(promotion::audit(args)).await?,
            Verb::Web(args) => Box::pin(web::run(args)).await?,
            Verb::Notify(args) => Box::pin(events::notify(args)).await?,
            Verb::Search(args) => return Box::pin(insights::search(args)).await,
            Verb::Tests(args) => Box::pin(insights::tests(args)).await?,
            Verb::Bridge(args) => Box::pin(bridge::run(args)).await?,
            Verb::Token(args) => Box::pin(token::run(args)).await?,
            Verb::Deny(args) => Box::pin(token::deny(args)).await?,
            Verb::Allow(args) => Box::pin(token::allow(args)).await?,
            Verb::Keys(args) => Box::pin(oidc::keys::run(args)).await?,
            Verb::Issuer(args) => Box::pin(oidc::issuer::run(args)).await?,
            Verb::Login(args) => Box::pin(login::run(args)).await?,
            Verb::Lint(args) => return lint::run(&args),
            Verb::Expr(args) => return expr::run(&args),
            Verb::Completions(args) => return reference::completions(&args),
            Verb::Man(args) => return reference::man(&args),
        }
        Ok(Ended::Success)
    });
    // All remaining tasks have been cancelled, and a blocking call must not delay the exit. A
    // coordinator gets a short grace period so that its clients see the shutdown, even if its last
    // disk write hangs.
    runtime.shutdown_timeout(if serves { EXIT_MAX } else { Duration::ZERO });
    ended
}
