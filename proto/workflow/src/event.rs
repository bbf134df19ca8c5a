//! Matches events against a workflow's `on:` filters, and detects events that carry untrusted code.

use serde_json::Value;

use crate::glob::Pattern;
use crate::workflow::Trigger;

/// Dependabot's login. Its runs are untrusted, because they run dependencies that nobody reviewed.
pub const DEPENDABOT: &str = "dependabot[bot]";

/// Whether a GitHub, Gitea or Forgejo payload refers to code from a fork, from Dependabot or from
/// an AGit pull request. `repository` is used as the base repository if the payload names none.
pub fn is_untrusted(payload: &Value, repository: &str) -> bool {
    let text = |pointer| payload.pointer(pointer).and_then(Value::as_str);
    if text("/pull_request/user/login") == Some(DEPENDABOT) || is_agit_pull_request(payload) {
        return true;
    }
    let head = payload.pointer("/pull_request/head/repo");
    let Some(head) = head.or_else(|| payload.pointer("/workflow_run/head_repository")) else {
        return false;
    };
    let base = text("/pull_request/base/repo/full_name").or_else(|| text("/repository/full_name"));
    // Compare repository names, because the base repository may itself be a fork. A deleted head
    // repository is `null`.
    let name = head["full_name"].as_str();
    name.is_none_or(|name| !name.eq_ignore_ascii_case(base.unwrap_or(repository)))
}

/// Whether the payload's pull request was pushed without a fork or a branch (the AGit flow). Gitea
/// and Forgejo allow this for anyone with read access, and report the base repository as the head
/// repository.
pub fn is_agit_pull_request(payload: &Value) -> bool {
    let it = &payload["pull_request"];
    it["head"]["ref"].as_str().is_some_and(|name| name.starts_with("refs/pull/")) || it["flow"] == 1
}

/// The properties of an event that `on:` filters can match.
#[derive(Clone, Copy, Debug, Default)]
pub struct Event<'a> {
    /// The event name, such as `push` or `pull_request`.
    pub name: &'a str,
    /// The activity type (`action` in the payload). Empty if unknown, which matches any filter.
    pub activity: &'a str,
    /// The full ref, such as `refs/heads/main`. For a pull request, this is the base branch. Empty
    /// if unknown, which matches any filter.
    pub git_ref: &'a str,
    /// The changed paths, relative to the repository root. `None` if unknown, which matches any
    /// filter.
    pub changed: Option<&'a [String]>,
    /// For `workflow_run` events, the name of the workflow that ran.
    pub workflow: &'a str,
}

/// The reason why an event does not trigger a workflow.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoMatch {
    #[error("the workflow has no `{0}` trigger")]
    Event(String),
    #[error("the workflow is not triggered by the activity type `{0}`")]
    Activity(String),
    #[error("the workflow's branch filter excludes `{0}`")]
    Branch(String),
    #[error("the workflow's `push` trigger only matches tags, and `{0}` is a branch")]
    NoTag(String),
    #[error("the workflow's tag filter excludes `{0}`")]
    Tag(String),
    #[error("the workflow's path filter excludes all changed files")]
    Paths,
    #[error("the workflow's `workflow_run` trigger does not list `{0}`")]
    Workflow(String),
}

/// The activity types that match a pull request trigger without a `types` filter.
pub const DEFAULT_PULL_REQUEST_TYPES: &[&str] = &["opened", "synchronize", "reopened"];

/// Checks whether `event` starts a workflow with these triggers. As on GitHub, every filter must
/// accept the event, and the last matching pattern in a list wins.
///
/// # Errors
///
/// Identifies the filter that rejected the event.
pub fn matches(event: &Event<'_>, triggers: &[Trigger]) -> Result<(), NoMatch> {
    let named = triggers.iter().find(|trigger| trigger.event == event.name);
    let trigger = named.ok_or_else(|| NoMatch::Event(event.name.to_owned()))?;
    let filters = Filters(trigger);
    filters.activity(event)?;
    filters.workflow(event)?;
    let is_tag = filters.git_ref(event)?;
    // GitHub does not apply path filters to tags.
    if !is_tag {
        filters.paths(event)?;
    }
    Ok(())
}

struct Filters<'a>(&'a Trigger);

impl Filters<'_> {
    fn activity(&self, event: &Event<'_>) -> Result<(), NoMatch> {
        let is_pull_request = matches!(event.name, "pull_request" | "pull_request_target");
        let good = match self.0.filter("types") {
            _ if event.activity.is_empty() => true,
            Some(types) => types.iter().any(|one| one == event.activity),
            None => !is_pull_request || DEFAULT_PULL_REQUEST_TYPES.contains(&event.activity),
        };
        if good { Ok(()) } else { Err(NoMatch::Activity(event.activity.to_owned())) }
    }

    fn workflow(&self, event: &Event<'_>) -> Result<(), NoMatch> {
        let workflows = self.0.filter("workflows").filter(|_| !event.workflow.is_empty());
        match workflows {
            Some(names) if !names.iter().any(|name| name == event.workflow) => {
                Err(NoMatch::Workflow(event.workflow.to_owned()))
            }
            _ => Ok(()),
        }
    }

    /// Applies the branch and tag filters. Returns `Ok(true)` if the accepted ref is a tag.
    fn git_ref(&self, event: &Event<'_>) -> Result<bool, NoMatch> {
        let (branches, tags) = (FilterPair::of(self, "branches"), FilterPair::of(self, "tags"));
        if let Some(tag) = event.git_ref.strip_prefix("refs/tags/") {
            // A trigger that has only branch filters does not match tags.
            let good = if tags.is_unset() { branches.is_unset() } else { tags.accepts(tag) };
            return if good { Ok(true) } else { Err(NoMatch::Tag(tag.to_owned())) };
        }
        let branch = event.git_ref.strip_prefix("refs/heads/").unwrap_or(event.git_ref);
        match branch {
            "" => Ok(false),
            _ if branches.is_unset() && !tags.is_unset() => Err(NoMatch::NoTag(branch.to_owned())),
            _ if branches.accepts(branch) => Ok(false),
            _ => Err(NoMatch::Branch(branch.to_owned())),
        }
    }

    fn paths(&self, event: &Event<'_>) -> Result<(), NoMatch> {
        let paths = FilterPair::of(self, "paths");
        let Some(changed) = event.changed.filter(|_| !paths.is_unset()) else { return Ok(()) };
        if changed.iter().any(|path| paths.accepts(path)) { Ok(()) } else { Err(NoMatch::Paths) }
    }
}

/// The patterns of a filter such as `branches`, and of its counterpart such as `branches-ignore`.
struct FilterPair {
    included: Option<Vec<Pattern>>,
    ignored: Option<Vec<Pattern>>,
}

impl FilterPair {
    fn of(filters: &Filters<'_>, name: &str) -> Self {
        let patterns = |name: &str| {
            let patterns = filters.0.filter(name)?;
            Some(patterns.iter().map(|pattern| Pattern::new(pattern)).collect())
        };
        Self { included: patterns(name), ignored: patterns(&format!("{name}-ignore")) }
    }

    fn is_unset(&self) -> bool {
        self.included.is_none() && self.ignored.is_none()
    }

    fn accepts(&self, name: &str) -> bool {
        self.included.as_ref().is_none_or(|patterns| fits(patterns, name))
            && !self.ignored.as_ref().is_some_and(|patterns| fits(patterns, name))
    }
}

/// Whether the pattern list includes `name`. The last matching pattern wins.
fn fits(patterns: &[Pattern], name: &str) -> bool {
    let last = patterns.iter().rev().find(|pattern| pattern.is_match(name));
    last.is_some_and(|pattern| !pattern.excludes)
}

/// The refs whose caches a run may read, given its `github` context: the run's own ref, the base
/// branch of its pull request, and the default branch. The list is in that order, without
/// duplicates.
pub fn cache_refs(github: &Value) -> Vec<String> {
    let text = |at: &str| github.pointer(at).and_then(|value| value.as_str()).unwrap_or("");
    let mut refs = vec![text("/ref").to_owned()];
    for branch in [text("/base_ref"), text("/event/repository/default_branch")] {
        let branch = format!("refs/heads/{branch}");
        if !branch.ends_with('/') && !refs.contains(&branch) {
            refs.push(branch);
        }
    }
    refs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_of_branches_and_tags() {
        for (on, wanted) in [
            ("push", "main:yes x/y:yes v1:yes"),
            ("push: {branches: [main]}", "main:yes x/y:branch v1:tag"),
            ("push: {tags: [v*]}", "main:no-tag x/y:no-tag v1:yes"),
            ("push: {branches: [main], tags: [w*]}", "main:yes x/y:branch v1:tag"),
            ("push: {branches-ignore: [x/**]}", "main:yes x/y:branch v1:tag"),
            ("push: {tags-ignore: [w*]}", "main:no-tag x/y:no-tag v1:yes"),
            ("push: {branches: ['**', '!x/**']}", "main:yes x/y:branch"),
            ("push: {branches: ['**', '!x/**', x/y]}", "main:yes x/y:yes x/z:branch"),
            ("push: {branches: ['!x/**', '**']}", "main:yes x/y:yes"),
            ("push: {branches: ['!x/**']}", "main:branch x/y:branch"),
            ("pull_request", "main:event"),
        ] {
            for case in wanted.split(' ') {
                let (name, wanted) = case.split_once(':').unwrap();
                let folder = if name.starts_with('v') { "tags" } else { "heads" };
                let git_ref = format!("refs/{folder}/{name}");
                let event = Event { name: "push", git_ref: &git_ref, ..Event::default() };
                assert_eq!(match_outcome(&event, on), wanted, "{on}: {case}");
            }
        }
    }

    #[test]
    fn filters_of_paths() {
        for (on, changed, wanted) in [
            ("push: {paths: [src/**]}", "src/a", "yes"),
            ("push: {paths: [src/**]}", "README.md src/a/b", "yes"),
            ("push: {paths: [src/**]}", "README.md", "paths"),
            ("push: {paths: [src/**]}", "", "paths"),
            ("push: {paths: ['src/**', '!src/docs/**']}", "src/docs/a", "paths"),
            ("push: {paths: ['src/**', '!src/docs/**']}", "src/docs/a src/b", "yes"),
            ("push: {paths-ignore: ['docs/**', '*.md']}", "docs/a README.md", "paths"),
            ("push: {paths-ignore: ['docs/**', '*.md']}", "docs/a README.md b", "yes"),
            ("push: {branches: [x], paths: [src/**]}", "src/a", "branch"),
            ("push: {branches: [main], paths: [src/**]}", "src/a", "yes"),
        ] {
            let changed: Vec<String> = changed.split_whitespace().map(str::to_owned).collect();
            let event = Event {
                name: "push",
                git_ref: "refs/heads/main",
                changed: Some(&changed),
                ..Event::default()
            };
            assert_eq!(match_outcome(&event, on), wanted, "{on}: {changed:?}");
            let unknown = Event { changed: None, ..event };
            let other = if wanted == "paths" { "yes" } else { wanted };
            assert_eq!(match_outcome(&unknown, on), other, "{on}: not known");
        }
        let tag =
            Event { name: "push", git_ref: "refs/tags/v1", changed: Some(&[]), ..Event::default() };
        assert_eq!(match_outcome(&tag, "push: {paths: [src/**]}"), "yes");
    }

    #[test]
    fn filters_of_activities_and_workflows() {
        for (on, name, activity, workflow, wanted) in [
            ("pull_request", "pull_request", "opened", "", "yes"),
            ("pull_request", "pull_request", "closed", "", "activity"),
            ("pull_request", "pull_request", "", "", "yes"),
            ("pull_request: {types: [closed]}", "pull_request", "closed", "", "yes"),
            ("pull_request: {types: [closed]}", "pull_request", "opened", "", "activity"),
            ("issues", "issues", "closed", "", "yes"),
            ("workflow_run: {workflows: [CI]}", "workflow_run", "completed", "CI", "yes"),
            ("workflow_run: {workflows: [CI]}", "workflow_run", "completed", "Ci", "workflow"),
        ] {
            let event = Event { name, activity, workflow, ..Event::default() };
            assert_eq!(match_outcome(&event, on), wanted, "{on}: {activity} {workflow}");
        }
    }

    /// Returns the name of the filter that rejects the event, or "yes" if the event matches.
    fn match_outcome(event: &Event<'_>, on: &str) -> &'static str {
        let on = if on.contains(':') { format!("{{{on}}}") } else { on.to_owned() };
        let text = format!("on: {on}\njobs: {{a: {{runs-on: x, steps: []}}}}\n");
        let parsed = crate::parse("ci.yml", text.as_bytes(), None).unwrap();
        match matches(event, &parsed.pipeline.on) {
            Ok(()) => "yes",
            Err(NoMatch::Event(_)) => "event",
            Err(NoMatch::Activity(_)) => "activity",
            Err(NoMatch::Branch(_)) => "branch",
            Err(NoMatch::NoTag(_)) => "no-tag",
            Err(NoMatch::Tag(_)) => "tag",
            Err(NoMatch::Paths) => "paths",
            Err(NoMatch::Workflow(_)) => "workflow",
        }
    }
}
