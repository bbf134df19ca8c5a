//! Finds the events that no webhook reported. Forges do not repeat a failed delivery.
//!
//! A poll compares the forge's refs and open pull requests with their last known commits, which the
//! state stores as *heads*. Merge queue entries are branches, so finding them takes no extra
//! request. See `releases` for releases.

mod old_tags;
mod releases;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use steading_base::now_ms;
use steading_core::{Cause, HeadUpdate, LEVEL_0_3, NewEvent, Proposal, State};
use steading_model::Forge;
use steading_model::limits::HEADS_PER_PROPOSAL_MAX;

use super::forge_client::RepositoryInfo;
use super::payload::{
    PayloadContext, PayloadOutcome, QUEUED, head_of, is_commit, is_ref, new_event, text, time_ms,
};
use super::{Events, RepositoryLink};
use old_tags::{is_tag, take_old_tags};

/// How long a poll waits for a webhook that may be in flight, because a webhook has more details.
const WEBHOOK_GRACE: Duration = Duration::from_secs(10);

/// The all-zero commit ID, which forges use for a missing commit.
pub(super) const NO_COMMIT: &str = "0000000000000000000000000000000000000000";

impl Events {
    /// Creates events for all changes since the last poll. The first poll of a repository only
    /// records the current commit of each ref.
    pub(super) async fn poll(&self, name: &str) -> anyhow::Result<()> {
        let link = self.link(name)?;
        let seen = self.compare_heads(&link, None).await?;
        if !seen.is_empty() {
            wait_for_hooks(&link).await;
            self.compare_heads(&link, Some(seen)).await?;
        }
        self.poll_releases(&link).await
    }

    /// Updates the last known commits of refs (their heads) without creating events. Skips updates
    /// with an empty head name.
    pub(super) async fn record_heads(
        &self,
        name: &str,
        moves: &[HeadUpdate],
    ) -> anyhow::Result<()> {
        let moves = Vec::from_iter(moves.iter().filter(|it| !it.head.is_empty()).cloned());
        for moves in moves.chunks(HEADS_PER_PROPOSAL_MAX) {
            let (repository, moves) = (name.to_owned(), moves.to_vec());
            self.replica
                .propose(Proposal::UpdateHeads { repository, moves, is_all: false })
                .await?;
        }
        Ok(())
    }

    /// Compares the forge's refs and pull requests with their last known commits (heads).
    ///
    /// A repository with a webhook takes two calls. The first only returns the changed heads. The
    /// second receives them as `seen`, and creates events for those that no webhook has reported in
    /// the meantime.
    async fn compare_heads(
        &self,
        link: &RepositoryLink,
        seen: Option<Vec<String>>,
    ) -> anyhow::Result<Vec<String>> {
        let name = link.name.as_str();
        // Take the snapshot before querying the forge, so that a webhook arriving in between takes
        // precedence.
        let state = self.replica.view();
        let is_known = state.repository(name).is_some_and(|it| it.heads_scanned);
        let found = self.repository_info(link, Duration::ZERO).await?;
        let mut heads = link.api.refs(&found).await?;
        let (pulls, are_all) = link.api.pulls(&found).await?;
        let has_base = |it: &Value| is_ref(&format!("refs/heads/{}", text(it, "/base/ref")));
        let pulls = pulls.into_iter().filter(|it| head_of(it).is_some() && has_base(it));
        let pulls =
            pulls.filter_map(|it| Some((format!("refs/pull/{}/head", it["number"].as_u64()?), it)));
        let pulls: BTreeMap<String, Value> = pulls.collect();
        if link.api.forge == Forge::GitHub && state.feature_level() >= LEVEL_0_3 {
            let queued = heads.iter().filter(|it| queue_entry(it.0).is_some());
            let queued = queued.map(|(head, commit)| (format!("{QUEUED}{head}"), commit.clone()));
            heads.extend(Vec::from_iter(queued));
        }
        heads.extend(
            pulls.iter().map(|(head, it)| (head.clone(), text(it, "/head/sha").to_owned())),
        );

        let moved = |head: &str, after: &str| {
            let before = state.head(name, head);
            let base = pulls.get(head).map_or("", |it| text(it, "/base/ref"));
            (before != after).then(|| HeadUpdate {
                base: base.to_owned(),
                ..HeadUpdate::new(head, before, after)
            })
        };
        let is_listed = |head: &str| match head.strip_prefix("refs/") {
            Some(rest) => are_all || !rest.starts_with("pull/"),
            None => head.starts_with(QUEUED),
        };
        let gone = state.heads(name).filter(|it| is_listed(it.0) && !heads.contains_key(it.0));
        let mut silent: Vec<HeadUpdate> = gone.filter_map(|(head, _)| moved(head, "")).collect();
        let mut news: Vec<HeadUpdate> =
            heads.iter().filter_map(|(head, commit)| moved(head, commit)).collect();
        for (head, pull) in &pulls {
            let (commit, base) = (text(pull, "/head/sha"), text(pull, "/base/ref"));
            if state.head(name, head) != commit || state.base_of(name, head) == base {
                continue;
            }
            let moved =
                HeadUpdate { base: base.to_owned(), ..HeadUpdate::new(head, commit, commit) };
            if self.is_retargeted(link, &state, head, pull).await? {
                news.push(moved);
            } else if state.feature_level() >= LEVEL_0_3 {
                silent.push(moved);
            }
        }
        if !is_known {
            silent.append(&mut news);
        }
        if let Some(cleared) = moved(HeadUpdate::RESTORED, "") {
            // This is the first poll after a restore. Start no runs for tags that the backup lacks,
            // because the original farm may already have run their release workflows.
            for tag in news.extract_if(.., |it| is_tag(it)) {
                tracing::warn!(
                    repository = name,
                    tag.head,
                    "ignoring a tag from before the restore"
                );
                silent.push(tag);
            }
            silent.push(cleared);
        }
        if seen.is_none() && default_branch_changed(&state, link, &found) {
            self.read_default_branch(link, &found, (Cause::Poll, String::new())).await?;
        }
        drop(state);

        match &seen {
            Some(seen) => news.retain(|it| seen.binary_search(&it.head).is_ok()),
            None if is_known && link.row.has_webhook => {
                return Ok(BTreeSet::from_iter(news.into_iter().chain(silent).map(|it| it.head))
                    .into_iter()
                    .collect());
            }
            None => (),
        }
        silent.extend(take_old_tags(link, &found, &mut news).await?);
        self.record_heads(name, &silent).await?;
        if !is_known {
            let repository = name.to_owned();
            let noted = Proposal::UpdateHeads { repository, moves: Vec::new(), is_all: true };
            self.replica.propose(noted).await?;
        }
        // The event queue is bounded, so the default branch goes first and tags go last. If the
        // queue is full, the poll fails and its retry finds the remaining heads.
        news.sort_by_key(|it| (it.head != found.default_ref, is_tag(it)));
        for moved in news {
            self.add_head_event(link, &found, &moved, pulls.get(&moved.head)).await?;
        }
        Ok(Vec::new())
    }

    /// Whether a pull request's base branch has changed although its commit is the same.
    ///
    /// Before feature level 14, the state did not record the base, so it is taken from the pull
    /// request's last event. If that event's payload is gone too, any later update to the pull
    /// request counts as a change.
    async fn is_retargeted(
        &self,
        link: &RepositoryLink,
        state: &State,
        head: &str,
        pull: &Value,
    ) -> anyhow::Result<bool> {
        let (project, base) = (link.row.project.id, text(pull, "/base/ref"));
        let known = state.base_of(&link.name, head);
        if !known.is_empty() {
            return Ok(known != base);
        }
        let last = state.events_of(project).map(|it| it.1).rfind(|it| {
            it.definition.repository == link.name && pull["number"] == it.definition.pull
        });
        let Some(last) = last else { return Ok(false) };
        Ok(match self.base_of(project, last).await? {
            Some(known) => known != base,
            None => time_ms(&pull["updated_at"]).is_none_or(|ms| ms > last.at.as_ms()),
        })
    }

    /// Creates an event that refreshes the list of the default branch's workflows and starts no
    /// runs.
    pub(super) async fn read_default_branch(
        &self,
        link: &RepositoryLink,
        found: &RepositoryInfo,
        (cause, actor): (Cause, String),
    ) -> anyhow::Result<()> {
        let (git_ref, title) =
            (found.default_ref.clone(), "Read workflows from the default branch".to_owned());
        let look = NewEvent { git_ref, actor, title, ..new_event(&link.name, cause, "") };
        self.add(link, look, &json!({}), None).await.map(drop)
    }

    /// Creates the event for a changed ref or pull request, with a payload that imitates the
    /// webhook as far as the details are known.
    async fn add_head_event(
        &self,
        link: &RepositoryLink,
        found: &RepositoryInfo,
        moved: &HeadUpdate,
        pull: Option<&Value>,
    ) -> anyhow::Result<()> {
        if self.replica.view().head(&link.name, &moved.head) != moved.before {
            return Ok(());
        }
        let is_new = moved.before.is_empty();
        let (kind, payload) = match pull {
            Some(pull) if moved.before == moved.after => (
                "pull_request",
                json!({"action": "edited", "changes": {"base": {}}, "number": pull["number"], "pull_request": pull, "sender": pull["user"]}),
            ),
            Some(pull) => {
                let action = if is_new { "opened" } else { "synchronize" };
                (
                    "pull_request",
                    json!({"action": action, "number": pull["number"], "pull_request": pull, "sender": pull["user"]}),
                )
            }
            None if let Some(branch) = moved.head.strip_prefix(QUEUED)
                && let Some((base, base_sha)) = queue_entry(branch) =>
            {
                let group = json!({
                    "head_ref": branch, "head_sha": moved.after, "head_commit": {"id": moved.after},
                    "base_ref": format!("refs/heads/{base}"), "base_sha": base_sha,
                });
                ("merge_group", json!({"action": "checks_requested", "merge_group": group}))
            }
            None => {
                let before = if is_new { NO_COMMIT } else { &moved.before };
                (
                    "push",
                    json!({"ref": moved.head, "before": before, "after": moved.after, "created": is_new, "deleted": false, "commits": [], "pusher": {}}),
                )
            }
        };
        self.add_polled(link, found, kind, payload).await
    }

    /// Handles a payload that a poll has built as if a webhook had delivered it.
    pub(super) async fn add_polled(
        &self,
        link: &RepositoryLink,
        found: &RepositoryInfo,
        kind: &str,
        mut payload: Value,
    ) -> anyhow::Result<()> {
        payload["repository"] = found.json.clone();
        let state = self.replica.view();
        let of = PayloadContext {
            state: &state,
            repository: &link.name,
            id: found.id,
            forge: link.api.forge,
            cause: Cause::Poll,
            now_ms: now_ms(),
        };
        match of.parse(kind, &mut payload) {
            Ok(PayloadOutcome::Event(event)) => {
                self.add(link, *event, &payload, None).await.map(drop)
            }
            Ok(PayloadOutcome::Unwanted { moved, .. }) => {
                self.record_heads(&link.name, &[moved]).await
            }
            Ok(PayloadOutcome::Gone(_)) | Err(_) => Ok(()),
        }
    }
}

/// Waits for webhooks that may be in flight.
pub(super) async fn wait_for_hooks(link: &RepositoryLink) {
    tokio::time::sleep(WEBHOOK_GRACE.min(Duration::from_millis(link.row.poll_ms / 2))).await;
}

/// The base branch and base commit of a GitHub merge queue entry, whose branch is named
/// `gh-readonly-queue/BASE/pr-NUMBER-COMMIT`.
fn queue_entry(git_ref: &str) -> Option<(&str, &str)> {
    let (base, entry) =
        git_ref.strip_prefix("refs/heads/gh-readonly-queue/")?.rsplit_once("/pr-")?;
    Some((base, entry.split_once('-')?.1)).filter(|it| is_commit(it.1))
}

/// Whether the stored list of workflows needs refreshing: the default branch has changed since it
/// was read, and no pending event will read it again.
fn default_branch_changed(state: &State, link: &RepositoryLink, found: &RepositoryInfo) -> bool {
    let listed = state.repository(&link.name).map_or(0, |it| it.workflows_event);
    let mut since = state.events_of(link.row.project.id).filter(|it| it.0 >= listed);
    listed > 0
        && !since.any(|(number, it)| {
            let NewEvent { repository, git_ref, pull, kind, .. } = &*it.definition;
            (repository, git_ref, *pull) == (&link.name, &found.default_ref, 0)
                && (number == listed || it.is_open() || kind.is_empty())
        })
}
