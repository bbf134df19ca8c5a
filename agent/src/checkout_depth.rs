//! Determines how much Git history a run's source snapshot must include, from the workflow's
//! checkout steps.

use std::collections::BTreeSet;

use steading_cas::source::{Depth, History};
use steading_workflow::Pipeline;
use steading_workflow::action::{ActionReference, NativeAction};
use steading_workflow::job::{StepKind, Text};

use crate::runner::METADATA_FILES;

/// Maximum number of local actions to scan for checkout steps. If an unscanned action has a
/// checkout, that checkout fetches any missing history when it runs.
const ACTIONS_MAX: usize = 256;

/// Depths to assume for a `fetch-depth` that is an expression. Up to `NUMBERS_MAX` more depths come
/// from numbers in the expression or in an action's metadata file.
const COMMON_DEPTHS: [u32; 3] = [0, 1, 2];
const NUMBERS_MAX: usize = 4;

/// Returns the history depths and submodules that the checkout steps in `pipeline` need, including
/// steps in called workflows and actions.
///
/// A `fetch-depth` expression may evaluate to any depth, so it requires the full history. `text_of`
/// reads a file from the source snapshot.
pub fn required_history(pipeline: &Pipeline, text_of: &dyn Fn(&str) -> Option<Vec<u8>>) -> History {
    let (mut depths, mut submodules) = (BTreeSet::new(), false);
    let mut used = Vec::new();
    for step in pipeline.all_jobs().into_iter().flat_map(|job| &job.steps) {
        let StepKind::Uses { action, with } = &step.kind else { continue };
        let value = |name: &str| {
            let found = with.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
            found.map(|(_, Text { value, .. })| value.trim())
        };
        match action.parse() {
            Ok(ActionReference::Native { action: NativeAction::Checkout, .. }) => {
                depths.extend(possible_depths(value("fetch-depth"), value("fetch-tags")));
            }
            other => {
                used.extend(other);
                // The action may pass this input on to a checkout.
                depths.extend(
                    value("fetch-depth")
                        .iter()
                        .flat_map(|it| possible_depths(Some(it), value("fetch-tags"))),
                );
            }
        }
        submodules |= value("submodules").is_some_and(|it| it != "false");
    }
    let mut read = BTreeSet::new();
    while let Some(action) = used.pop() {
        // Assume that an action performs a checkout if its metadata is unavailable here, as for
        // third-party actions and actions that a step generates.
        if !matches!(action, ActionReference::Native { .. } | ActionReference::Docker { .. }) {
            depths.insert(Depth::COMMIT);
        }
        match action {
            ActionReference::Local { path } | ActionReference::SameRepository { path }
                if read.len() < ACTIONS_MAX && read.insert(path.clone()) =>
            {
                for text in read_action_metadata(&path, text_of) {
                    depths.extend(depths_named_in(&text));
                    submodules |= text.contains("submodules:");
                    used.extend(values(&text, "uses:").filter_map(|it| it.parse().ok()));
                }
            }
            _ => (),
        }
    }
    History { depths: depths.into_iter().collect(), submodules, ..History::default() }
}

/// Reads the metadata files of the local action in `folder`.
fn read_action_metadata(
    folder: &str,
    text_of: &dyn Fn(&str) -> Option<Vec<u8>>,
) -> impl Iterator<Item = String> {
    let folder = if folder.is_empty() { "." } else { folder };
    let texts =
        METADATA_FILES.into_iter().filter_map(move |name| text_of(&format!("{folder}/{name}")));
    texts.map(|text| String::from_utf8_lossy(&text).into_owned())
}

/// Returns the values that follow `key` in an action's metadata. A text search is sufficient here,
/// so the YAML is not parsed.
fn values<'a>(text: &'a str, key: &str) -> impl Iterator<Item = &'a str> {
    let rests = text.split(key).skip(1);
    let values = rests.filter_map(|rest| rest.split(['#', ',', '}', ']', '\n']).next());
    values.map(|value| value.trim().trim_matches(['"', '\'']))
}

fn depths_named_in(text: &str) -> BTreeSet<Depth> {
    if !text.contains("actions/checkout@") {
        return BTreeSet::new();
    }
    let named =
        |key| BTreeSet::from_iter(values(text, key).take(NUMBERS_MAX).map(Some).chain([None]));
    let (commits, tags) = (named("fetch-depth:"), named("fetch-tags:"));
    commits
        .iter()
        .flat_map(|commits| tags.iter().flat_map(|tags| possible_depths(*commits, *tags)))
        .collect()
}

/// Returns the depths that a checkout with these `fetch-depth` and `fetch-tags` inputs may need.
fn possible_depths(commits: Option<&str>, tags: Option<&str>) -> BTreeSet<Depth> {
    let commits = match commits {
        None | Some("") => vec![1],
        Some(text) if text.contains("${{") => {
            let numbers =
                text.split(|c: char| !c.is_alphanumeric()).filter_map(|it| it.parse().ok());
            numbers.take(NUMBERS_MAX).chain(COMMON_DEPTHS).collect()
        }
        Some(text) => vec![text.parse().unwrap_or(0)],
    };
    let tags = match tags.unwrap_or_default() {
        text if text.contains("${{") => vec![false, true],
        text => vec![text.eq_ignore_ascii_case("true")],
    };
    let depth = |commits, tags| if commits == 0 { Depth::ALL } else { Depth { commits, tags } };
    commits.iter().flat_map(|commits| tags.iter().map(|tags| depth(*commits, *tags))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn depth_expression_includes_full_history_and_likely_depths() {
        for (commits, tags, want) in [
            (None, None, "1"),
            (Some("0"), None, "0t"),
            (Some("0"), Some("false"), "0t"),
            (Some("${{ inputs.depth5 }}"), None, "0t 1 2"),
            (Some("${{ inputs.deep && 50 || '1' }}"), Some("true"), "0t 1t 2t 50t"),
            (Some("-1"), None, "0t"),
            (Some("20"), Some("${{ inputs.tags }}"), "20 20t"),
        ] {
            assert_eq!(short(possible_depths(commits, tags)), want, "{commits:?} {tags:?}");
        }
        let action =
            "runs:\n  steps:\n    - uses: actions/checkout@v4\n      with: {fetch-depth: 3}\n";
        assert_eq!(short(depths_named_in(action)), "1 3");
        assert_eq!(short(depths_named_in(&format!("{action}fetch-tags: true"))), "1 1t 3 3t");
        assert_eq!(short(depths_named_in("fetch-depth: 3")), "");
    }

    fn short(all: BTreeSet<Depth>) -> String {
        let one = |it: &Depth| format!("{}{}", it.commits, if it.tags { "t" } else { "" });
        Vec::from_iter(all.iter().map(one)).join(" ")
    }
}
