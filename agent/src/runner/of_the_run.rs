//! What tells one run from another, though both build the same thing.

use std::collections::BTreeSet;

use steading_pipeline::job::{StepSpec, Text};

use super::state::{JobState, is_expression};
use crate::results::ADDRESSES;

/// Members of the `github` context that differ from run to run of the same thing.
pub(super) const OF_THE_RUN: [&str; 3] = ["run_id", "run_number", "run_attempt"];

/// As many letters of a commit's name as people use at least.
const SHORT_LETTERS: usize = 7;

/// Variables of the step whose text tells one run from another, or whose value is the commit's name: the
/// same sources are in many.
pub(super) fn variables_of_the_run(state: &JobState<'_>, step: &StepSpec) -> BTreeSet<String> {
    let layers = state.spec.env.iter().chain([&step.env]);
    let tells = |text: &Text| {
        let text = text.value.to_ascii_lowercase().replace(' ', "");
        let names = |name: &&str| {
            [format!("github.{name}"), format!("github['{name}']")]
                .iter()
                .any(|it| text.contains(it))
        };
        is_expression(&text) && (OF_THE_RUN.iter().any(names) || text.contains("tojson(github)"))
    };
    let found = layers.flatten().filter(|(_, text)| tells(text));
    let found = found.map(|(name, _)| name.clone());
    // And nothing else: what `CFLAGS` says besides is for whoever reads that.
    let is_it = |value: &str| {
        value.len() >= SHORT_LETTERS && commit(state).is_some_and(|it| it.starts_with(value))
    };
    let named = state.env.iter().filter(|(_, value)| is_it(value));
    // An action may have passed the addresses on to all steps.
    found.chain(named.map(|(name, _)| name.clone())).chain(ADDRESSES.map(str::to_owned)).collect()
}

/// Whether a value sets something besides, as `CFLAGS` does: its program reads that, though nothing names it.
pub(super) fn has_options(value: &str) -> bool {
    let is_option = |word: &str| {
        word.len() > 1 && word.starts_with('-') || word.contains('=') && !word.contains("://")
    };
    // The whole context has all kinds of words.
    !value.starts_with('{') && value.split_whitespace().any(is_option)
}

/// Whether a value has the commit's name in it.
pub(super) fn names_commit(state: &JobState<'_>, value: &str) -> bool {
    let short = commit(state).and_then(|commit| commit.get(..SHORT_LETTERS));
    short.is_some_and(|short| value.contains(short))
}

fn commit<'s>(state: &'s JobState<'_>) -> Option<&'s str> {
    state.spec.contexts.pointer("/github/sha")?.as_str()
}
