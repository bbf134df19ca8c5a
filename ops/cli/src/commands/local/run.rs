//! `stead run`: runs a workflow on this machine.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use steading_agent::{ActionSource, RunAs};
use steading_model::RunId;
use steading_planner::LocalMachine;
use steading_proto::v1;
use steading_workflow::event::NoMatch;

use crate::args;
use crate::client::context;
use crate::client::coordinators::Coordinators;
use crate::client::errors_and_retries::{FIRST_RESPONSE_TIMEOUT, Retries, precondition_failure};
use crate::client::services::Pipelines;
use crate::commands::inspect::watch::{download_and_print_summary, ms_since};
use crate::host::{cores, images, labels};
use crate::local_farm::state_dir::{STATE_DIR, candidate_state_dirs};
use crate::local_farm::{self, AgentOptions, LocalFarm};
use crate::progress::follow::{self, FollowOptions, FollowResult};
use crate::progress::run_summary::Summary;
use crate::progress::screen::{Screen, Stream};
use crate::signals::Signals;
use crate::submission::synthetic_event;
use crate::submission::synthetic_event::Event;
use crate::submission::workflow_selection::workflow_list;
use crate::submission::{self, PreparedSubmission};
use crate::ui::exit::{Failure, Outcome};
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::{clean, quoted_path};
use crate::workflow_files;

/// How long the in-process farm may take to stop after a second signal. Job processes are killed
/// when this process exits.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(1);

/// File in the state directory with the last run's number, its [`args::Host`] options and its
/// `--artifacts` directory, for `stead retry`.
const LAST_RUN_FILE: &str = "last-run.json";

const TAG_HINT: &str = "  hint: pass `--ref refs/tags/NAME`, or check out a tag";

/// Runs the workflow on an in-process farm.
///
/// # Errors
///
/// [`Failure`] if the workflow is invalid, the state directory is in use, or the farm fails.
pub(crate) async fn run(args: args::Run) -> Result<Outcome, Failure> {
    let started = Instant::now();
    let event =
        Event { name: args.event.clone(), payload: args.event_payload.clone(), is_simulated: true };
    let mut sources = args.actions.sources.clone();
    sources.push(ActionSource::github());
    let prepared = submission::prepare(&args.submission, &event, &sources)?;
    let mut signals = Signals::catch()?.with_hangup()?;
    let data_dir = args.data_dir.clone().unwrap_or_else(|| prepared.found.source.join(STATE_DIR));
    let agent = agent(&args.host, &args.actions, prepared.uses_actions)?;
    let Some(mut farm) = start(&data_dir, &args.host, agent, &mut signals).await? else {
        return Ok(Outcome::Interrupted);
    };
    let outcome =
        submit_and_follow(&mut farm, &args, prepared, &data_dir, &mut signals, started).await;
    stop(farm, outcome).await
}

/// Retries the latest local run with its original files and options, and follows the run.
/// `arguments` are the options that select the state directory in suggested commands.
///
/// # Errors
///
/// [`Failure`] if `id` is not the latest run, no job of the run failed, or the farm fails.
pub(crate) async fn retry_locally(
    data_dir: &Path,
    id: RunId,
    args: &args::Retry,
    arguments: &str,
) -> Result<Outcome, Failure> {
    let started = Instant::now();
    let last = std::fs::read(data_dir.join(LAST_RUN_FILE)).unwrap_or_default();
    let last = serde_json::from_slice::<(u64, args::Host, Option<PathBuf>)>(&last).ok();
    let Some((_, host, artifacts)) = last.filter(|(last, ..)| *last == id.counter()) else {
        return Err(Failure::usage(format!(
            "cannot retry {id}: it is not the latest local run\n  \
             hint: start a new run with `stead run`, which reuses cached steps"
        )));
    };
    let mut signals = Signals::catch()?.with_hangup()?;
    let agent = agent(&host, &args.actions, false)?;
    let Some(mut farm) = start(data_dir, &host, agent, &mut signals).await? else {
        return Ok(Outcome::Interrupted);
    };
    let outcome = async {
        request_retry(&Coordinators::in_process(farm.channel()), id, args.redeploy).await?;
        farm.open();
        let json = args.json;
        let mut screen = Screen::new(if json { Stream::Stderr } else { Stream::Stdout });
        screen.prose(&format!(
            "retrying {id} with its original files; to pick up your changes, use `stead run`"
        ));
        let run_args = format!("{arguments} {id}");
        let options = FollowOptions { verbose: false, cancel_on_signal: true, json, run_args };
        let over = follow_to_completion(
            &mut farm,
            id,
            (artifacts.as_deref(), host.keep),
            options,
            &mut screen,
            &mut signals,
            started,
        )
        .await?;
        Ok((over.outcome(), over.abandoned))
    };
    let outcome = outcome.await;
    stop(farm, outcome).await
}

/// Requests a retry of a finished run. Prints a note if jobs that already succeeded may run again.
///
/// # Errors
///
/// [`Failure`] if the run is in progress, has no failed jobs or requires `--redeploy`, or if the
/// farm is unreachable.
pub(crate) async fn request_retry(
    coordinators: &Coordinators,
    id: RunId,
    redeploy: bool,
) -> Result<(), Failure> {
    let request =
        v1::RetryRunRequest { run_id: id.counter(), request_id: steading_base::uuid(), redeploy };
    let retried = coordinators.call(FIRST_RESPONSE_TIMEOUT, &request, Pipelines::retry_run);
    let answer = retried.await.map_err(|status| precondition_failure("retry the run", status))?;
    if !answer.repeated_names.is_empty() {
        let names = answer.repeated_names.join("`, `");
        let more = match (answer.repeated as usize).saturating_sub(answer.repeated_names.len()) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let names = clean(&names);
        crate::ui::output::eprint_wrapped(format!(
            "note: jobs that already succeeded may run again: `{names}`{more}\n"
        ));
    }
    Ok(())
}

/// Starts the in-process farm. Returns `None` if a signal arrives first.
///
/// If another command is reading the state directory, this function waits for the lock. If another
/// `stead run` is in progress, it fails immediately.
async fn start(
    data_dir: &Path,
    host: &args::Host,
    agent: AgentOptions,
    signals: &mut Signals,
) -> Result<Option<LocalFarm>, Failure> {
    let mut pause = Retries::default();
    loop {
        let in_use = match LocalFarm::start(
            data_dir,
            standalone_settings(host),
            Some(agent.clone()),
        )
        .await
        {
            Err(Failure::Farm(why))
                if why.is::<local_farm::StateDirInUse>()
                    && !local_farm::socket(data_dir).exists() =>
            {
                why
            }
            started => return started.map(Some),
        };
        tokio::select! {
            should_retry = pause.wait(local_farm::LOCK_TIMEOUT) => if !should_retry { return Err(Failure::Farm(in_use)) },
            () = signals.next() => return Ok(None),
        }
    }
}

fn standalone_settings(host: &args::Host) -> LocalMachine {
    LocalMachine {
        environments: host.environments.clone(),
        labels: labels(&host.labels),
        resources: None,
    }
}

/// Builds the options for the in-process agent. `expected` is true if the workflow uses third-party
/// actions.
fn agent(
    host: &args::Host,
    actions: &args::Actions,
    expected: bool,
) -> Result<AgentOptions, Failure> {
    let mut actions = actions.settings();
    actions.sources.push(ActionSource::github());
    actions.expected = expected;
    let user = match host.host_env {
        true => RunAs::SelfUser,
        false => RunAs::SelfInNewHome { sudo: host.sudo },
    };
    let (labels, images) = (labels(&host.labels), images(&host.labels)?);
    // Use one more slot than there are cores, as Ninja does on small machines, so that no core is
    // idle while a job waits for I/O or its next step. The extra slot takes no memory from other
    // jobs, because `stead run` does not divide memory among its slots as a farm's agent does.
    let slots = host.slots.unwrap_or_else(|| cores().saturating_add(1));
    let keeps_failed = host.keep;
    let needs_host_sudo = host.sudo && !nix::unistd::geteuid().is_root();
    if needs_host_sudo && host.networks.is_explicitly_own() {
        return Err(Failure::usage(
            "cannot use `--network own` with `--sudo`: `sudo` does not work in a user namespace",
        ));
    }
    let isolation = steading_agent::IsolationSetting {
        enabled: !needs_host_sudo && (!host.host_env || host.networks.is_explicitly_own()),
        needs_host_sudo,
        mounts: Vec::new(),
        network: host.networks.setting(),
    };
    let verify_cache_rate = if host.verify_cache { 1.0 } else { 0.0 };
    Ok(AgentOptions {
        slots,
        labels,
        images,
        actions,
        user,
        isolation,
        keeps_failed,
        verify_cache_rate,
    })
}

/// Stops the in-process farm. `outcome` holds the run's outcome, and whether the command stopped
/// following the run before it finished.
async fn stop(
    farm: LocalFarm,
    outcome: Result<(Outcome, bool), Failure>,
) -> Result<Outcome, Failure> {
    if let Ok((_, true)) = outcome {
        // The user sent a second signal, so wait only briefly. When this process exits, each
        // supervisor's pipe closes and the supervisor kills its job's processes.
        let _ = tokio::time::timeout(ABANDON_TIMEOUT, farm.stop()).await;
        return Ok(Outcome::Interrupted);
    }
    over(outcome.map(|(ended, _)| ended), farm.stop().await)
}

/// Combines the run's outcome with the result of the farm's shutdown.
fn over(
    outcome: Result<Outcome, Failure>,
    stopped: anyhow::Result<()>,
) -> Result<Outcome, Failure> {
    match (outcome, stopped) {
        // The request failed because the coordinator had stopped, and the shutdown error contains
        // the cause.
        (Err(Failure::Farm(error)), Err(cause)) => {
            Err(Failure::Farm(cause.context(format!("{error:#}"))))
        }
        (Ok(ended), Err(error)) => {
            // Only warn, because the run's result has already been saved.
            eprintln_wrapped!("warning: the run finished, but shutdown failed: {error:#}");
            Ok(ended)
        }
        (outcome, _) => outcome,
    }
}

/// Submits the run and follows it. Returns the outcome, and whether following stopped before the
/// run finished.
async fn submit_and_follow(
    farm: &mut LocalFarm,
    args: &args::Run,
    mut prepared: PreparedSubmission,
    data_dir: &Path,
    signals: &mut Signals,
    started: Instant,
) -> Result<(Outcome, bool), Failure> {
    let coordinators = Coordinators::in_process(farm.channel());
    farm.cancel_orphaned_runs().await?;
    farm.open();
    let space = crate::commands::setup::projects::open(&coordinators, &args.submission.project)
        .await?
        .space();

    let tree = tokio::select! {
        tree = prepared.snapshot_source(farm.store().for_space(space), data_dir) => tree?,
        () = signals.next() => return Ok((Outcome::Interrupted, false)),
    };
    let (source, triggers) = (prepared.found.source.clone(), prepared.triggers.clone());
    let given = prepared.payload();
    let request = prepared.with_source(&tree);
    let here = std::env::current_dir()?;
    let changed = submission::changed_paths::paths(&args.changed, &source, &here);
    let not_started =
        |on: &[_]| synthetic_event::trigger_mismatch(&request, &given, on, changed.as_deref());
    let others = || {
        let is_other =
            |it: &workflow_files::WorkflowFile| it.source == source && it.name != request.file;
        let all = workflow_files::parsed(&here)
            .filter(|(found, it)| is_other(found) && not_started(&it.on).is_none());
        Some(workflow_list(&Vec::from_iter(all.map(|(found, _)| found))))
            .filter(|it| !it.is_empty())
    };
    let heeds_filters = args.event.is_some() || changed.is_some();
    let why_not = not_started(&triggers);
    let for_a_tag = matches!(why_not, Some(NoMatch::NoTag(_))).then_some(TAG_HINT);
    if let Some((why, hint)) = why_not.as_ref().zip(for_a_tag).filter(|_| !heeds_filters) {
        // Warn if a workflow for tags runs on a branch, because its steps would use the branch name
        // as a version.
        eprintln_wrapped!(
            "warning: running the workflow although this event would not trigger it: {}\n{hint}",
            clean(&why.to_string())
        );
    }
    if let Some(why) = why_not.filter(|_| heeds_filters) {
        if !steading_workflow::is_event(&request.event_name) {
            let events = Vec::from_iter(triggers.iter().map(|it| &*it.event)).join("`, `");
            let event_name = &request.event_name;
            return Err(Failure::usage(format!(
                "unknown event `{event_name}`; the workflow runs on `{events}`"
            )));
        }
        eprintln_wrapped!(
            "{} was not triggered: {}",
            clean(&request.file),
            clean(&why.to_string())
        );
        if let Some(hint) = for_a_tag {
            eprintln!("{hint}");
        } else if let Some(others) = others() {
            eprintln_wrapped!(
                "  hint: this event triggers {others}; run one with `stead run FILE`"
            );
        }
        if args.submission.json {
            let conclusion = v1::Conclusion::Skipped.into();
            let none = v1::Run { conclusion, ..Default::default() };
            crate::ui::output::line(
                Summary::new(&none, std::iter::empty(), ms_since(started)).json(),
            )?;
        }
        return Ok((Outcome::Success, false));
    }
    let is_all_meant = args.submission.pipeline.is_none() && args.submission.jobs.is_empty();
    if heeds_filters
        && is_all_meant
        && let Some(others) = others()
    {
        eprintln_wrapped!("note: this event also triggers {others}; run one with `stead run FILE`");
    }
    let id = submission::submit(&coordinators, &request, FIRST_RESPONSE_TIMEOUT).await?;
    // Ignore write errors. Without this file, `stead retry` suggests running the workflow again.
    let last = (id.counter(), &args.host, args.artifacts.as_ref().map(|it| here.join(it)));
    let _ =
        std::fs::write(data_dir.join(LAST_RUN_FILE), serde_json::to_vec(&last).unwrap_or_default());

    let json = args.submission.json;
    let mut screen = Screen::new(if json { Stream::Stderr } else { Stream::Stdout });
    screen.prose(&heading(id, &request, &source));
    let options = FollowOptions {
        verbose: args.submission.verbose,
        cancel_on_signal: true,
        json,
        run_args: run_args(id, args.data_dir.as_deref(), data_dir),
    };
    let left = (args.artifacts.as_deref(), args.host.keep);
    let over = follow_to_completion(farm, id, left, options, &mut screen, signals, started).await?;
    Ok((over.outcome(), over.abandoned))
}

/// Follows the run, downloads its artifacts if requested, and prints the summary. With `--keep`,
/// also prints how to enter the workspaces of failed jobs.
async fn follow_to_completion(
    farm: &mut LocalFarm,
    id: RunId,
    (artifacts, keep): (Option<&Path>, bool),
    options: FollowOptions,
    screen: &mut Screen,
    signals: &mut Signals,
    started: Instant,
) -> Result<FollowResult, Failure> {
    let (coordinators, blobs) = (Coordinators::in_process(farm.channel()), farm.blobs());
    let mut over = tokio::select! {
        over = follow::follow(coordinators.clone(), blobs.clone(), id, options, screen, signals) => over?,
        error = farm.wait_for_failure() => return Err(Failure::Farm(error)),
    };
    match over.abandoned {
        true => screen
            .line("exiting without waiting for the jobs; the next `stead run` here will clean up"),
        false => {
            download_and_print_summary(
                (&coordinators, &blobs),
                artifacts,
                (screen, &mut over),
                started,
            )
            .await?
        }
    }
    for job in over.view.jobs().filter(|_| keep) {
        let way_in = steading_agent::enter_script_path(&farm.agent_dir(), job.job_id);
        if way_in.exists() {
            screen.line(format!(
                "to open a shell in the workspace of `{}`, run: {}",
                clean(&job.name),
                way_in.display()
            ));
        }
    }
    Ok(over)
}

fn heading(id: RunId, request: &v1::SubmitRequest, source: &Path) -> String {
    let name = request.r#ref.strip_prefix("refs/heads/").unwrap_or(&request.r#ref);
    let sha = request.sha.get(..8).unwrap_or(&request.sha);
    let at = if sha.is_empty() { String::new() } else { format!(" at {}@{sha}", clean(name)) };
    let dirty = if request.dirty && !sha.is_empty() { " with local changes" } else { "" };
    format!("{id}: {} in {}{at}{dirty}", clean(&request.file), source.display())
}

/// Returns the arguments that select this run in commands that are run from the working directory.
fn run_args(id: RunId, given: Option<&Path>, data_dir: &Path) -> String {
    let here = std::env::current_dir().unwrap_or_else(|_| PathBuf::from("/"));
    let found = candidate_state_dirs(&here).find(|dir| dir.is_dir());
    // Omit `--data-dir` only if no farm is configured. Otherwise the run ID could select a
    // different run on that farm.
    if given.is_none()
        && found.is_some_and(|found| found == data_dir)
        && !context::has_default_farm()
    {
        return format!(" {id}");
    }
    let shown = data_dir.strip_prefix(&here).unwrap_or(data_dir);
    format!(" --data-dir {} {id}", quoted_path(shown))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_request_reports_why_the_coordinator_stopped() {
        let (silence, reason) =
            ("submit the run: nobody answers", "the state is of a later version");
        let failed = || Err(Failure::Farm(anyhow::anyhow!(silence)));
        let why = over(failed(), Err(anyhow::anyhow!(reason))).unwrap_err().to_string();
        assert_eq!(why, format!("{silence}: {reason}"));
        assert_eq!(over(failed(), Ok(())).unwrap_err().to_string(), silence);
        assert!(matches!(
            over(Ok(Outcome::Success), Err(anyhow::anyhow!(reason))),
            Ok(Outcome::Success)
        ));
    }

    #[test]
    fn the_heading_names_the_run_the_pipeline_and_the_tree() {
        let mut request = v1::SubmitRequest {
            file: "ci.yml".to_owned(),
            r#ref: "refs/heads/main".to_owned(),
            sha: "0123456789abcdef".to_owned(),
            dirty: true,
            ..Default::default()
        };
        let id = RunId::from_counter(3);
        let source = Path::new("/src");
        assert_eq!(
            heading(id, &request, source),
            "run-3: ci.yml in /src at main@01234567 with local changes"
        );
        request.sha.clear();
        assert_eq!(heading(id, &request, source), "run-3: ci.yml in /src");
    }
}
