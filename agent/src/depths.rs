//! How much of a repository has to go along with a run.

use steading_cas::source::{Depth, History};
use steading_pipeline::Pipeline;
use steading_pipeline::job::{StepKind, Text};

/// What the checkouts of the pipeline ask for, and those of what it calls: how much history, and whether submodules. A value
/// that is only known later may be anything, so that all goes along. `text_of` reads a file of the source.
pub fn asked_history(pipeline: &Pipeline, text_of: &dyn Fn(&str) -> Option<Vec<u8>>) -> History {
    let (mut depths, mut submodules) = (std::collections::BTreeSet::new(), false);
    for step in pipeline.all_jobs().into_iter().flat_map(|job| &job.steps) {
        let StepKind::Uses { action, with } = &step.kind else { continue };
        let value = |name: &str| {
            let found = with.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
            found.map(|(_, Text { value, .. })| value.trim())
        };
        for text in texts_of(action, text_of) {
            depths.extend(depths_named_in(&text));
            submodules |= text.contains("submodules:");
        }
        if action.to_ascii_lowercase().starts_with("actions/checkout@") {
            depths.insert(depth(value("fetch-depth"), value("fetch-tags")));
        }
        submodules |= value("submodules").is_some_and(|it| it != "false");
    }
    History { depths: depths.into_iter().collect(), submodules, ..History::default() }
}

/// The file of an action that lies in the source.
fn texts_of(
    action: &str,
    text_of: &dyn Fn(&str) -> Option<Vec<u8>>,
) -> impl Iterator<Item = String> {
    let names = ["action.yml", "action.yaml"].into_iter().filter(|_| action.starts_with("./"));
    let texts = names.filter_map(move |name| text_of(&format!("{action}/{name}")));
    texts.map(|text| String::from_utf8_lossy(&text).into_owned())
}

/// The depths of an action's file, of which nothing else matters here.
fn depths_named_in(text: &str) -> Vec<Depth> {
    let values = |name: &str| {
        let lines =
            text.lines().filter_map(|line| line.split_once(name)?.1.split(['#', ',', '}']).next());
        lines
            .map(|value| value.trim().trim_matches(['"', '\'']))
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    if !text.contains("actions/checkout@") {
        return Vec::new();
    }
    let tags = values("fetch-tags:").pop();
    let named = values("fetch-depth:");
    let named = named.iter().map(|value| depth(Some(value), tags.as_deref()));
    named.chain([depth(None, tags.as_deref())]).collect()
}

fn depth(commits: Option<&str>, tags: Option<&str>) -> Depth {
    let commits = match commits {
        None | Some("") => 1,
        Some(text) => text.parse().unwrap_or(0),
    };
    let tags = tags.is_some_and(|tags| !tags.is_empty() && !tags.eq_ignore_ascii_case("false"));
    if commits == 0 { Depth::ALL } else { Depth { commits, tags } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_depth_that_is_not_known_yet_is_all_history() {
        for (commits, tags, want) in [
            (None, None, Depth::COMMIT),
            (Some("0"), None, Depth::ALL),
            (Some("0"), Some("false"), Depth::ALL),
            (Some("${{ inputs.depth }}"), None, Depth::ALL),
            (Some("-1"), None, Depth::ALL),
            (Some("20"), Some("${{ inputs.tags }}"), Depth { commits: 20, tags: true }),
        ] {
            assert_eq!(depth(commits, tags), want, "{commits:?} {tags:?}");
        }
        let action =
            "runs:\n  steps:\n    - uses: actions/checkout@v4\n      with: {fetch-depth: 3}\n";
        let three = Depth { commits: 3, tags: false };
        assert_eq!(depths_named_in(action), [three, Depth::COMMIT]);
        assert_eq!(depths_named_in("fetch-depth: 3"), []);
    }
}
