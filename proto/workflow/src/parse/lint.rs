//! Warnings about workflows that are valid but unsafe, unportable or probably mistaken.

use super::context_references::Reference;
use super::name_suggestions::suggest_label;
use super::node_reader::{Reader, WARNINGS_MAX};
use super::yaml::SourcePosition;
use crate::action_reference::RemoteAction;
use crate::expression::LENGTH_MAX;
use crate::expression::template::has_expression;
use crate::job::StepSpec;

use super::lock_file::LOCK_FILE;

/// Context paths that anyone who can open a pull request or an issue controls. `*` matches any one
/// name.
const UNTRUSTED: &[&[&str]] = &[
    &["github", "head_ref"],
    &["github", "event", "issue", "title"],
    &["github", "event", "issue", "body"],
    &["github", "event", "pull_request", "title"],
    &["github", "event", "pull_request", "body"],
    &["github", "event", "pull_request", "head", "ref"],
    &["github", "event", "pull_request", "head", "label"],
    &["github", "event", "pull_request", "head", "repo", "default_branch"],
    &["github", "event", "comment", "body"],
    &["github", "event", "review", "body"],
    &["github", "event", "review_comment", "body"],
    &["github", "event", "discussion", "title"],
    &["github", "event", "discussion", "body"],
    &["github", "event", "pages", "*", "page_name"],
    &["github", "event", "commits", "*", "message"],
    &["github", "event", "commits", "*", "author", "email"],
    &["github", "event", "commits", "*", "author", "name"],
    &["github", "event", "head_commit", "message"],
    &["github", "event", "head_commit", "author", "email"],
    &["github", "event", "head_commit", "author", "name"],
    &["github", "event", "workflow_run", "head_branch"],
    &["github", "event", "workflow_run", "head_commit", "message"],
];

/// Warns about untrusted input that is interpolated into a script. Checks the references from index
/// `first` onwards.
pub(super) fn injections(reader: &mut Reader<'_>, first: usize) {
    let found: Vec<Reference> = reader.references[first..]
        .iter()
        .filter(|reference| reference.reaches_result && is_untrusted(reference))
        .cloned()
        .collect();
    for reference in found {
        let name = reference.path.join(".");
        let hint = match name.contains('*') {
            true => "pass the value through an environment variable in `env`".to_owned(),
            false => {
                format!(
                    "pass the value through an environment variable: \
                     `env: {{TEXT: '${{{{ {name} }}}}'}}`"
                )
            }
        };
        reader.warning(
            reference.place,
            format!(
                "`{name}` is untrusted input, and using it directly in a script allows script \
                 injection"
            ),
            hint,
        );
    }
}

fn is_untrusted(reference: &Reference) -> bool {
    UNTRUSTED.iter().any(|path| {
        path.len() == reference.path.len()
            && path.iter().zip(&reference.path).all(|(wanted, name)| {
                *wanted == "*" || wanted.eq_ignore_ascii_case(name) || name == "*"
            })
    })
}

/// Owners whose actions need no pinning, because they also publish GitHub's runner.
const TRUSTED_OWNERS: &[&str] = &["actions", "github"];

/// Warns about an action that is referenced by branch or tag and not pinned by a lock file. If the
/// lock file lists the workflow but not the action, this is an error instead.
pub(super) fn unpinned(reader: &mut Reader<'_>, place: SourcePosition, action: &RemoteAction) {
    if let Some(locked) = reader.locked {
        if !action.is_pinned() && !locked.contains_key(&action.locked_name()) {
            reader.error_with_hint(
                place,
                format!("`{action}` is not in {LOCK_FILE}, which lists this workflow"),
                "regenerate the lock file, or pin the action to a full 40-character commit SHA",
            );
        }
        return;
    }
    let trusted = TRUSTED_OWNERS.iter().any(|owner| owner.eq_ignore_ascii_case(&action.owner));
    if !trusted && !action.is_pinned() {
        reader.warning(
            place,
            format!("`{action}` is not pinned, so its code can change at any time"),
            "pin the action to a full 40-character commit SHA",
        );
    }
}

/// Warns if an action that the agent has built in is referenced by a tag or branch that probably
/// does not exist on GitHub. Steading never resolves that ref, so the mistake would only surface
/// when the workflow runs on GitHub.
pub(super) fn unreleased_ref(
    reader: &mut Reader<'_>,
    place: SourcePosition,
    action: &RemoteAction,
) {
    let name = action.reference.rsplit('/').next().unwrap_or_default();
    let is_release = name
        .split('-')
        .filter_map(|it| it.strip_prefix('v'))
        .any(|it| it.starts_with(|c: char| c.is_ascii_digit()));
    if !is_release && !["main", "master"].contains(&name) && !action.is_pinned() {
        reader.warning(
            place,
            format!(
                "`{action}` does not refer to a release; Steading runs its built-in action, \
                 but the step may fail on GitHub"
            ),
            "use a release tag such as `v4`, or a full 40-character commit SHA",
        );
    }
}

/// Warns about a likely typo in a standard runner label. On a farm, such a job would stay queued
/// for a day.
pub(super) fn mistyped_label(reader: &mut Reader<'_>, place: SourcePosition, label: &str) {
    if let Some(meant) = suggest_label(label) {
        let message = format!("`{label}` is not a standard GitHub runner label");
        reader.warning(place, message, format!("did you mean `{meant}`?"));
    }
}

/// Warns about a script that is too long for GitHub. GitHub compiles a script with expressions into
/// one `format` call, which is subject to the expression length limit.
pub(super) fn script_too_long(reader: &mut Reader<'_>, place: SourcePosition, script: &str) {
    if script.chars().count() > LENGTH_MAX && has_expression(script) {
        reader.warning(
            place,
            format!(
                "GitHub rejects a script that contains an expression and has more than \
                 {LENGTH_MAX} characters"
            ),
            "move the expressions to `env`, or move the script to a file",
        );
    }
}

/// Warns about an out-of-range number in a cron field.
pub(super) fn cron_out_of_range(reader: &mut Reader<'_>, place: SourcePosition, cron: &str) {
    let fields = [
        ("minute", 0..=59),
        ("hour", 0..=23),
        ("day", 1..=31),
        ("month", 1..=12),
        ("weekday", 0..=7),
    ];
    for (field, (name, range)) in cron.split_whitespace().zip(fields) {
        // Ignore the step value after a slash.
        let ends =
            field.split(',').flat_map(|it| it.split('/').take(1)).flat_map(|it| it.split('-'));
        if let Some(number) = ends.flat_map(str::parse::<u32>).find(|it| !range.contains(it)) {
            let message = format!("schedule `{cron}` never runs: there is no {name} {number}");
            reader.warning(
                place,
                message,
                format!("expected {} to {}", range.start(), range.end()),
            );
        }
    }
}

/// Warns about a `workflow_call` secret named `GITHUB_TOKEN`.
pub(super) fn reserved_secret(reader: &mut Reader<'_>, place: SourcePosition, secret: &str) {
    if secret.eq_ignore_ascii_case("github_token") {
        let message = format!("GitHub rejects a secret named `{secret}`");
        reader.warning(
            place,
            message,
            "remove the secret; a called workflow receives this token automatically",
        );
    }
}

/// Finds references to members of `context` that are not in `known`. Checks the references from
/// index `first` onwards.
pub(super) fn unknown(
    reader: &Reader<'_>,
    first: usize,
    context: &str,
    known: &[&str],
) -> Vec<(SourcePosition, String)> {
    let is_known = |name: &str| name == "*" || known.iter().any(|it| it.eq_ignore_ascii_case(name));
    let of_context = reader.references[first..].iter().filter(|it| it.path[0] == context);
    let named = of_context.filter_map(|it| Some((it.place, it.path.get(1)?.clone())));
    named.filter(|(_, name)| !is_known(name)).take(WARNINGS_MAX).collect()
}

/// Warns about `steps.*` references to IDs that are not in `steps`. Checks the references from
/// index `first` onwards.
pub(super) fn unknown_steps<'a>(
    reader: &mut Reader<'_>,
    first: usize,
    steps: impl Iterator<Item = &'a StepSpec>,
) {
    for (place, name) in unknown(reader, first, "steps", &Vec::from_iter(steps.map(|it| &*it.id))) {
        let message = format!("`steps.{name}` is always empty: no step has the id `{name}`");
        reader.warning(place, message, "set `id` on the step that you want to reference");
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn warns_about_workflows_that_github_would_not_run() {
        let long = "x".repeat(21_000);
        for (on, script, want) in [
            ("schedule: [cron: '*/90 0-23 1,31 JAN-12 0-7']", "a", ""),
            ("schedule: [cron: '0 24 * * *']", "a", "there is no hour 24"),
            ("schedule: [cron: '1,5-60/2 0 * * *']", "a", "there is no minute 60"),
            ("schedule: [cron: '0 0 0 * *']", "a", "there is no day 0"),
            ("workflow_call: {secrets: {token: }}", "a", ""),
            ("workflow_call: {secrets: {GITHUB_TOKEN: }}", "a", "named `GITHUB_TOKEN`"),
            ("push: ", &format!("a {long}"), ""),
            ("push: ", &format!("${{{{ github.sha }}}} {long}"), "more than 21000 characters"),
        ] {
            let text =
                format!("on: {{{on}}}\njobs: {{a: {{runs-on: x, steps: [run: '{script}']}}}}");
            let warnings = crate::parse("ci.yml", text.as_bytes(), None).unwrap().warnings;
            let told = String::from_iter(warnings.into_iter().map(|it| it.message));
            assert!(told.ends_with(want) && told.is_empty() == want.is_empty(), "{on}: {told}");
        }
    }
}
