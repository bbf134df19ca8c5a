//! Identifies values that differ between otherwise identical runs, such as the run ID or the commit
//! hash. The step cache treats these values specially so that they do not cause needless misses.

use std::collections::BTreeSet;

use steading_workflow::job::{StepSpec, Text};

use super::{JobState, is_expression};
use crate::actions::runtime_api::URL_VARIABLES;

/// Members of the `github` context that differ between runs of the same source.
pub(crate) const RUN_SPECIFIC_MEMBERS: [&str; 3] = ["run_id", "run_number", "run_attempt"];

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

/// Whether a value looks like command-line options, as in `CFLAGS`. Tools read such variables even
/// if the script never mentions them.
pub(crate) fn has_options(value: &str) -> bool {
    let is_option = |word: &str| {
        word.len() > 1 && word.starts_with('-') || word.contains('=') && !word.contains("://")
    };
    // Exclude JSON such as a serialized context, which can contain anything.
    !value.starts_with('{') && value.split_whitespace().any(is_option)
}

/// Whether `value` contains the abbreviated commit hash.
pub(crate) fn contains_commit(state: &JobState<'_>, value: &str) -> bool {
    let short = commit(state).and_then(|commit| commit.get(..SHORT_COMMIT_CHARS));
    short.is_some_and(|short| value.contains(short))
}

fn commit<'s>(state: &'s JobState<'_>) -> Option<&'s str> {
    state.spec.contexts.pointer("/github/sha")?.as_str()
}
