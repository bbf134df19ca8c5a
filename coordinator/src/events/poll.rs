//! What hooks did not tell: no forge repeats one that failed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use steading_base::now_ms;
use steading_core::{Cause, Move, NewEvent, Proposal, State};
use steading_model::limits::HEADS_PER_PROPOSAL_MAX;

use super::forge::Found;
use super::import::BASE;
use super::payload::{News, Of, head_of, new_event, text};
use super::{Events, Link};

/// How long a hook may be under way, which says more than a poll can.
const HOOK_MAX: Duration = Duration::from_secs(10);

/// Of more new tags at once none starts anything, as on GitHub.
const TAGS_AT_ONCE_MAX: usize = 3;

/// How forges spell a commit that is none.
pub(super) const NO_COMMIT: &str = "0000000000000000000000000000000000000000";

impl Events {
    /// Makes events of the heads that are elsewhere. The first poll of a repository only notes them.
    pub(super) async fn poll(&self, name: &str) -> anyhow::Result<()> {
        let link = self.link(name)?;
        let seen = self.look(&link, None).await?;
        if !seen.is_empty() {
            tokio::time::sleep(HOOK_MAX.min(Duration::from_millis(link.row.poll_ms / 2))).await;
            self.look(&link, Some(seen)).await?;
        }
        Ok(())
    }

    /// Where hooks come it only answers the heads that are elsewhere, unless they were `seen` to be so a while ago.
    async fn look(&self, link: &Link, seen: Option<Vec<String>>) -> anyhow::Result<Vec<String>> {
        let name = link.name.as_str();
        // Before the forge is asked: what a hook tells meanwhile is newer.
        let state = self.replica.view();
        let is_known = state.repository(name).is_some_and(|it| it.is_known);
        let found = self.find(link, Duration::ZERO).await?;
        let mut heads = link.api.refs(&found).await?;
        let (pulls, are_all) = link.api.pulls(&found).await?;
        let pulls = pulls.into_iter().filter(|it| head_of(it).is_some());
        let pulls =
            pulls.filter_map(|it| Some((format!("refs/pull/{}/head", it["number"].as_u64()?), it)));
        let pulls: BTreeMap<String, Value> = pulls.collect();
        heads.extend(
            pulls.iter().map(|(head, it)| (head.clone(), text(it, "/head/sha").to_owned())),
        );

        let moved = |head: &str, after: &str| {
            let before = state.head(name, head);
            (before != after).then(|| Move {
                head: head.to_owned(),
                before: before.to_owned(),
                after: after.to_owned(),
            })
        };
        let gone = state.heads(name).filter(|(head, _)| {
            !heads.contains_key(*head) && (are_all || !head.starts_with("refs/pull/"))
        });
        let mut silent: Vec<Move> = gone.filter_map(|(head, _)| moved(head, "")).collect();
        let mut news: Vec<Move> =
            heads.iter().filter_map(|(head, commit)| moved(head, commit)).collect();
        news.extend(self.retargeted(link, &state, &pulls).await?);
        let is_tag = |it: &Move| it.head.starts_with("refs/tags/");
        let is_due =
            |it: &Move| seen.as_ref().is_none_or(|seen| seen.binary_search(&it.head).is_ok());
        let too_many = news.iter().filter(|it| is_tag(it) && is_due(it)).count() > TAGS_AT_ONCE_MAX;
        silent.extend(news.extract_if(.., |it| !is_known || too_many && is_tag(it)));
        if seen.is_none() && has_other_default(&state, link, &found) {
            self.read_default_branch(link, &found, (Cause::Poll, String::new())).await?;
        }
        drop(state);

        match &seen {
            Some(_) => news.retain(is_due),
            None if is_known && link.row.hooked => {
                return Ok(BTreeSet::from_iter(news.into_iter().chain(silent).map(|it| it.head))
                    .into_iter()
                    .collect());
            }
            None => (),
        }
        let note = |moves: &[Move], is_all| {
            self.replica.propose(Proposal::NoteHeads {
                repository: name.to_owned(),
                moves: moves.to_vec(),
                is_all,
            })
        };
        for moves in silent.chunks(HEADS_PER_PROPOSAL_MAX) {
            note(moves, false).await?;
        }
        if !is_known {
            note(&[], true).await?;
        }
        // The default branch first: only so many can wait.
        news.sort_by_key(|it| it.head != found.default_ref);
        for moved in news {
            self.tell_of(link, &found, &moved, pulls.get(&moved.head)).await?;
        }
        Ok(Vec::new())
    }

    /// The pull requests whose commit was last heard of with another base. These heads stay where they are.
    async fn retargeted(
        &self,
        link: &Link,
        state: &State,
        pulls: &BTreeMap<String, Value>,
    ) -> anyhow::Result<Vec<Move>> {
        let (project, mut moves) = (link.row.project.id, Vec::new());
        for (head, pull) in pulls {
            let commit = text(pull, "/head/sha");
            let last = state.events_of(project).map(|it| it.1).rfind(|it| {
                it.definition.repository == link.name && pull["number"] == it.definition.pull
            });
            if let Some(last) = last.filter(|_| state.head(&link.name, head) == commit)
                && let Ok(payload) = self.payload_of(project, last).await?
                && text(&payload, BASE) != text(pull, "/base/ref")
            {
                let [before, after] = [commit; 2].map(str::to_owned);
                moves.push(Move { head: head.clone(), before, after });
            }
        }
        Ok(moves)
    }

    /// Has its workflows listed, and runs none.
    pub(super) async fn read_default_branch(
        &self,
        link: &Link,
        found: &Found,
        (cause, actor): (Cause, String),
    ) -> anyhow::Result<()> {
        let (git_ref, title) =
            (found.default_ref.clone(), "Read workflows from the default branch".to_owned());
        let look = NewEvent { git_ref, actor, title, ..new_event(&link.name, cause, "") };
        self.add(link, look, &json!({}), None).await.map(drop)
    }

    /// As its hook would have, as far as that is known.
    async fn tell_of(
        &self,
        link: &Link,
        found: &Found,
        moved: &Move,
        pull: Option<&Value>,
    ) -> anyhow::Result<()> {
        let state = self.replica.view();
        if state.head(&link.name, &moved.head) != moved.before {
            return Ok(());
        }
        let is_new = moved.before.is_empty();
        let (kind, mut payload) = match pull {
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
            None => {
                let before = if is_new { NO_COMMIT } else { &moved.before };
                (
                    "push",
                    json!({"ref": moved.head, "before": before, "after": moved.after, "created": is_new, "deleted": false, "commits": [], "pusher": {}}),
                )
            }
        };
        payload["repository"] = found.shown.clone();
        let of = Of {
            state: &state,
            repository: &link.name,
            id: found.id,
            forge: link.api.forge,
            cause: Cause::Poll,
            now_ms: now_ms(),
        };
        if let Ok(News::Event(event)) = of.read(kind, &mut payload) {
            self.add(link, *event, &payload, None).await?;
        }
        Ok(())
    }
}

/// Whether the workflows that are listed may be of a branch that is no longer the default, and nothing has been done about it.
fn has_other_default(state: &State, link: &Link, found: &Found) -> bool {
    let listed = state.repository(&link.name).map_or(0, |it| it.listed);
    let mut since = state.events_of(link.row.project.id).filter(|it| it.0 >= listed);
    listed > 0
        && !since.any(|(number, it)| {
            let NewEvent { repository, git_ref, pull, kind, .. } = &*it.definition;
            (repository, git_ref, *pull) == (&link.name, &found.default_ref, 0)
                && (number == listed || it.is_open() || kind.is_empty())
        })
}
