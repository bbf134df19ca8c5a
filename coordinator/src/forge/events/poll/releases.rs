//! Finds published releases that no webhook reported.
//!
//! A release workflow publishes things, so it must never start twice or for an old release:
//!
//! - A head (a named marker in the repository's state) called `release/ID/ACTIVITY` records each
//!   activity that the farm has seen, whether or not a workflow ran for it. The state machine
//!   rejects a second event for the same head.
//! - The head [`Move::RELEASES_SINCE`] holds the time when the farm began to look for releases.
//!   Polls ignore earlier releases. A restore from a backup removes this head.
//! - Both apply from feature level 14, because earlier leaders do not record the webhooks that they
//!   handle.
//!
//! A poll makes one extra request, and only if a workflow has the `release` trigger.

use serde_json::{Value, json};
use steading_base::now_ms;
use steading_core::{HeadUpdate, LEVEL_0_3, State};
use steading_model::Forge;

use super::wait_for_hooks;
use crate::forge::events::payload::{RELEASE_ACTIVITIES, SEEN, release_head, time_ms};
use crate::forge::events::{Events, REPOSITORY_CACHE_TTL, RepositoryLink};

/// The value of [`Move::RELEASES_SINCE`] while no workflow has the `release` trigger.
const UNUSED: &str = "unused";

impl Events {
    pub(in crate::forge::events) async fn poll_releases(
        &self,
        link: &RepositoryLink,
    ) -> anyhow::Result<()> {
        let state = self.replica.view();
        if state.feature_level() < LEVEL_0_3 {
            return Ok(());
        }
        let known = state.head(&link.name, HeadUpdate::RELEASES_SINCE);
        let mut triggers = state.workflows(&link.name).flat_map(|it| &it.triggers);
        if !triggers.any(|it| it.split(':').next() == Some("release")) {
            let unused = (known != UNUSED)
                .then(|| HeadUpdate::new(HeadUpdate::RELEASES_SINCE, known, UNUSED));
            return self.record_heads(&link.name, unused.as_slice()).await;
        }
        let found = self.repository_info(link, REPOSITORY_CACHE_TTL).await?;
        // Gitea hides the releases while that feature is off. If the farm began with an empty list,
        // all releases would look new once the feature is on again.
        if found.json["has_releases"] == false {
            return Ok(());
        }
        let mut releases = link.api.releases(&found).await?;
        releases.retain(|it| it["draft"] == false);
        let since_s = match known.parse() {
            Ok(since_s) => since_s,
            Err(_) => self.begin_releases(&state, link, &releases).await?,
        };
        let missed = |release: &Value| missed(&self.replica.view(), link, release);
        releases.retain(|it| published_s(it) >= since_s && !missed(it).is_empty());
        if link.row.has_webhook && !releases.is_empty() {
            wait_for_hooks(link).await;
        }
        releases.sort_by_key(|it| (published_s(it), it["id"].as_u64()));
        for release in &releases {
            for action in missed(release) {
                let payload =
                    json!({"action": action, "release": release, "sender": release["author"]});
                self.add_polled(link, &found, "release", payload).await?;
            }
        }
        Ok(())
    }

    /// Sets the time from which polls look for releases, so that earlier releases start no runs.
    /// Returns that time in Unix seconds.
    async fn begin_releases(
        &self,
        state: &State,
        link: &RepositoryLink,
        releases: &[Value],
    ) -> anyhow::Result<u64> {
        let known = state.head(&link.name, HeadUpdate::RELEASES_SINCE);
        // If a workflow has only just gained the `release` trigger, start from the time of the
        // event that found the trigger on the default branch.
        let listed = state.repository(&link.name).filter(|_| known == UNUSED);
        let listed = listed.and_then(|it| state.event((link.row.project.id, it.workflows_event)));
        let begin_s = listed.map_or_else(now_ms, |it| it.at.as_ms()) / 1_000;
        let (mut since_s, mut moves) = (begin_s, Vec::new());
        if link.api.forge != Forge::GitHub {
            // Gitea dates and sorts a release by its tag, which can be much older than the release.
            // Mark each existing release in the list as seen, and use the cutoff time only for
            // releases older than those listed.
            since_s = releases.iter().map(|it| begin_s.min(published_s(it) + 1)).min().unwrap_or(0);
            let old = releases.iter().filter(|it| published_s(it) < begin_s);
            moves.extend(old.map(|it| HeadUpdate::new(&release_head(it, "published"), "", SEEN)));
        }
        moves.push(HeadUpdate::new(HeadUpdate::RELEASES_SINCE, known, &since_s.to_string()));
        self.record_heads(&link.name, &moves).await?;
        Ok(since_s)
    }
}

/// The activities of a published release that the farm has not seen.
///
/// GitHub sends no `created` or `prereleased` for a release that was a draft, and its API does not
/// show whether a release was one. Those two activities therefore count as missed only if
/// `published` was missed too. `published` is returned last, so that it is not recorded before
/// them.
fn missed(state: &State, link: &RepositoryLink, release: &Value) -> Vec<&'static str> {
    let is_unseen =
        |activity: &str| state.head(&link.name, &release_head(release, activity)).is_empty();
    let is_prerelease = release["prerelease"] == true;
    let was_sent = |activity: &str| match activity {
        "published" => true,
        _ if link.api.forge != Forge::GitHub => false,
        "released" => !is_prerelease,
        "prereleased" => is_prerelease && is_unseen("published"),
        _ => is_unseen("published"),
    };
    RELEASE_ACTIVITIES.into_iter().filter(|it| was_sent(it) && is_unseen(it)).collect()
}

fn published_s(release: &Value) -> u64 {
    time_ms(&release["published_at"]).unwrap_or(0) / 1_000
}
