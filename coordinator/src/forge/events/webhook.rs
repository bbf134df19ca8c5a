//! Turns a forge's webhook into an event, after the web server has verified its signature.
//!
//! Webhooks can be lost, reordered or replayed. If a push does not start from the ref's last known
//! commit (its head), the push is therefore confirmed with the forge, or left to the next poll.

use std::time::Duration;

use serde_json::Value;
use steading_base::now_ms;
use steading_core::{Cause, HeadUpdate, NewEvent, Rejection, Request};
use steading_model::{Digest, Forge, Principal};
use steading_raft::ProposeError;
use tokio::time::Instant;

use super::payload::{PayloadContext, PayloadOutcome};
use super::poll::NO_COMMIT;
use super::{Events, REPOSITORY_CACHE_TTL, RepositoryLink};

/// Timeout for confirming a push with the forge. Gitea waits only five seconds for a webhook's
/// response.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// After a ref's webhooks have arrived out of order, how long each further webhook for that ref is
/// confirmed with the forge.
const OUT_OF_ORDER_TTL: Duration = Duration::from_secs(3_600);
const OUT_OF_ORDER_HEADS_MAX: usize = 1_000;

impl Events {
    /// Handles a webhook and returns a description of the outcome. `id` is the forge's ID of the
    /// repository whose secret signed the webhook.
    ///
    /// # Errors
    ///
    /// The webhook could not be processed, and may or may not have been recorded.
    pub(crate) async fn deliver(
        &self,
        (name, id): (&str, u64),
        kind: &str,
        mut payload: Value,
        body: Digest,
    ) -> anyhow::Result<String> {
        self.replica.read_barrier().await?;
        let (link, state) = (self.link(name)?, self.replica.view());
        anyhow::ensure!(
            link.row.id == id,
            "the project is now connected to a different repository"
        );
        let of = PayloadContext {
            state: &state,
            repository: name,
            id,
            forge: link.api.forge,
            cause: Cause::Webhook,
            now_ms: now_ms(),
        };
        let event = match of.parse(kind, &mut payload) {
            Err(why) => return Ok(why),
            Ok(PayloadOutcome::Unwanted { moved, why }) => {
                self.record_heads(name, &[moved]).await?;
                return Ok(why);
            }
            Ok(PayloadOutcome::Gone(moved)) => {
                self.record_heads(name, &[moved]).await?;
                if kind == "delete" {
                    // Gitea 1.25.5 retargets the pull requests that had this branch as their base,
                    // and sends no webhook for that.
                    self.leave_to_poll(name, "");
                }
                return Ok(
                    "accepted: a deleted ref or closed pull request starts no runs".to_owned()
                );
            }
            Ok(PayloadOutcome::Event(event)) => *event,
        };
        let known = state.head(name, &event.head_update.head);
        let HeadUpdate { head, before, after, .. } = &event.head_update;
        // Decide whether the webhook can be accepted without asking the forge. For a ref with no
        // known commit, only GitHub's can, because only its push webhooks carry the time of the
        // push. (In Gitea 1.25.5, `repository.updated_at` is the time of the previous push.) For a
        // known ref, the webhook must name the known commit as `before`, which only GitHub does for
        // pull requests.
        let is_github = link.api.forge == Forge::GitHub;
        let follows = match known {
            "" => is_github,
            known => known == before && payload["before"].is_string(),
        };
        let is_out_of_order = self.may_be_out_of_order(
            name,
            head,
            known == after && known != before && kind == "push",
        );
        if head.starts_with("refs/")
            && !after.is_empty()
            && known != after
            && (!follows || is_out_of_order)
        {
            if !self.confirm_head(&link, &event).await {
                return Ok(self.leave_to_poll(
                    name,
                    "the forge did not confirm that the ref points to this commit",
                ));
            }
            if kind == "push" && !known.is_empty() && !before.is_empty() {
                // An intermediate webhook was lost. Extend this push to cover the changes of the
                // lost push.
                payload["before"] = known.into();
            }
        }
        let is_noted = state.repository(name).is_some_and(|it| it.heads_scanned);
        if kind == "push" && is_noted && known.is_empty() && !before.is_empty() {
            // The webhook that created the branch was lost, so treat this push as the creation.
            payload["before"] = NO_COMMIT.into();
        }
        let id =
            format!("hook-{}-{:.32}", link.row.project.id.counter(), body.hash_hex()).parse()?;
        let request = Request {
            project: link.row.project.name.clone(),
            principal: Principal::event(),
            id,
            body,
        };
        match self.add(&link, event, &payload, Some(request)).await {
            Ok(Some((number, false))) => Ok(format!("event {number}")),
            Ok(Some((number, true))) => Ok(format!("event {number} (already received)")),
            Ok(None) => Ok(Rejection::AlreadyRecorded.to_string()),
            // Respond with success anyway, because forges disable webhooks that keep failing.
            Err(error) if matches!(error.downcast_ref(), Some(ProposeError::Rejected(_))) => {
                Ok(self.leave_to_poll(name, &error.to_string()))
            }
            Err(error) => Err(error),
        }
    }

    /// Checks with the forge that the ref currently points to the event's commit. A push that does
    /// not start from the ref's last known commit could be a replay of an old webhook.
    async fn confirm_head(
        &self,
        link: &RepositoryLink,
        NewEvent { head_update: moved, pull, .. }: &NewEvent,
    ) -> bool {
        let commit = async {
            let found = self.repository_info(link, REPOSITORY_CACHE_TTL).await?;
            anyhow::Ok(match pull {
                0 => link.api.refs(&found).await?.remove(&moved.head),
                pull => {
                    let it = link.api.pull(&found, *pull).await?;
                    it["head"]["sha"].as_str().filter(|_| it["state"] == "open").map(str::to_owned)
                }
            })
        };
        tokio::time::timeout(CONFIRM_TIMEOUT, commit)
            .await
            .is_ok_and(|it| it.is_ok_and(|it| it.as_ref() == Some(&moved.after)))
    }

    /// Whether an older webhook for this ref may still be in flight. Pass `now` as true if the
    /// current webhook shows reordering: its new commit is already known, but its previous commit
    /// is not the known one.
    fn may_be_out_of_order(&self, repository: &str, head: &str, now: bool) -> bool {
        let (mut all, key) =
            (self.memory.out_of_order.lock(), (repository.to_owned(), head.to_owned()));
        all.retain(|_, since| since.elapsed() < OUT_OF_ORDER_TTL);
        if now && all.len() < OUT_OF_ORDER_HEADS_MAX {
            all.insert(key.clone(), Instant::now());
        }
        all.contains_key(&key)
    }

    fn leave_to_poll(&self, repository: &str, why: &str) -> String {
        let now = Instant::now();
        let soon = now + REPOSITORY_CACHE_TTL;
        // Schedule another poll even if one is in progress, because that poll may already have
        // listed the refs.
        self.memory
            .polls
            .lock()
            .entry(repository.to_owned())
            .and_modify(|next| *next = if *next <= now { soon } else { soon.min(*next) });
        format!("deferred to the next poll: {why}")
    }
}
