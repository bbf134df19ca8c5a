//! Interprets a forge's webhook payload as an event. The header that names the event type is not
//! signed, so the signed body is checked against that type.

use serde_json::Value;
use steading_core::{Cause, HeadUpdate, LEVEL_0_3, NewEvent, State};
use steading_model::limits::{REF_BYTES_MAX, truncate_utf8};
use steading_model::{Digest, Forge};
use steading_workflow::event::DEFAULT_PULL_REQUEST_TYPES;

use crate::runs::intake::trust::{DEPENDABOT, UNTRUSTED_INPUT_EVENTS, is_agit_pull_request};

/// Maximum age of a webhook, in milliseconds. Duplicates can be detected only for this long, so
/// older webhooks are ignored.
const AGE_MAX_MS: u64 = steading_model::limits::REQUEST_ID_TTL_MS;

/// The default title prefixes that mark a draft pull request on Gitea and Forgejo.
const DRAFT_PREFIXES: [&str; 2] = ["WIP:", "[WIP]"];

/// Maximum length of a title, in bytes. `WORD_BYTES_MAX` limits actor and activity names.
const TITLE_BYTES_MAX: usize = 200;
const WORD_BYTES_MAX: usize = 60;

/// The prefix of the head (the farm's record of a ref's last known commit) that deduplicates
/// `merge_group` events. A merge queue's branch also causes a `push` event, which uses the head
/// without this prefix.
pub(super) const QUEUED: &str = "merge_group/";

/// The activities that publishing a release can cause.
pub(super) const RELEASE_ACTIVITIES: [&str; 4] =
    ["created", "prereleased", "released", "published"];

/// The value stored in a [`release_head`] once the activity has been seen.
pub(super) const SEEN: &str = "seen";

#[derive(Debug)]
pub(super) enum PayloadOutcome {
    /// A new event. The caller must still store its payload.
    Event(Box<NewEvent>),
    /// A ref was deleted or a pull request was closed, and no workflow runs.
    Gone(HeadUpdate),
    /// This activity triggers no workflow. `moved` updates the ref's recorded commit (its head), so
    /// that the activity counts as seen.
    Unwanted { moved: HeadUpdate, why: String },
}

/// The repository and circumstances in which a payload was received.
pub(super) struct PayloadContext<'a> {
    pub(super) state: &'a State,
    pub(super) repository: &'a str,
    pub(super) id: u64,
    pub(super) forge: Forge,
    pub(super) cause: Cause,
    pub(super) now_ms: u64,
}

impl PayloadContext<'_> {
    /// Interprets `payload`. Gitea's activity names are converted to GitHub's, also in the payload
    /// itself.
    ///
    /// # Errors
    ///
    /// The reason why the payload is ignored.
    pub(super) fn parse(&self, kind: &str, payload: &mut Value) -> Result<PayloadOutcome, String> {
        if payload["repository"]["id"] != self.id {
            return Err("the payload is for a different repository than the project's".to_owned());
        }
        let is_draft = payload["pull_request"]["draft"] == true;
        let old_title = text(payload, "/changes/title/from").to_uppercase();
        let was_draft = DRAFT_PREFIXES.iter().any(|it| old_title.starts_with(it));
        let is_gitea = self.forge != Forge::GitHub;
        // Gitea clears the branch name of a pull request whose branch is deleted, so restore it
        // from the label. A pull request that never had a branch has no label.
        let label = text(payload, "/pull_request/head/label").to_owned();
        if self.forge == Forge::Gitea
            && payload["action"] == "closed"
            && is_agit_pull_request(payload)
            && !label.is_empty()
        {
            payload["pull_request"]["head"]["ref"] = label.into();
        }
        let activity = match text(payload, "/action") {
            // Treat a change of base branch as `reopened`, because the existing statuses apply to
            // the previous base.
            "edited" if reports_base_change(payload) => "reopened",
            "edited"
                if is_gitea
                    && kind == "pull_request"
                    && !old_title.is_empty()
                    && was_draft != is_draft =>
            {
                if is_draft {
                    "converted_to_draft"
                } else {
                    "ready_for_review"
                }
            }
            "synchronized" => "synchronize",
            "label_updated" => "labeled",
            "label_cleared" => "unlabeled",
            "updated" => "edited",
            other => truncate_utf8(other, WORD_BYTES_MAX),
        };
        let event = NewEvent {
            activity: activity.to_owned(),
            actor: truncate_utf8(text(payload, "/sender/login"), WORD_BYTES_MAX).to_owned(),
            ..new_event(self.repository, self.cause.clone(), kind)
        };
        let (news, dated) = match kind {
            "push" => (self.push(event, payload), "/repository/pushed_at"),
            "pull_request" => (self.pull_request(event, payload), "/pull_request/updated_at"),
            "release" if payload["release"]["updated_at"].is_string() => {
                (self.release(event, payload), "/release/updated_at")
            }
            "release" if activity == "published" => {
                (self.release(event, payload), "/release/published_at")
            }
            "release" => (self.release(event, payload), "/none"),
            "merge_group" => {
                (self.merge_group(event, payload), "/merge_group/head_commit/timestamp")
            }
            // Gitea 1.25.5 sends a `push` webhook for a deleted tag, but not for a deleted branch.
            "delete" if is_gitea && payload["ref_type"] == "branch" && payload["sha"].is_null() => {
                let head = format!("refs/heads/{}", text(payload, "/ref"));
                let before = self.state.head(self.repository, &head);
                (
                    is_ref(&head).then(|| PayloadOutcome::Gone(HeadUpdate::new(&head, before, ""))),
                    "/none",
                )
            }
            "ping" => return Err("ping received".to_owned()),
            _ if UNTRUSTED_INPUT_EVENTS.contains(&kind) => {
                return Err(format!(
                    "`{kind}` events are not supported, because they pass untrusted input to \
                     trusted code"
                ));
            }
            _ => return Err("this event type is not supported".to_owned()),
        };
        let news = news.ok_or_else(|| {
            format!("the payload is not a `{kind}` event that can trigger a workflow")
        })?;
        let is_old = |ms: u64| self.now_ms.saturating_sub(ms) > AGE_MAX_MS;
        if self.cause == Cause::Webhook
            && payload.pointer(dated).and_then(time_ms).is_some_and(is_old)
        {
            return Err("the event is more than a day old".to_owned());
        }
        let PayloadOutcome::Event(event) = news else { return Ok(news) };
        if kind == "push" && payload["created"].is_null() {
            let is_new = is_null_commit(text(payload, "/before"));
            (payload["created"], payload["deleted"]) = (is_new.into(), false.into());
        }
        if !event.activity.is_empty() {
            payload["action"] = event.activity.clone().into();
        }
        match self.is_wanted(&event, payload) {
            true => Ok(PayloadOutcome::Event(event)),
            false if event.activity == "closed" => Ok(PayloadOutcome::Gone(event.head_update)),
            false => {
                let why = format!(
                    "no workflow on the default branch is triggered by the `{}` activity of `{kind}`",
                    event.activity
                );
                // Do not record an `edited` activity that starts no run. For a Gitea release it
                // shares its record with `published`, so a later `published` activity would be
                // rejected as a duplicate.
                let moved = if event.activity == "edited" {
                    HeadUpdate::default()
                } else {
                    event.head_update
                };
                Ok(PayloadOutcome::Unwanted { moved, why })
            }
        }
    }

    /// Whether to process the event. An event with a new commit is always processed. Other
    /// activities need a matching trigger in a workflow on the default branch.
    fn is_wanted(&self, NewEvent { kind, activity, .. }: &NewEvent, payload: &Value) -> bool {
        let named = format!("{kind}:{activity}");
        let mut listens = self.state.workflows(self.repository).flat_map(|it| &it.triggers);
        match kind.as_str() {
            "pull_request" => {
                let edited = is_edit(payload).then_some("pull_request:edited");
                DEFAULT_PULL_REQUEST_TYPES.contains(&activity.as_str())
                    || listens.any(|it| *it == named || Some(it.as_str()) == edited)
            }
            "release" => listens.any(|it| *it == named || it == kind),
            _ => true,
        }
    }

    fn push(&self, event: NewEvent, payload: &Value) -> Option<PayloadOutcome> {
        let git_ref =
            Some(text(payload, "/ref")).filter(|it| is_ref(it) && payload["pusher"].is_object())?;
        let [before, after] =
            ["/before", "/after"].map(|at| Some(text(payload, at)).filter(|it| is_commit(it)));
        let [before, after] = [before?, after?].map(|it| if is_null_commit(it) { "" } else { it });
        // For an annotated tag, `before` and `after` name tag objects, so look up the commits.
        let (before, after) = match git_ref.starts_with("refs/tags/") {
            true => {
                let commit = Some(text(payload, "/head_commit/id"))
                    .filter(|it| is_commit(it) && !after.is_empty());
                (
                    if before.is_empty() { "" } else { self.state.head(self.repository, git_ref) },
                    commit.unwrap_or(after),
                )
            }
            false => (before, after),
        };
        let moved = HeadUpdate::new(git_ref, before, after);
        if after.is_empty() {
            return Some(PayloadOutcome::Gone(moved));
        }
        // A poll cannot see who pushed, so Dependabot is also recognized by its branch prefix.
        let foreign = event.actor == DEPENDABOT
            || git_ref.starts_with("refs/heads/dependabot/") && event.actor.is_empty();
        let (git_ref, commit, title) =
            (git_ref.to_owned(), after.to_owned(), title(text(payload, "/head_commit/message")));
        Some(PayloadOutcome::Event(Box::new(NewEvent {
            git_ref,
            commit,
            head_update: moved,
            title,
            foreign,
            ..event
        })))
    }

    fn pull_request(&self, event: NewEvent, payload: &Value) -> Option<PayloadOutcome> {
        // Payloads of reviews and review comments also contain a pull request, and must be rejected
        // here.
        let is_other = ["review", "comment", "thread"].iter().any(|it| payload[it].is_object());
        let pull = payload["number"].as_u64().filter(|number| *number > 0 && !is_other)?;
        let it = &payload["pull_request"];
        let base = format!("refs/heads/{}", text(it, "/base/ref"));
        let commit = head_of(it).filter(|_| is_ref(&base))?;
        let name = format!("refs/pull/{pull}/head");
        let known = self.state.head(self.repository, &name);
        let moved = match event.activity.as_str() {
            "closed" => HeadUpdate::new(&name, known, ""),
            activity if DEFAULT_PULL_REQUEST_TYPES.contains(&activity) => {
                let before =
                    Some(text(payload, "/before")).filter(|it| is_commit(it) && !known.is_empty());
                HeadUpdate::new(&name, before.unwrap_or(known), commit)
            }
            _ => HeadUpdate::default(),
        };
        let moved = HeadUpdate { base: text(it, "/base/ref").to_owned(), ..moved };
        let merged = Some(text(it, "/merge_commit_sha"))
            .filter(|merge| it["merged"] == true && is_commit(merge));
        let (git_ref, commit) = match merged {
            Some(merge) => (base, merge),
            None if self.forge == Forge::GitHub && it["state"] != "closed" => {
                (format!("refs/pull/{pull}/merge"), commit)
            }
            None => (name, commit),
        };
        let foreign = it["head"]["repo"]["id"] != self.id
            || is_agit_pull_request(payload)
            || it["user"]["login"] == DEPENDABOT;
        let (commit, title) = (commit.to_owned(), title(text(it, "/title")));
        Some(PayloadOutcome::Event(Box::new(NewEvent {
            git_ref,
            commit,
            head_update: moved,
            pull,
            title,
            foreign,
            ..event
        })))
    }

    fn release(&self, event: NewEvent, payload: &Value) -> Option<PayloadOutcome> {
        let it = &payload["release"];
        let git_ref = Some(format!("refs/tags/{}", text(it, "/tag_name")))
            .filter(|name| is_ref(name) && it["draft"] == false)?;
        let (moved, title) = (self.release_move(it, &event.activity), title(text(it, "/name")));
        Some(PayloadOutcome::Event(Box::new(NewEvent {
            git_ref,
            head_update: moved,
            title,
            ..event
        })))
    }

    /// The update that marks a release's activity as seen. The state machine uses it to reject
    /// duplicate events.
    fn release_move(&self, release: &Value, activity: &str) -> HeadUpdate {
        // Gitea reports a draft that is published for an existing tag as `edited`.
        let is_edit = self.forge != Forge::GitHub && activity == "edited";
        let recorded = if is_edit { "published" } else { activity };
        if self.state.feature_level() < LEVEL_0_3 || !RELEASE_ACTIVITIES.contains(&recorded) {
            return HeadUpdate::default();
        }
        let head = release_head(release, recorded);
        let known = self.state.head(self.repository, &head);
        // A release can be published again, so a webhook is a duplicate only if a poll has already
        // reported the activity.
        let was_polled = || {
            let project = self.state.repository(self.repository).map(|it| it.definition.project.id);
            project.into_iter().flat_map(|it| self.state.events_of(it)).any(|(_, it)| {
                let it = &it.definition;
                it.cause == Cause::Poll
                    && it.repository == self.repository
                    && it.head_update.head == head
            })
        };
        match known.is_empty() || self.cause == Cause::Poll || !is_edit && was_polled() {
            true => HeadUpdate::new(&head, known, SEEN),
            false => HeadUpdate::default(),
        }
    }

    fn merge_group(&self, event: NewEvent, payload: &Value) -> Option<PayloadOutcome> {
        let it = (event.activity == "checks_requested").then(|| &payload["merge_group"])?;
        let git_ref = Some(text(it, "/head_ref")).filter(|it| is_ref(it))?.to_owned();
        let commit = Some(text(it, "/head_sha")).filter(|it| is_commit(it))?.to_owned();
        let head = format!("{QUEUED}{git_ref}");
        let moved = match self.state.feature_level() >= LEVEL_0_3 {
            true => HeadUpdate::new(&head, self.state.head(self.repository, &head), &commit),
            false => HeadUpdate::default(),
        };
        let title = title(text(it, "/head_commit/message"));
        Some(PayloadOutcome::Event(Box::new(NewEvent {
            git_ref,
            commit,
            head_update: moved,
            title,
            ..event
        })))
    }
}

/// The key (head name) under which the state records that an activity of a release has been seen.
pub(super) fn release_head(release: &Value, activity: &str) -> String {
    format!("release/{}/{activity}", release["id"].as_u64().unwrap_or_default())
}

/// Whether the payload reports a new base branch for an open pull request, in GitHub's or Gitea's
/// format.
pub(super) fn reports_base_change(payload: &Value) -> bool {
    ["base", "ref"].iter().any(|it| payload["changes"][it].is_object())
        && payload["pull_request"]["state"] == "open"
}

/// The head commit of a pull request. Gitea reports all zeros while it cannot read the commit,
/// which gives `None`.
pub(super) fn head_of(pull: &Value) -> Option<&str> {
    Some(text(pull, "/head/sha")).filter(|it| is_commit(it) && !is_null_commit(it))
}

/// Whether the forge's original activity was `edited`, before `parse` renamed it.
pub(super) fn is_edit(payload: &Value) -> bool {
    payload["changes"].is_object()
}

/// An event with all other fields empty.
pub(super) fn new_event(repository: &str, cause: Cause, kind: &str) -> NewEvent {
    NewEvent {
        repository: repository.to_owned(),
        cause,
        kind: kind.to_owned(),
        activity: String::new(),
        git_ref: String::new(),
        commit: String::new(),
        head_update: HeadUpdate::default(),
        pull: 0,
        file: String::new(),
        actor: String::new(),
        title: String::new(),
        foreign: false,
        payload: Digest { hash: [0; 32], size: 0 },
    }
}

/// The string at a JSON pointer, or an empty string if there is none.
pub(super) fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Whether `name` is a valid full branch or tag name (git-check-ref-format(1)). This also rules out
/// refspecs.
pub(super) fn is_ref(name: &str) -> bool {
    let short = name.strip_prefix("refs/heads/").or_else(|| name.strip_prefix("refs/tags/"));
    let is_odd = |c: char| c.is_control() || " ~^:?*[\\".contains(c);
    let is_part = |part: &str| !part.is_empty() && !part.starts_with('.');
    name.len() <= REF_BYTES_MAX
        && !name.contains(is_odd)
        && !name.contains("..")
        && short.is_some_and(|it| it.split('/').all(is_part))
}

/// Whether `text` is a commit ID in lower case, as forges send them.
pub(super) fn is_commit(text: &str) -> bool {
    steading_model::is_commit(text) && !text.bytes().any(|byte| byte.is_ascii_uppercase())
}

/// Whether `commit` is the all-zero ID, which forges use for a missing commit.
pub(super) fn is_null_commit(commit: &str) -> bool {
    commit.bytes().all(|byte| byte == b'0')
}

pub(super) fn title(text: &str) -> String {
    truncate_utf8(text.lines().next().unwrap_or_default(), TITLE_BYTES_MAX).to_owned()
}

/// Converts Unix seconds or an RFC 3339 timestamp to Unix milliseconds. GitHub uses both formats.
pub(super) fn time_ms(value: &Value) -> Option<u64> {
    let parsed = || value.as_str()?.parse::<jiff::Timestamp>().ok()?.as_second().try_into().ok();
    value.as_u64().or_else(parsed).map(|seconds: u64| seconds.saturating_mul(1_000))
}
