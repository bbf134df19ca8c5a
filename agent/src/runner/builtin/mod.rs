//! Actions that the agent knows itself. GitHub runs them from their repositories;
//! here they are native code, whatever version is asked for.

mod artifacts;
mod checkout;
mod process;
mod rollout;
mod sarif;
mod split;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;

use steading_pipeline::job::{Moves, StepKind, StepSpec};
use tokio_util::sync::CancellationToken;

use super::Host;
use super::end::{Executed, StepEnd};
use super::given::Given;
use super::output::StepOutput;
use super::state::JobState;
use crate::cached::SideEffects;
use steading_model::{Conclusion, FailureClass};

/// The inputs that each has, in the newest release.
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

/// Runs the action that `uses` names.
pub(super) async fn run(
    state: &mut JobState<'_>,
    host: &mut Host<'_>,
    uses: &str,
    with: &BTreeMap<String, String>,
    output: &mut StepOutput,
) -> Executed {
    let name = name_of(uses);
    if let Some((_, known)) = INPUTS.iter().find(|(action, _)| *action == name) {
        for unknown in with.keys().filter(|input| !known.contains(&input.as_str())) {
            let why = format!("`{name}` has no input {unknown}; it has: {}", known.join(", "));
            // A mistyped `check` would let anything go live.
            if name == "steading/rollout" {
                return Err(StepEnd::failure(why));
            }
            output.warning(&why);
        }
    }
    let mut with = with.clone();
    if let Some(steps) = &mut host.containers.steps {
        if let Some(paths) = with.get_mut("path") {
            *paths = as_here(state, paths);
        }
        check_in_container(state, &with)?;
        steps.give_back(state.workspace).await;
    }
    let with = &with;
    match name.as_str() {
        "actions/checkout" => checkout::run(state, host, with, output).await,
        "actions/upload-artifact" => artifacts::upload(state, host, (uses, with), output).await,
        "actions/upload-artifact/merge" => artifacts::merge(state, host, with, output).await,
        "actions/download-artifact" => artifacts::download(state, host, (uses, with), output).await,
        "github/codeql-action/upload-sarif" => sarif::upload(state, with, output).await,
        "steading/release" | "steading/release/download" | "steading/rollout" => {
            Ok((StepEnd::new(Conclusion::Success, ""), SideEffects::default()))
        }
        "steading/split" => Box::pin(split::run(state, host, with, output)).await,
        _ => Err(StepEnd {
            class: Some(FailureClass::Config),
            ..StepEnd::failure(format!(
                "action `{uses}` is not supported yet: actions/checkout, actions/upload-artifact \
                 and actions/download-artifact are; write what it does as `run:`"
            ))
        }),
    }
}

/// What the step spends its time on, if that is moving files.
pub(super) fn moves(step: &StepSpec) -> Option<Moves> {
    let StepKind::Uses { action, .. } = &step.kind else { return None };
    match name_of(action).strip_prefix("actions/")? {
        "checkout" | "download-artifact" | "cache" | "cache/restore" => Some(Moves::Fetches),
        "upload-artifact" | "upload-artifact/merge" | "cache/save" => Some(Moves::Uploads),
        _ => None,
    }
}

/// Paths by the names that the job's container has for its folders, as on GitHub.
fn as_here(state: &JobState<'_>, paths: &str) -> String {
    let repository = state.github_member("repository").unwrap_or_default();
    let name = repository.rsplit('/').next().unwrap_or_default();
    let seen = state.workspace.seen();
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

/// Of a container only the job's own folders are seen from here.
fn check_in_container(
    state: &JobState<'_>,
    with: &BTreeMap<String, String>,
) -> Result<(), StepEnd> {
    let paths = with.get("path").into_iter().flat_map(|paths| paths.lines());
    let mut paths = paths.map(|path| Path::new(path.trim().trim_start_matches('!')));
    let inside = state.workspace.root();
    match paths.find(|path| path.is_absolute() && !path.starts_with(inside)) {
        None => Ok(()),
        Some(path) => Err(StepEnd::failure(format!(
            "`{}` is in the job's container, of which only the workspace and the home can be \
             reached yet",
            path.display()
        ))),
    }
}

/// Runs the programs that an action needs, once [`run`] went well. They end by themselves when
/// they are told to.
pub(super) async fn run_programs(
    state: &mut JobState<'_>,
    host: &mut Host<'_>,
    (uses, with): (&str, &BTreeMap<String, String>),
    output: &mut StepOutput,
    (given, cancel): (&Given<'_>, &CancellationToken),
    (end, written): (StepEnd, SideEffects),
) -> Executed {
    let name = name_of(uses);
    if name == "actions/checkout" {
        return checkout::run_programs(state, host, with, output, (given, cancel), end).await;
    }
    let (place, own) = (process::Place { state, host, given, output }, cancel.child_token());
    let work = async {
        match name.as_str() {
            "steading/release" => Box::pin(artifacts::release::release(place, with, &own)).await,
            "steading/release/download" => {
                Box::pin(artifacts::release::download(place, with, &own)).await
            }
            "steading/rollout" => Box::pin(rollout::run(place, with, &own)).await,
            _ => Ok((end, written)),
        }
    };
    let time_is_over = async {
        if let Some(timeout) = given.timeout {
            tokio::time::sleep(timeout).await;
            own.cancel();
        }
        std::future::pending::<Infallible>().await
    };
    let done = tokio::select! { done = work => done, never = time_is_over => match never {} };
    if !own.is_cancelled() {
        return done;
    }
    state.threads.close();
    state.threads.wait().await;
    state.threads.reopen();
    match done {
        Err(end) if !cancel.is_cancelled() && !end.lost => Err(StepEnd {
            class: Some(FailureClass::Timeout),
            ..StepEnd::failure(format!("timed out; {}", end.message))
        }),
        other => other,
    }
}

fn name_of(uses: &str) -> String {
    uses.split_once('@').map_or(uses, |(name, _)| name).trim().to_ascii_lowercase()
}

/// An input that is true or false in YAML's words.
fn flag(with: &BTreeMap<String, String>, name: &str, default: bool) -> Result<bool, StepEnd> {
    match with.get(name).map(|value| value.trim().to_ascii_lowercase()).as_deref() {
        None | Some("") => Ok(default),
        Some("true") => Ok(true),
        Some("false") => Ok(false),
        Some(other) => {
            Err(StepEnd::failure(format!("input `{name}` is `{other}`, want true or false")))
        }
    }
}

/// An input that is given and not empty.
fn input<'a>(with: &'a BTreeMap<String, String>, name: &str) -> Option<&'a str> {
    with.get(name).map(|value| value.trim()).filter(|value| !value.is_empty())
}

/// `1 file`, `2 files`.
fn files(number: impl Into<u64>) -> String {
    match number.into() {
        1 => "1 file".to_owned(),
        number => format!("{number} files"),
    }
}
