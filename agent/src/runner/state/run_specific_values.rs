//! Identifies values that differ between otherwise identical runs, such as the run ID or the commit
//! hash. The step cache treats these values specially so that they do not cause needless misses.

use std::collections::{BTreeMap, BTreeSet};

use steading_workflow::expression::{Contexts, Object, Value};
use steading_workflow::job::{StepSpec, Text};

use super::{JobState, is_expression};
use crate::actions::runtime_api::URL_VARIABLES;
use crate::process::TRACKING_VARIABLE;

/// Members of the `github` context that differ between runs of the same source.
const RUN_SPECIFIC_MEMBERS: [&str; 3] = ["run_id", "run_number", "run_attempt"];

/// Members of the `github` context that identify the commit or the ref.
const SOURCE_MEMBERS: [&str; 5] = ["sha", "ref", "ref_name", "head_ref", "event"];

/// Prefixes of the variables that the runner sets to the same value in every run. All of its other
/// variables count as per-run.
const STABLE_RUNNER_VARIABLES: [&str; 13] = [
    "CI",
    "GIT_CEILING_DIRECTORIES",
    "GITHUB_ACTIONS",
    "GITHUB_ACTION_PATH",
    "GITHUB_EVENT_PATH",
    "GITHUB_REPOSITORY",
    "GITHUB_WORKSPACE",
    "PATH",
    "RUNNER_ARCH",
    "RUNNER_DEBUG",
    "RUNNER_OS",
    "RUNNER_TEMP",
    "RUNNER_TOOL_CACHE",
];

/// The variables in a job's base environment that the agent sets differently for each job.
const PER_JOB_MACHINE_VARIABLES: [&str; 5] = [
    TRACKING_VARIABLE,
    "COMPOSE_PROJECT_NAME",
    "DOCKER_HOST",
    "SCCACHE_SERVER_PORT",
    "SCCACHE_SERVER_UDS",
];

/// Minimum length of an abbreviated commit hash.
const SHORT_COMMIT_CHARS: usize = 7;

/// Returns the names of the step's environment variables that are specific to this run: variables
/// whose expression refers to the run, and variables whose value is the commit hash. The hash
/// counts because many commits give a step identical input files.
pub(crate) fn run_specific_variables(state: &JobState<'_>, step: &StepSpec) -> BTreeSet<String> {
    let layers = state.spec.env.iter().chain([&step.env]);
    let refers_to_run = |text: &Text| {
        let text = text.value.to_ascii_lowercase().replace(' ', "");
        let names = |name: &&str| {
            [format!("github.{name}"), format!("github['{name}']")]
                .iter()
                .any(|it| text.contains(it))
        };
        is_expression(&text)
            && (RUN_SPECIFIC_MEMBERS.iter().any(names) || text.contains("tojson(github)"))
    };
    let found = layers.flatten().filter(|(_, text)| refers_to_run(text));
    let found = found.map(|(name, _)| name.clone());
    // Match only a value that is just the commit hash. A variable such as `CFLAGS` may contain the
    // hash along with settings that affect the build.
    let is_commit_hash = |value: &str| {
        value.len() >= SHORT_COMMIT_CHARS && commit(state).is_some_and(|it| it.starts_with(value))
    };
    let named = state.env.iter().filter(|(_, value)| is_commit_hash(value));
    // An action may have exported the runtime API's URLs to all later steps.
    found
        .chain(named.map(|(name, _)| name.clone()))
        .chain(URL_VARIABLES.map(str::to_owned))
        .collect()
}

/// Returns the names of the variables in `env`, a step's complete environment, that may differ
/// between commits, refs or runs. `workflow` and `machine` hold the variables that come from the
/// workflow and from the agent's machine.
pub(crate) fn per_run_variables(
    state: &JobState<'_>,
    step: &StepSpec,
    workflow: &BTreeMap<String, String>,
    machine: &BTreeMap<String, String>,
    env: &[(String, String)],
) -> BTreeSet<String> {
    let is_per_run = |(name, value): &&(String, String)| match workflow.get(name) {
        Some(own) if own == value => false,
        _ if machine.get(name) == Some(value) => PER_JOB_MACHINE_VARIABLES.contains(&name.as_str()),
        _ => !STABLE_RUNNER_VARIABLES.iter().any(|prefix| name.starts_with(prefix)),
    };
    let names = env.iter().filter(is_per_run).map(|(name, _)| name.clone());
    names.chain(run_specific_variables(state, step)).collect()
}

/// Returns the contexts without the members of `github` that identify the run or its source, and
/// without `variables`.
pub(crate) fn in_any_run(contexts: &Contexts, variables: &BTreeSet<String>) -> Contexts {
    let mut same = contexts.clone();
    let differs = |context: &str, name: &str| match context {
        "github" => RUN_SPECIFIC_MEMBERS.iter().chain(&SOURCE_MEMBERS).any(|it| *it == name),
        _ => variables.contains(name),
    };
    for (context, mut object) in [("github", Object::new()), ("env", Object::case_sensitive())] {
        if let Some(Value::Object(given)) = contexts.get(context) {
            for (name, value) in given.entries().filter(|(name, _)| !differs(context, name)) {
                object.insert(name, value.clone());
            }
            same.set(context, Value::object(object));
        }
    }
    same
}

/// Whether `value` contains the abbreviated commit hash.
pub(crate) fn contains_commit(state: &JobState<'_>, value: &str) -> bool {
    let short = commit(state).and_then(|commit| commit.get(..SHORT_COMMIT_CHARS));
    short.is_some_and(|short| value.contains(short))
}

fn commit<'s>(state: &'s JobState<'_>) -> Option<&'s str> {
    state.spec.contexts.pointer("/github/sha")?.as_str()
}
