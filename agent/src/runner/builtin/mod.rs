//! Built-in actions that run inside the agent process. GitHub fetches actions such as
//! `actions/checkout` from their repositories, but the agent uses its own implementation for every
//! requested version.

mod artifacts;
mod checkout;
mod helper_process;
mod rollout;
mod sarif;
mod split;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;

use steading_base::await_or_pending;
use steading_workflow::job::{StepKind, StepSpec, TransferKind};

use super::outcome::{StepEnd, result_of_exit};
use super::state::JobState;
use super::step_context::StepContext;
use crate::process::Exit;
use steading_model::FailureClass;

/// An action's inputs, keyed by lowercase name.
type With = BTreeMap<String, String>;

/// The result of a built-in action. `Err` means that the action's remaining phases must not run.
type Done = Result<StepEnd, StepEnd>;

/// The valid inputs of each built-in action, as of its latest release.
const INPUTS: [(&str, &[&str]); 8] = [
    (
        "steading/release",
        &["attach", "from", "image", "include-hidden-files", "name", "path", "sbom"],
    ),
    ("steading/release/download", &["path", "release"]),
    (
        "steading/rollout",
        &[
            "adopt",
            "check",
            "every",
            "finish",
            "for",
            "manifest",
            "namespace",
            "observe",
            "project",
            "region",
            "returns",
            "route",
            "service",
            "settle",
            "shift",
            "steps",
            "watch",
        ],
    ),
    ("steading/split", &["files", "index", "names", "total"]),
    (
        "actions/checkout",
        &[
            "allow-unsafe-pr-checkout",
            "clean",
            "fetch-depth",
            "fetch-tags",
            "filter",
            "github-server-url",
            "lfs",
            "path",
            "persist-credentials",
            "ref",
            "repository",
            "set-safe-directory",
            "show-progress",
            "sparse-checkout",
            "sparse-checkout-cone-mode",
            "ssh-key",
            "ssh-known-hosts",
            "ssh-strict",
            "ssh-user",
            "submodules",
            "token",
        ],
    ),
    (
        "actions/upload-artifact",
        &[
            "archive",
            "compression-level",
            "if-no-files-found",
            "include-hidden-files",
            "name",
            "overwrite",
            "path",
            "retention-days",
        ],
    ),
    (
        "actions/upload-artifact/merge",
        &[
            "compression-level",
            "delete-merged",
            "include-hidden-files",
            "name",
            "pattern",
            "retention-days",
            "separate-directories",
        ],
    ),
    (
        "actions/download-artifact",
        &[
            "artifact-ids",
            "digest-mismatch",
            "github-token",
            "merge-multiple",
            "name",
            "path",
            "pattern",
            "repository",
            "run-id",
            "skip-decompress",
        ],
    ),
];

/// Runs the built-in action that `uses` names. After a cancellation or timeout, waits for the
/// action's blocking tasks, which may still be using the workspace.
pub(super) async fn run(mut work: StepContext<'_, '_, '_>, uses: &str, with: &With) -> Done {
    let (timeout, cancel) = (work.resolved.timeout, work.cancel);
    let time_is_over = await_or_pending(timeout.map(tokio::time::sleep));
    let exit = tokio::select! {
        end = Box::pin(begin(work.reborrow(), uses, with)) => {
            return Box::pin(run_programs(work, uses, with, end?)).await;
        }
        () = cancel.cancelled() => Exit { cancelled: true, ..Exit::default() },
        () = time_is_over => Exit { timed_out: true, ..Exit::default() },
    };
    wait_for_threads(work.state).await;
    Err(StepEnd { exit: None, ..result_of_exit(exit, timeout) })
}

/// Runs the part of the action that executes inside the agent process.
async fn begin(mut work: StepContext<'_, '_, '_>, uses: &str, with: &With) -> Done {
    let StepContext { state, host, output, .. } = work.reborrow();
    let name = name_of(uses);
    if let Some((_, known)) = INPUTS.iter().find(|(action, _)| *action == name) {
        for unknown in with.keys().filter(|input| !known.contains(&input.as_str())) {
            let why = format!(
                "Unexpected input(s) '{unknown}' for `{name}`, valid inputs are ['{}']",
                known.join("', '")
            );
            // Fail a rollout on an unknown input. With a misspelled `check` input, every release
            // would go live unchecked.
            if name == "steading/rollout" {
                return Err(StepEnd::failure(why));
            }
            output.warning(&why);
        }
    }
    let mut with = with.clone();
    if host.executor().is_isolated() {
        if let Some(paths) = with.get_mut("path") {
            *paths = translate_container_paths(state, paths);
        }
        check_in_container(state, &with)?;
    }
    host.executor_mut().reclaim_files(state.workspace).await;
    let with = &with;
    match name.as_str() {
        "actions/checkout" => checkout::run(work, with).await,
        "actions/upload-artifact" => artifacts::upload(work, uses, with).await,
        "actions/upload-artifact/merge" => artifacts::merge(work, with).await,
        "actions/download-artifact" => artifacts::download(work, uses, with).await,
        "github/codeql-action/upload-sarif" => sarif::upload(work, with).await,
        "steading/release" | "steading/release/download" | "steading/rollout" => {
            Ok(StepEnd::success())
        }
        "steading/split" => Box::pin(split::run(work, with)).await,
        _ => Err(StepEnd::failed(
            FailureClass::Config,
            format!("action `{uses}` is not supported yet; replace it with a `run:` step"),
        )),
    }
}

/// Classifies a step that mainly downloads or uploads files. Returns `None` for other steps.
pub(super) fn transfer_kind(step: &StepSpec) -> Option<TransferKind> {
    let StepKind::Uses { action, .. } = &step.kind else { return None };
    match name_of(action).strip_prefix("actions/")? {
        "checkout" | "download-artifact" | "cache" | "cache/restore" => Some(TransferKind::Fetches),
        "upload-artifact" | "upload-artifact/merge" | "cache/save" => Some(TransferKind::Uploads),
        _ => None,
    }
}

/// Translates the paths that GitHub uses in job containers, such as `/__w/…` and `/github/home`, to
/// this job's directories.
fn translate_container_paths(state: &JobState<'_>, paths: &str) -> String {
    let repository = state.github_member("repository").unwrap_or_default();
    let name = repository.rsplit('/').next().unwrap_or_default();
    let seen = state.workspace.step_paths();
    let places =
        [(format!("/__w/{name}/{name}"), &seen.workspace), ("/github/home".into(), &seen.home)];
    let line = |line: &str| {
        let (not, path) =
            line.trim().strip_prefix('!').map_or(("", line.trim()), |path| ("!", path));
        let mut found = places.iter().filter_map(|(name, place)| {
            let rest = Path::new(path).strip_prefix(name).ok()?;
            Some(format!("{not}{}", place.join(rest).display()))
        });
        found.next().unwrap_or_else(|| line.to_owned())
    };
    paths.lines().map(line).collect::<Vec<_>>().join("\n")
}

/// Rejects paths outside the job's own directories, because the agent cannot access the rest of a
/// container's file system.
fn check_in_container(state: &JobState<'_>, with: &With) -> Result<(), StepEnd> {
    let paths = with.get("path").into_iter().flat_map(|paths| paths.lines());
    let mut paths = paths.map(|path| Path::new(path.trim().trim_start_matches('!')));
    let inside = state.workspace.root();
    match paths.find(|path| path.is_absolute() && !path.starts_with(inside)) {
        None => Ok(()),
        Some(path) => Err(StepEnd::failure(format!(
            "cannot access `{}` in the job container: only the workspace and the home directory \
             are supported so far",
            path.display()
        ))),
    }
}

/// Runs the part of an action that needs external processes, after [`begin`] has succeeded. On a
/// cancellation or timeout, the processes are signalled and this future still runs to completion.
async fn run_programs(
    mut work: StepContext<'_, '_, '_>,
    uses: &str,
    with: &With,
    end: StepEnd,
) -> Done {
    let name = name_of(uses);
    if name == "actions/checkout" {
        return checkout::run_programs(work, with, end).await;
    }
    let (timeout, own) = (work.resolved.timeout, work.cancel.child_token());
    let timed = StepContext { cancel: &own, ..work.reborrow() };
    let programs = async {
        match name.as_str() {
            "steading/release" => Box::pin(artifacts::release::release(timed, with)).await,
            "steading/release/download" => {
                Box::pin(artifacts::release::download(timed, with)).await
            }
            "steading/rollout" => Box::pin(rollout::run(timed, with)).await,
            _ => Ok(end),
        }
    };
    let time_is_over = async {
        if let Some(timeout) = timeout {
            tokio::time::sleep(timeout).await;
            own.cancel();
        }
        std::future::pending::<Infallible>().await
    };
    let done = tokio::select! { done = programs => done, never = time_is_over => match never {} };
    if !own.is_cancelled() {
        return done;
    }
    wait_for_threads(work.state).await;
    match done {
        Err(end) if !work.cancel.is_cancelled() && !end.lost => {
            Err(StepEnd::failed(FailureClass::Timeout, format!("timed out; {}", end.message)))
        }
        other => other,
    }
}

async fn wait_for_threads(state: &JobState<'_>) {
    state.threads.close();
    state.threads.wait().await;
    state.threads.reopen();
}

fn name_of(uses: &str) -> String {
    uses.split_once('@').map_or(uses, |(name, _)| name).trim().to_ascii_lowercase()
}

/// Parses a boolean input. A missing or empty input yields `default`.
fn flag(with: &With, name: &str, default: bool) -> Result<bool, StepEnd> {
    match with.get(name).map(|value| value.trim().to_ascii_lowercase()).as_deref() {
        None | Some("") => Ok(default),
        Some("true") => Ok(true),
        Some("false") => Ok(false),
        Some(other) => Err(StepEnd::failure(format!(
            "invalid input `{name}`: expected `true` or `false`, found `{other}`"
        ))),
    }
}

/// Returns the trimmed value of an input, or `None` if it is missing or empty.
fn input<'a>(with: &'a With, name: &str) -> Option<&'a str> {
    with.get(name).map(|value| value.trim()).filter(|value| !value.is_empty())
}

/// Formats a file count, such as `1 file` or `2 files`.
fn format_file_count(number: impl Into<u64>) -> String {
    match number.into() {
        1 => "1 file".to_owned(),
        number => format!("{number} files"),
    }
}
