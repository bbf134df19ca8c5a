//! Synthetic events: chooses the event for a run, builds a payload in GitHub's format, and checks
//! whether the event would trigger the workflow on GitHub.
//!
//! # Design
//!
//! A synthetic pull request has the ref `refs/pull/0/merge` and no number in its payload. With the
//! branch's ref, the run would include the branch's deployment jobs. With a real number, an action
//! that has a token could write to a real pull request.
//!
//! If a workflow does not run on `push`, `stead run` simulates another event from `on:`.
//! `stead submit` does not, because the event affects the run's trust level.

#[cfg(test)]
pub mod tests;
pub mod user_payload;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use steading_cas::source::GitDirs;
use steading_proto::v1;
use steading_workflow::Trigger;
use steading_workflow::event::{self, NoMatch};

use crate::ui::exit::Failure;
use crate::ui::output;
use crate::{args, workflow_files};

/// The all-zero SHA that GitHub uses when there is no previous commit.
const NULL_SHA: &str = "0000000000000000000000000000000000000000";

/// The `git log` format for the commit fields in a payload.
const COMMIT_FORMAT: &str = "--format=%H%x00%T%x00%cI%x00%an%x00%ae%x00%cn%x00%ce%x00%B";
const COMMIT_FIELDS: usize = 8;

/// Limits on the commits in a push payload. Workflows often put the whole event into an environment
/// variable, which Linux limits to 128 KiB.
const COMMITS_MAX: usize = 100;
const COMMITS_BYTES_MAX: usize = 32 << 10;

/// The `git for-each-ref` format: the ref's name, its symbolic target, and the fields of
/// [`COMMIT_FORMAT`].
const REF_FORMAT: &str = "--format=%(refname)%00%(symref)%00%(objectname)%00%(tree)%00\
    %(committerdate:iso-strict)%00%(authorname)%00%(authoremail:trim)%00%(committername)%00\
    %(committeremail:trim)%00%(contents)%00";
const REF_FIELDS: usize = 10;

/// The ref of a synthetic pull request. No real pull request has the number 0, so an action cannot
/// write to one by accident.
const PULL_REQUEST_REF: &str = "refs/pull/0/merge";

const DISPATCH: &str = "workflow_dispatch";
const CALL: &str = "workflow_call";

/// Events for which a useful payload can be synthesized, in order of preference for the default
/// event.
const SYNTHESIZED_EVENTS: [&str; 7] =
    ["push", "pull_request", DISPATCH, "schedule", "release", "pull_request_target", CALL];

/// The event that the user specified for a run.
#[derive(Clone, Debug, Default)]
pub struct Event {
    pub name: Option<String>,
    /// Path of a JSON file with the event's payload.
    pub payload: Option<PathBuf>,
    /// True for `stead run`, which simulates the event. False for `stead submit`, which usually
    /// passes on a real event from a CI system.
    pub is_simulated: bool,
}

pub fn event_name(
    (event, payload): (&Event, &[u8]),
    args: &args::Submission,
    on: &[Trigger],
) -> Result<String, Failure> {
    let has = |name: &str| on.iter().any(|it| it.event == name);
    // A manually triggered workflow relies on its inputs. Under `push`, an input such as `dry-run`
    // would be empty regardless of its default.
    let is_manual = on.iter().all(|it| [DISPATCH, CALL].contains(&&*it.event));
    let default = match is_manual || !args.inputs.is_empty() {
        true if has(CALL) && !has(DISPATCH) => {
            if args.pipeline.is_none() && !args.jobs.is_empty() && args.inputs.is_empty() {
                output::eprint_wrapped(
                    "note: running the reusable workflow on its own, with default inputs; to use \
                     the inputs of a calling job, pass that job to `--job`\n",
                );
            }
            CALL
        }
        true => DISPATCH,
        // Simulate one of the workflow's own events. Under `push`, the payload would lack the
        // fields that the steps read, and checks on those fields would pass without checking
        // anything.
        false
            if event.is_simulated && payload.is_empty() && event.name.is_none() && !has("push") =>
        {
            let asks =
                |it: &Trigger| it.inputs.iter().any(|it| it.required && it.default.is_none());
            let rank = |it: &&Trigger| SYNTHESIZED_EVENTS.iter().position(|name| *name == it.event);
            let first = on.iter().min_by_key(|it| (asks(it), rank(it).unwrap_or(usize::MAX)));
            let name = first.map_or("push", |it| &it.event);
            output::eprint_wrapped(format!(
                "note: the workflow does not run on `push`; simulating `{name}` instead\n"
            ));
            name
        }
        false => "push",
    };
    let name = event.name.as_deref().unwrap_or(default);
    if event.name.is_none() && name == "push" {
        // Reject a payload of another event. Treating it as a push would skip pull request checks
        // and could run deployment jobs.
        let payload: Value = serde_json::from_slice(payload).unwrap_or_default();
        let kinds = ["pull_request", "release", "merge_group", "workflow_run", "schedule"]
            .map(|it| (it, it));
        let mut kinds = kinds.into_iter().chain([("inputs", DISPATCH), ("action", "NAME")]);
        if let Some((key, kind)) = kinds.find(|(key, _)| payload.get(key).is_some()) {
            return Err(Failure::usage(format!(
                "the event payload has the field `{key}`, which a `push` payload does not have\n  \
                 hint: specify the event with `--event {kind}`"
            )));
        }
    }
    if name.is_empty() || name.contains(|c: char| !(c.is_ascii_lowercase() || c == '_')) {
        return Err(Failure::usage(format!(
            "invalid event name `{name}`\n  \
             hint: --event expects a name such as `push`; pass a payload file with --event-payload"
        )));
    }
    if let Some(form) =
        on.iter().find(|it| event.is_simulated && name == DISPATCH && it.event == name)
    {
        user_payload::check_inputs(payload, form)?;
    }
    Ok(name.to_owned())
}

/// The information from the source's Git repository that is needed to synthesize a payload.
#[derive(Debug, Default)]
pub struct GitInfo {
    /// The ref prefix of the forge's branches, usually `refs/remotes/origin/`.
    remote: String,
    default_branch: Option<String>,
    /// The checked-out branch, used as a fallback for the default branch. Set only if the
    /// repository has no remotes, because a clone may have fetched only a feature branch.
    branch: Option<String>,
    /// The checked-out branch, if any.
    checked_out: Option<String>,
    /// The commit that is being built, in the format of a push payload.
    head: Option<Value>,
    /// The name of the default branch, if that branch points to the commit that is being built.
    default_branch_at_head: Option<String>,
    /// The base branch of a pull request, if it is not the default branch.
    base_branch: Option<String>,
    /// The commit of the base branch. The remote's branch is preferred over the local branch.
    base_commit: Option<String>,
    /// If the checked-out branch has unpushed commits, its ref and its last pushed commit.
    pushed: Option<(String, String)>,
    /// The unpushed commits, oldest first.
    commits: Vec<Value>,
}

impl GitInfo {
    /// The email address of the commit's author, or an empty string if there is no commit.
    pub fn author(&self) -> String {
        self.head
            .as_ref()
            .and_then(|it| it["author"]["email"].as_str())
            .unwrap_or_default()
            .to_owned()
    }

    /// Reads the information for `commit`, or for `HEAD` if `commit` is empty.
    ///
    /// If a branch is checked out, this usually needs only one `git` process. Each process adds
    /// about 2 ms to every run.
    pub fn read(source: &Path, commit: &str, remote: &str) -> Self {
        let there = format!("refs/remotes/{remote}/");
        let [head_there, main, master] = ["HEAD", "main", "master"].map(|it| there.clone() + it);
        // Refs that indicate the default branch, most reliable first.
        let defaults = [&head_there, "refs/heads/main", "refs/heads/master", &main, &master];
        let head = head(source).filter(|_| commit.is_empty()).unwrap_or_default();
        let branch = head.trim_end().strip_prefix("ref: ");
        let remote = branch.map(|it| it.replacen("refs/heads/", &there, 1));
        let own = Vec::from_iter(branch.into_iter().chain(remote.as_deref()));
        let ask = [&["for-each-ref", REF_FORMAT, "--"], &defaults[..], &own].concat();
        let found = git(source, &ask).unwrap_or_default();
        let fields: Vec<&str> = found.split('\0').collect();
        let row = |name: &str| {
            fields.as_chunks::<REF_FIELDS>().0.iter().find(|row| row[0].trim() == name)
        };
        let default_branch = defaults.into_iter().find_map(|name| {
            let name = Some(row(name)?[1]).filter(|it| !it.is_empty()).unwrap_or(name);
            let name = name.strip_prefix(&there).unwrap_or(name);
            Some(name.trim_start_matches("refs/heads/").to_owned())
        });
        // Fall back to `git log` if the commit is not valid UTF-8, because `git for-each-ref` does
        // not convert encodings.
        let own = branch.and_then(row).filter(|_| !found.contains(char::REPLACEMENT_CHARACTER));
        let head = own.and_then(|row| commit_of(&row[2..])).or_else(|| {
            let commit = if commit.is_empty() { "HEAD" } else { commit };
            let ask = [
                "log",
                "-1",
                "--no-show-signature",
                "--encoding=UTF-8",
                COMMIT_FORMAT,
                commit,
                "--",
            ];
            commit_of(&git(source, &ask)?.split('\0').collect::<Vec<_>>())
        });
        let is_at =
            |name: &str| row(name).zip(head.as_ref()).is_some_and(|(row, it)| it["id"] == row[2]);
        let at_default = default_branch.clone().filter(|name| {
            is_at(&format!("refs/heads/{name}")) || is_at(&format!("{there}{name}"))
        });
        let commit_at = |name: &str| Some(row(name)?[2].to_owned());
        let base = default_branch.as_ref().and_then(|name| {
            let names =
                [format!("{there}{name}"), head_there.clone(), format!("refs/heads/{name}")];
            names.iter().find_map(|it| commit_at(it))
        });
        let is_earlier =
            |it: &String| git(source, &["merge-base", "--is-ancestor", it, "HEAD"]).is_some();
        let pushed =
            remote.filter(|it| !is_at(it)).and_then(|it| commit_at(&it)).filter(is_earlier);
        let commits = pushed.as_ref().map(|it| commits_since(source, it)).unwrap_or_default();
        let pushed = branch.map(str::to_owned).zip(pushed);
        let checked_out = branch.map(|it| it.trim_start_matches("refs/heads/").to_owned());
        let branch =
            checked_out.clone().filter(|_| default_branch.is_none() && !has_remotes(source));
        let target = None;
        Self {
            remote: there,
            default_branch,
            branch,
            checked_out,
            head,
            default_branch_at_head: at_default,
            base_branch: target,
            base_commit: base,
            pushed,
            commits,
        }
    }

    /// Chooses another base branch for a synthetic pull request if the workflow's branch filter
    /// excludes the default branch.
    ///
    /// The new base is the first existing branch that the filter names literally and accepts. If
    /// there is no such branch, the base stays unchanged and the function returns a note for the
    /// user.
    pub fn choose_base_branch(
        &mut self,
        source: &Path,
        name: &str,
        on: &[Trigger],
    ) -> Option<String> {
        let takes = |git_ref: &str| {
            event::matches(&event::Event { name, git_ref, ..Default::default() }, on).is_ok()
        };
        let default = self.default_name();
        if takes(&default) || on.iter().all(|it| it.event != name) {
            return None;
        }
        let commit_of = |branch: &String| Some((branch.clone(), self.commit_of(source, branch)?));
        let named = on.iter().filter(|it| it.event == name).filter_map(|it| it.filter("branches"));
        // Glob patterns are skipped, because they do not resolve to a commit.
        let Some((target, commit)) = named.flatten().filter(|it| takes(it)).find_map(commit_of)
        else {
            return Some(format!(
                "the pull request's base branch is `{default}`, which the workflow's branch filter \
                 excludes; set a different base with --event-payload"
            ));
        };
        (self.base_branch, self.base_commit) = (Some(target), Some(commit));
        None
    }

    /// Sets the pull request's base branch, even if that branch does not exist.
    pub fn set_base_branch(&mut self, source: &Path, branch: &str) {
        (self.base_branch, self.base_commit) =
            (Some(branch.to_owned()), self.commit_of(source, branch));
    }

    fn commit_of(&self, source: &Path, branch: &str) -> Option<String> {
        let names = [&self.remote, "refs/heads/"].map(|it| format!("{it}{branch}"));
        let said = names.iter().find_map(|it| git(source, &["show-ref", "--hash", "--verify", it]));
        Some(said?.trim_end().to_owned())
    }

    fn default_name(&self) -> String {
        self.default_branch.as_deref().or(self.branch.as_deref()).unwrap_or("main").to_owned()
    }

    /// Whether the base branch already contains `commit`, so that a pull request would have no
    /// changes.
    pub fn is_in_base(&self, source: &Path, commit: &str) -> bool {
        let has = |base: &String| git(source, &["merge-base", "--is-ancestor", "--", commit, base]);
        self.base_commit.as_ref().and_then(has).is_some()
    }

    /// The ref to use for a detached `HEAD`, which is common in CI systems.
    ///
    /// The default branch is used only if it points to the same commit, because jobs often deploy
    /// based on the ref.
    pub fn detached_ref(&self) -> String {
        format!("refs/heads/{}", self.default_branch_at_head.as_deref().unwrap_or("detached"))
    }
}

/// Returns the commits after `before`, oldest first. Keeps only the newest commits that fit into a
/// payload.
fn commits_since(source: &Path, before: &str) -> Vec<Value> {
    let (most, range) = (format!("-{COMMITS_MAX}"), format!("{before}..HEAD"));
    let ask = [
        "log",
        "-z",
        &most,
        "--no-show-signature",
        "--encoding=UTF-8",
        COMMIT_FORMAT,
        &range,
        "--",
    ];
    let said = git(source, &ask).unwrap_or_default();
    let (fields, mut bytes) = (Vec::from_iter(said.split('\0')), 0);
    let commits = fields.chunks(COMMIT_FIELDS).filter_map(commit_of).take_while(|it| {
        bytes += it.to_string().len();
        bytes <= COMMITS_BYTES_MAX
    });
    let mut commits = Vec::from_iter(commits);
    commits.reverse();
    commits
}

fn commit_of(fields: &[&str]) -> Option<Value> {
    let [id, tree, time, author, author_email, committer, committer_email, message] = fields else {
        return None;
    };
    Some(json!({
        "id": id,
        "tree_id": tree,
        "distinct": true,
        "message": message.trim_end(),
        "timestamp": time,
        "author": { "name": author, "email": author_email },
        "committer": { "name": committer, "email": committer_email },
    }))
}

/// Returns the ref for a synthetic pull request or release whose payload has no ref.
///
/// These events must not use the checked-out branch, because jobs often deploy based on the ref.
pub fn synthetic_ref(request: &v1::SubmitRequest, source: &Path) -> Option<String> {
    let payload = serde_json::from_slice(&request.event_payload).unwrap_or_default();
    match &*request.event_name {
        name if payload_ref(name, &request.event_payload).is_some() => None,
        "pull_request" if !is_merged(&payload) => Some(PULL_REQUEST_REF.to_owned()),
        "release" => tag_at(source, &request.sha),
        _ => None,
    }
}

fn is_merged(payload: &Value) -> bool {
    payload["action"] == "closed" && payload["pull_request"]["merged"] == true
}

/// Returns `refs/tags/NAME` if `HEAD` is detached and the commit has a tag. An empty `commit` means
/// `HEAD`.
pub fn tag(source: &Path, commit: &str) -> Option<String> {
    head(source).filter(|head| !head.starts_with("ref: "))?;
    tag_at(source, commit)
}

fn tag_at(source: &Path, commit: &str) -> Option<String> {
    let commit = if commit.is_empty() { "HEAD" } else { commit };
    let name = git(source, &["describe", "--tags", "--exact-match", commit])?;
    Some(format!("refs/tags/{}", name.trim_end()))
}

fn has_remotes(source: &Path) -> bool {
    git(source, &["remote"]).is_some_and(|names| !names.is_empty())
}

/// Returns the value of `HEAD` in the format of Git's `HEAD` file.
fn head(source: &Path) -> Option<String> {
    let file = GitDirs::of(workflow_files::repository_root(source)?).own.join("HEAD");
    let text = std::fs::read_to_string(file).ok()?;
    // In a repository that uses reftable, the file always contains this placeholder, so query Git
    // instead.
    if text.trim_end() != "ref: refs/heads/.invalid" {
        return Some(text);
    }
    let branch = git(source, &["symbolic-ref", "--quiet", "HEAD"]);
    branch.map(|it| format!("ref: {it}")).or_else(|| git(source, &["rev-parse", "HEAD"]))
}

/// Runs `git` in `folder` and returns its stdout. Returns `None` if `folder` is not in a repository
/// or the command fails.
pub fn git(folder: &Path, arguments: &[&str]) -> Option<String> {
    workflow_files::repository_root(folder)?;
    let mut command = Command::new("git");
    command.arg("-C").arg(folder).args(arguments).stdin(Stdio::null()).stderr(Stdio::null());
    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Synthesizes an event payload in GitHub's format from the request and the Git repository.
pub fn payload(request: &v1::SubmitRequest, known: GitInfo, on: &[Trigger]) -> Value {
    let default_branch = known.default_name();
    let detached = known.head.as_ref().map(|_| known.detached_ref());
    // For a merged pull request and for `pull_request_target`, the run's ref is the base branch
    // instead of the head branch.
    let is_base =
        payload_ref(&request.event_name, &request.event_payload).as_ref() == Some(&request.r#ref);
    let said = request.r#ref.strip_prefix("refs/heads/").filter(|_| !is_base);
    let branch = (said.or(known.checked_out.as_deref()))
        .or_else(|| detached.as_ref()?.strip_prefix("refs/heads/"));
    let tag = request.r#ref.strip_prefix("refs/tags/");
    let head = known.head.unwrap_or_else(|| json!({ "id": request.sha, "message": "" }));
    let (owner, name) = request.repository.split_once('/').unwrap_or(("", &request.repository));
    let mut payload = json!({
        "repository": {
            "name": name,
            "full_name": request.repository,
            "owner": { "login": owner, "name": owner },
            "default_branch": default_branch,
        },
        "sender": { "login": request.actor },
    });
    let before = known.pushed.filter(|it| it.0 == request.r#ref).map(|it| it.1);
    let commits = Some(known.commits).filter(|it| before.is_some() && !it.is_empty());
    let more = match request.event_name.as_str() {
        "push" => json!({
            "ref": request.r#ref,
            "before": before.as_deref().unwrap_or(NULL_SHA),
            "after": request.sha,
            "created": false,
            "deleted": false,
            "forced": false,
            "commits": commits.unwrap_or_else(|| vec![head.clone()]),
            "head_commit": head,
            "pusher": { "name": request.actor },
        }),
        "workflow_dispatch" => json!({ "ref": request.r#ref, "inputs": request.inputs }),
        // Omit the pull request's source repository, because that field would affect the run's
        // trust level.
        "pull_request" | "pull_request_target" => json!({ "pull_request": {
            "head": { "ref": branch.unwrap_or("main"), "sha": request.sha },
            // Include the base commit. Without it, `git diff BASE...HEAD` would find no changes,
            // and checks of the changed files would always pass.
            "base": { "ref": known.base_branch.unwrap_or(default_branch), "sha": known.base_commit.as_deref().unwrap_or(NULL_SHA) },
        } }),
        "release" if tag.is_some() => json!({ "release": { "tag_name": tag } }),
        "schedule" => {
            let cron = on.iter().find_map(|it| it.filter("cron")?.first());
            cron.map_or_else(|| json!({}), |cron| json!({ "schedule": cron }))
        }
        _ => json!({}),
    };
    if let (Value::Object(payload), Value::Object(more)) = (&mut payload, more) {
        payload.extend(more);
    }
    payload
}

/// Returns a note for the user if the event needs details that neither [`payload`] nor the request
/// provides.
pub fn missing_details_note(request: &v1::SubmitRequest) -> Option<String> {
    let (name, has_payload) = (&*request.event_name, !request.event_payload.is_empty());
    match name {
        _ if payload_ref(name, &request.event_payload).is_some() => None,
        "release" if !request.r#ref.starts_with("refs/tags/") => {
            Some("the `release` event has no tag; pass `--ref refs/tags/NAME`".to_owned())
        }
        _ if has_payload
            || SYNTHESIZED_EVENTS.contains(&name)
            || !steading_workflow::is_event(name) =>
        {
            None
        }
        _ => Some(format!(
            "`github.event` has no details of the `{name}` event; pass them with --event-payload"
        )),
    }
}

/// Returns the ref that an event's payload specifies, if any. For an open pull request this is the
/// merge ref, as on GitHub.
pub fn payload_ref(event_name: &str, payload: &[u8]) -> Option<String> {
    let payload: Value = serde_json::from_slice(payload).ok()?;
    match event_name {
        "push" | DISPATCH => {
            payload["ref"].as_str().filter(|it| it.starts_with("refs/")).map(str::to_owned)
        }
        "release" => Some(format!("refs/tags/{}", payload["release"]["tag_name"].as_str()?)),
        "merge_group" => payload["merge_group"]["head_ref"].as_str().map(str::to_owned),
        "create" => {
            let kind = if payload["ref_type"].as_str()? == "tag" { "tags" } else { "heads" };
            Some(format!("refs/{kind}/{}", payload["ref"].as_str()?))
        }
        "pull_request" | "pull_request_review" | "pull_request_review_comment"
            if !is_merged(&payload) =>
        {
            let number = payload.get("number").or_else(|| payload.pointer("/pull_request/number"));
            Some(format!("refs/pull/{}/merge", number?.as_u64()?))
        }
        "pull_request" | "pull_request_target" => {
            let base = payload.pointer("/pull_request/base/ref")?.as_str()?;
            Some(format!("refs/heads/{base}"))
        }
        _ => None,
    }
}

/// Returns the reason why the event would not trigger the workflow according to its `on:` filters,
/// if there is such a reason.
///
/// `given` is the payload that the user provided, which may be empty. Values synthesized by
/// [`payload`] never prevent a run.
pub fn trigger_mismatch(
    request: &v1::SubmitRequest,
    given: &[u8],
    triggers: &[Trigger],
    changed: Option<&[String]>,
) -> Option<NoMatch> {
    let payload: Value = serde_json::from_slice(given).unwrap_or_default();
    let text = |pointer: &str| payload.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let git_ref = match request.event_name.as_str() {
        "merge_group" => text("/merge_group/base_ref"),
        "workflow_run" => text("/workflow_run/head_branch"),
        name if name.starts_with("pull_request") => text("/pull_request/base/ref"),
        _ => &request.r#ref,
    };
    let event = event::Event {
        name: &request.event_name,
        activity: text("/action"),
        git_ref,
        changed,
        workflow: text("/workflow_run/name"),
    };
    event::matches(&event, triggers).err()
}
