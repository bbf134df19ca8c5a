//! Synthetic events: chooses the event for a run, builds a payload in GitHub's format, and checks
//! whether the event would trigger the workflow on GitHub.
//!
//! # Design
//!
//! A synthetic pull request has the number 0 in its ref and no number in its payload. If it used
//! the branch's ref instead, the run would include jobs that deploy. If it used any other number,
//! an action that has a token could write to a real pull request.
//!
//! If a workflow does not run on `push`, `stead run` simulates another event from `on:`.
//! `stead submit` does not choose another event in this way, because the event affects the run's
//! trust level.

pub mod partial;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use steading_cas::source::GitDirs;
use steading_pipeline::Trigger;
use steading_pipeline::event::{self, NoMatch};
use steading_proto::v1;

use crate::exit::Failure;
use crate::{args, find, out};

/// How GitHub spells the commit before the first one.
const SHA_NONE: &str = "0000000000000000000000000000000000000000";

/// A commit, as `git log` is asked for it.
const COMMIT: &str = "--format=%H%x00%T%x00%cI%x00%an%x00%ae%x00%cn%x00%ce%x00%B";
const COMMIT_FIELDS: usize = 8;

/// Of a push. Workflows put the whole event into a variable, of which Linux passes on 128 KiB.
const COMMITS_MAX: usize = 100;
const COMMITS_BYTES_MAX: usize = 32 << 10;

/// A ref and the one that it stands for, then the fields of [`COMMIT`].
const REF: &str = "--format=%(refname)%00%(symref)%00%(objectname)%00%(tree)%00\
    %(committerdate:iso-strict)%00%(authorname)%00%(authoremail:trim)%00%(committername)%00\
    %(committeremail:trim)%00%(contents)%00";
const REF_FIELDS: usize = 10;

/// Of a pull request that is played. No forge has one of that number, so that no action writes to somebody's.
const PULL_REQUEST_REF: &str = "refs/pull/0/merge";

const DISPATCH: &str = "workflow_dispatch";
const CALL: &str = "workflow_call";

/// Events whose payload is made up, as far as workflows look at it; the likeliest to be meant first.
const MADE_UP: [&str; 7] =
    ["push", "pull_request", DISPATCH, "schedule", "release", "pull_request_target", CALL];

/// Which event a run is told that it comes from.
#[derive(Clone, Debug, Default)]
pub struct Event {
    pub name: Option<String>,
    /// A file with a JSON object.
    pub payload: Option<PathBuf>,
    /// Nothing has happened: `stead run` plays it. Of a submission the CI system knows what has.
    pub is_played: bool,
}

pub fn event_name(
    (event, payload): (&Event, &[u8]),
    args: &args::Submission,
    on: &[Trigger],
) -> Result<String, Failure> {
    let has = |name: &str| on.iter().any(|it| it.event == name);
    // Such a one counts on its inputs: under a push `dry-run` would be off, whatever its default.
    let is_by_hand = on.iter().all(|it| [DISPATCH, CALL].contains(&&*it.event));
    let default = match is_by_hand || !args.inputs.is_empty() {
        true if has(CALL) && !has(DISPATCH) => {
            if args.pipeline.is_none() && !args.jobs.is_empty() && args.inputs.is_empty() {
                out::tell(
                    "note: running the reusable workflow on its own, with default inputs; to use \
                     the inputs of a calling job, pass that job to `--job`\n",
                );
            }
            CALL
        }
        true => DISPATCH,
        // As a push it would lack what its steps look at, and checks of that would pass.
        false if event.is_played && payload.is_empty() && event.name.is_none() && !has("push") => {
            let asks =
                |it: &Trigger| it.inputs.iter().any(|it| it.required && it.default.is_none());
            let rank = |it: &&Trigger| MADE_UP.iter().position(|name| *name == it.event);
            let first = on.iter().min_by_key(|it| (asks(it), rank(it).unwrap_or(usize::MAX)));
            let name = first.map_or("push", |it| &it.event);
            out::tell(format!(
                "note: the workflow does not run on `push`; simulating `{name}` instead\n"
            ));
            name
        }
        false => "push",
    };
    let name = event.name.as_deref().unwrap_or(default);
    if event.name.is_none() && name == "push" {
        // As a push it would pass over the checks of a pull request, and run what deploys.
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
    if let Some(form) = on.iter().find(|it| event.is_played && name == DISPATCH && it.event == name)
    {
        partial::check_inputs(payload, form)?;
    }
    Ok(name.to_owned())
}

/// What the source's repository is asked for.
#[derive(Debug, Default)]
pub struct Known {
    /// What the refs of the forge's branches begin with: `refs/remotes/origin/`, as a rule.
    remote: String,
    default_branch: Option<String>,
    /// The one that is checked out, in a repository without remotes: what was fetched of another says nothing.
    branch: Option<String>,
    /// The one that is checked out, in any repository.
    checked_out: Option<String>,
    /// The commit that is built.
    head: Option<Value>,
    /// The default branch, if that is at this commit.
    at_default: Option<String>,
    /// The branch that a pull request goes to, if that is not the default one.
    target: Option<String>,
    /// The commit of that or the default branch, at `origin` if that is known.
    base: Option<String>,
    /// The branch that is checked out, and the earlier commit of it that `origin` has.
    pushed: Option<(String, String)>,
    /// Those since, the oldest first.
    commits: Vec<Value>,
}

impl Known {
    /// The mail address of who wrote the commit; empty where there is none.
    pub fn author(&self) -> String {
        self.head
            .as_ref()
            .and_then(|it| it["author"]["email"].as_str())
            .unwrap_or_default()
            .to_owned()
    }

    /// `commit`: empty for the one that is checked out. On a branch that takes one process, of
    /// which each start pays some 2 ms.
    pub fn of(source: &Path, commit: &str, remote: &str) -> Self {
        let there = format!("refs/remotes/{remote}/");
        let [head_there, main, master] = ["HEAD", "main", "master"].map(|it| there.clone() + it);
        // What tells the default branch, the surest first.
        let defaults = [&head_there, "refs/heads/main", "refs/heads/master", &main, &master];
        let head = head(source).filter(|_| commit.is_empty()).unwrap_or_default();
        let branch = head.trim_end().strip_prefix("ref: ");
        let remote = branch.map(|it| it.replacen("refs/heads/", &there, 1));
        let own = Vec::from_iter(branch.into_iter().chain(remote.as_deref()));
        let ask = [&["for-each-ref", REF, "--"], &defaults[..], &own].concat();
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
        // Only `git log` converts a commit that was written in another encoding.
        let own = branch.and_then(row).filter(|_| !found.contains(char::REPLACEMENT_CHARACTER));
        let head = own.and_then(|row| commit_of(&row[2..])).or_else(|| {
            let commit = if commit.is_empty() { "HEAD" } else { commit };
            let ask =
                ["log", "-1", "--no-show-signature", "--encoding=UTF-8", COMMIT, commit, "--"];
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
            at_default,
            target,
            base,
            pushed,
            commits,
        }
    }

    /// Where the filters of a pull request leave out the default branch, it goes to the first one that they take
    /// and name outright, and that is there. Where there is none it stays, and the answer is a note.
    pub fn aim(&mut self, source: &Path, name: &str, on: &[Trigger]) -> Option<String> {
        let takes = |git_ref: &str| {
            event::matches(&event::Event { name, git_ref, ..Default::default() }, on).is_ok()
        };
        let default = self.default_name();
        if takes(&default) || on.iter().all(|it| it.event != name) {
            return None;
        }
        let commit_of = |branch: &String| Some((branch.clone(), self.commit_of(source, branch)?));
        let named = on.iter().filter(|it| it.event == name).filter_map(|it| it.filter("branches"));
        // A pattern is no ref's name.
        let Some((target, commit)) = named.flatten().filter(|it| takes(it)).find_map(commit_of)
        else {
            return Some(format!(
                "the pull request's base branch is `{default}`, which the workflow's branch filter \
                 excludes; set a different base with --event-payload"
            ));
        };
        (self.target, self.base) = (Some(target), Some(commit));
        None
    }

    /// It goes to this branch, whether or not that is there.
    pub fn aim_at(&mut self, source: &Path, branch: &str) {
        (self.target, self.base) = (Some(branch.to_owned()), self.commit_of(source, branch));
    }

    fn commit_of(&self, source: &Path, branch: &str) -> Option<String> {
        let names = [&self.remote, "refs/heads/"].map(|it| format!("{it}{branch}"));
        let said = names.iter().find_map(|it| git(source, &["show-ref", "--hash", "--verify", it]));
        Some(said?.trim_end().to_owned())
    }

    fn default_name(&self) -> String {
        self.default_branch.as_deref().or(self.branch.as_deref()).unwrap_or("main").to_owned()
    }

    /// Whether a pull request of this commit would change nothing.
    pub fn is_in_base(&self, source: &Path, commit: &str) -> bool {
        let has = |base: &String| git(source, &["merge-base", "--is-ancestor", "--", commit, base]);
        self.base.as_ref().and_then(has).is_some()
    }

    /// The ref of a commit that is checked out without a branch, as CI systems do. Not the default branch's unless it is: jobs
    /// deploy by that.
    pub fn detached_ref(&self) -> String {
        format!("refs/heads/{}", self.at_default.as_deref().unwrap_or("detached"))
    }
}

/// The newest, as far as a payload has room for them.
fn commits_since(source: &Path, before: &str) -> Vec<Value> {
    let (most, range) = (format!("-{COMMITS_MAX}"), format!("{before}..HEAD"));
    let ask = ["log", "-z", &most, "--no-show-signature", "--encoding=UTF-8", COMMIT, &range, "--"];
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

/// The ref that an event has whose payload names none, where that is not the branch that is checked out: jobs deploy by that
/// one.
pub fn own_ref(request: &v1::SubmitRequest, source: &Path) -> Option<String> {
    let payload = serde_json::from_slice(&request.event_payload).unwrap_or_default();
    match &*request.event_name {
        name if ref_of(name, &request.event_payload).is_some() => None,
        "pull_request" if !is_merged(&payload) => Some(PULL_REQUEST_REF.to_owned()),
        "release" => tag_at(source, &request.sha),
        _ => None,
    }
}

fn is_merged(payload: &Value) -> bool {
    payload["action"] == "closed" && payload["pull_request"]["merged"] == true
}

/// `refs/tags/NAME` of the commit, where no branch is checked out. `commit`: as in [`Known::of`].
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

/// The text of the file `HEAD`.
fn head(source: &Path) -> Option<String> {
    let file = GitDirs::of(find::repository_of(source)?).own.join("HEAD");
    let text = std::fs::read_to_string(file).ok()?;
    // What it always says where refs are kept in a reftable.
    if text.trim_end() != "ref: refs/heads/.invalid" {
        return Some(text);
    }
    let branch = git(source, &["symbolic-ref", "--quiet", "HEAD"]);
    branch.map(|it| format!("ref: {it}")).or_else(|| git(source, &["rev-parse", "HEAD"]))
}

/// What git says in a folder; nothing where there is none, or no repository.
pub fn git(folder: &Path, arguments: &[&str]) -> Option<String> {
    find::repository_of(folder)?;
    let mut command = Command::new("git");
    command.arg("-C").arg(folder).args(arguments).stdin(Stdio::null()).stderr(Stdio::null());
    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The payload of an event that only the command line tells of.
pub fn payload(request: &v1::SubmitRequest, known: Known, on: &[Trigger]) -> Value {
    let default_branch = known.default_name();
    let detached = known.head.as_ref().map(|_| known.detached_ref());
    // The ref of a pull request that was merged, or of `pull_request_target`, is that of its base.
    let is_base =
        ref_of(&request.event_name, &request.event_payload).as_ref() == Some(&request.r#ref);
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
            "before": before.as_deref().unwrap_or(SHA_NONE),
            "after": request.sha,
            "created": false,
            "deleted": false,
            "forced": false,
            "commits": commits.unwrap_or_else(|| vec![head.clone()]),
            "head_commit": head,
            "pusher": { "name": request.actor },
        }),
        "workflow_dispatch" => json!({ "ref": request.r#ref, "inputs": request.inputs }),
        // Nothing is said of whose it is, which would decide on its trust.
        "pull_request" | "pull_request_target" => json!({ "pull_request": {
            "head": { "ref": branch.unwrap_or("main"), "sha": request.sha },
            // Without one `git diff BASE...HEAD` would find no change, and checks of these would pass.
            "base": { "ref": known.target.unwrap_or(default_branch), "sha": known.base.as_deref().unwrap_or(SHA_NONE) },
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

/// What [`payload`] cannot make up, and the request's own has not, for a note.
pub fn lack(request: &v1::SubmitRequest) -> Option<String> {
    let (name, has_payload) = (&*request.event_name, !request.event_payload.is_empty());
    match name {
        _ if ref_of(name, &request.event_payload).is_some() => None,
        "release" if !request.r#ref.starts_with("refs/tags/") => {
            Some("the `release` event has no tag; pass `--ref refs/tags/NAME`".to_owned())
        }
        _ if has_payload || MADE_UP.contains(&name) || !steading_pipeline::is_event(name) => None,
        _ => Some(format!(
            "`github.event` has no details of the `{name}` event; pass them with --event-payload"
        )),
    }
}

/// The ref that the event is about, if that is another one than what is checked out: a pull
/// request is built as it would be merged.
pub fn ref_of(event_name: &str, payload: &[u8]) -> Option<String> {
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

/// Why the event would not start the pipeline, as the filters of its `on:` have it. `given`: the
/// payload as it was given, if one was; what [`payload`] makes up keeps nothing from running.
pub fn not_started(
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

#[cfg(test)]
pub mod tests;
