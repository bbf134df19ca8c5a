//! Reports commit statuses, and retries until the forge accepts them.
//!
//! # Design
//!
//! - A forge keeps the status that arrived last and cannot tell which status is newer. The statuses
//!   of a repository are therefore sent one at a time, and each is computed just before it is sent.
//! - A request that got no response, or that the previous leader sent, may still reach the forge
//!   later and overwrite a newer status. The final status with the same name is therefore sent
//!   again once such a request can no longer arrive.
//! - A merge queue waits for the same status names that are required of pull requests. The suffix
//!   `(merge_group)` in a status name is therefore replaced by `(pull_request)` when the status is
//!   sent. The state keeps the original names, because coordinators of two versions must write the
//!   same rows.

use std::collections::BTreeMap;
use std::time::Duration;

use steading_base::now_ms;
use steading_core::{About, Check, CheckKey, PendingStatus, Proposal, Run, State};
use steading_model::limits::{REPORTS_PER_PROPOSAL_MAX, truncate_middle};
use steading_model::{Conclusion, format_duration_ms};
use steading_proto::forge::ForgeError;
use tokio::time::Instant;

use super::forge_client::Status;
use super::{Events, REPOSITORY_CACHE_TTL, RepositoryLink};
use crate::logs::line_reader::first_failed;

/// How long a final status is retried before it is abandoned, in milliseconds.
const FINAL_STATUS_TIMEOUT_MS: u64 = 86_400_000;

/// Delay before retrying a status that the forge rejected. Other statuses are sent in the meantime.
const REJECTED_RETRY_DELAY: Duration = Duration::from_secs(30);

/// More rejections than this in one round indicate a problem with the forge, not with individual
/// statuses.
const REFUSALS_MAX: usize = 3;

/// Maximum length of a status description, in bytes. GitHub accepts 140 characters.
const DESCRIPTION_BYTES_MAX: usize = 140;

/// How long a failure status waits for the failed job's log to be prefetched.
const LOG_PREFETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Tracks which of the state's pending commit statuses (reports) this leader has delivered to the
/// forge.
#[derive(Debug, Default)]
pub(super) struct StatusTracker(BTreeMap<CheckKey, DeliveryState>);

#[derive(Clone, Debug, Default)]
struct DeliveryState {
    /// The report version that the forge last accepted, and whether that was the final status.
    accepted: Option<(u64, bool)>,
    /// Until when an earlier, unanswered request could still reach the forge.
    in_doubt: Option<Instant>,
    /// The time and reason of the forge's last rejection.
    refused: Option<(Instant, String)>,
}

impl StatusTracker {
    /// The initial tracker for a new leader. It assumes that the previous leader may still have a
    /// request in flight for every pending status.
    pub(super) fn for_new_leader(state: &State, in_doubt: Duration) -> Self {
        let known =
            DeliveryState { in_doubt: Some(Instant::now() + in_doubt), ..DeliveryState::default() };
        let all = state.repositories().flat_map(|(name, _)| state.reports(name));
        Self(all.map(|(key, _)| (key.clone(), known.clone())).collect())
    }

    pub(super) fn prune(&mut self, state: &State) {
        self.0.retain(|key, _| state.report(key).is_some());
    }

    /// The repository's pending statuses that should be sent now.
    pub(super) fn due<'a>(
        &'a self,
        state: &'a State,
        repository: &'a str,
    ) -> impl Iterator<Item = &'a CheckKey> {
        let now = Instant::now();
        let is_due = move |(key, report): &(&CheckKey, &PendingStatus)| {
            let Some(known) = self.0.get(key) else { return true };
            let is_last = final_since(state, report).is_some();
            let rests =
                known.refused.as_ref().is_some_and(|(at, _)| now < *at + REJECTED_RETRY_DELAY);
            !rests
                && (known.accepted != Some((report.version, is_last))
                    || is_last && known.in_doubt <= Some(now))
        };
        state.reports(repository).filter(is_due).map(|(key, _)| key)
    }

    /// Selects the statuses to send in one round. Statuses that the forge rejected before go last,
    /// so that they do not block others.
    fn round(&self, state: &State, repository: &str) -> Vec<CheckKey> {
        let mut due: Vec<&CheckKey> = self.due(state, repository).collect();
        due.sort_by_cached_key(|key| {
            self.0.get(*key).and_then(|it| it.refused.as_ref()).map(|it| it.0)
        });
        due.into_iter().take(REPORTS_PER_PROPOSAL_MAX).cloned().collect()
    }

    /// The reason why the forge is rejecting one of the repository's statuses, if any.
    pub(super) fn refusal(&self, repository: &str) -> Option<String> {
        let mut its = self.0.iter().filter(|(key, _)| key.0 == repository);
        its.find_map(|(_, known)| Some(known.refused.as_ref()?.1.clone()))
    }
}

impl Events {
    /// Sends one round of due statuses for a repository.
    pub(super) async fn report_statuses(&self, name: &str) -> anyhow::Result<()> {
        let (link, state) = (self.link(name), self.replica.view());
        let due = self.memory.statuses.lock().round(&state, name);
        let (mut settled, mut refusals, mut trouble) = (Vec::new(), 0, None);
        for key in due {
            // The barrier prevents a deposed leader from overwriting its successor's status with a
            // stale one.
            let state = self.replica.view_after_barrier().await?;
            let Some(report) = state.report(&key) else { continue };
            let (last, began) = (final_since(&state, report), Instant::now());
            let sent = match &link {
                Ok(link) if trouble.is_none() => {
                    Some(self.send_status(link, &state, &key, report).await)
                }
                Ok(_) | Err(_) => None,
            };
            let mut tracker = self.memory.statuses.lock();
            let known = tracker.0.entry(key.clone()).or_default();
            let given_up = !matches!(sent, Some(Ok(())))
                && last.is_some_and(|ms| now_ms().saturating_sub(ms) > FINAL_STATUS_TIMEOUT_MS);
            let is_settled =
                matches!(sent, Some(Ok(()))) && last.is_some() && known.in_doubt <= Some(began);
            match sent {
                Some(Ok(())) => {
                    (known.accepted, known.refused) = (Some((report.version, last.is_some())), None)
                }
                Some(Err(error)) => {
                    // A 5xx response may come from a proxy, so the forge may still have received
                    // the request.
                    let status = error.downcast_ref().and_then(ForgeError::status);
                    if status.is_none_or(|status| status >= 500) {
                        known.in_doubt = Some(Instant::now() + self.status_in_doubt);
                    }
                    // These errors concern only this status. Gitea responds with 500 for an unknown
                    // commit.
                    let is_its_own = matches!(status, Some(404 | 422 | 500));
                    if is_its_own {
                        (known.refused, refusals) =
                            (Some((began, format!("{error:#}"))), refusals + 1);
                    }
                    if !is_its_own || refusals > REFUSALS_MAX {
                        trouble = Some(error);
                    }
                }
                None => (),
            }
            if is_settled || given_up {
                let (repository, commit, context) = key;
                settled.push((
                    Check { repository, commit, context, event: report.event, given_up },
                    report.version,
                ));
            }
        }
        if !settled.is_empty() {
            self.replica.propose(Proposal::SettleReports { reports: settled }).await?;
        }
        trouble.or(link.err()).map_or(Ok(()), Err)
    }

    async fn send_status(
        &self,
        link: &RepositoryLink,
        state: &State,
        key: &CheckKey,
        report: &PendingStatus,
    ) -> anyhow::Result<()> {
        let found = self.repository_info(link, REPOSITORY_CACHE_TTL).await?;
        let (conclusion, text, path) = match &report.about {
            About::Text { conclusion, text } => (
                *conclusion,
                text.clone(),
                format!("/projects/{}/events/{}", link.row.project.name, report.event),
            ),
            About::Run { run } => {
                let Some(run) = state.run(*run) else { return Ok(()) };
                let mut path = format!("/runs/{}", run.id.counter());
                if run.conclusion == Some(Conclusion::Failure) && self.http_url.is_some() {
                    path.push_str("/failure");
                    // Prefetch the log from the object store, because users follow the link right
                    // away.
                    let _ = tokio::time::timeout(
                        LOG_PREFETCH_TIMEOUT,
                        self.lines.prefetch_failure(state, run.id),
                    )
                    .await;
                    self.replica.read_barrier().await?;
                }
                (run.conclusion, describe(state, run), path)
            }
        };
        let state = match conclusion {
            None => "pending",
            Some(Conclusion::Success | Conclusion::Skipped) => "success",
            Some(Conclusion::Failure) => "failure",
            Some(Conclusion::Cancelled) => "error",
        };
        // GitHub rejects four-byte UTF-8 characters in a description.
        let text: String = text
            .chars()
            .map(|c| if c.is_control() || c.len_utf8() > 3 { ' ' } else { c })
            .collect();
        let description = truncate_middle(&text, DESCRIPTION_BYTES_MAX);
        let target_url = self.http_url.as_ref().map(|url| format!("{url}{path}"));
        Ok(link
            .api
            .post_status(
                &found,
                &key.1,
                &Status { state, context: required_as(&key.2), description, target_url },
            )
            .await?)
    }
}

/// Renames a `merge_group` status to its `pull_request` name, because a merge queue waits for the
/// names required of pull requests.
fn required_as(context: &str) -> String {
    let of_queue = context.strip_suffix("(merge_group)");
    of_queue.map_or_else(|| context.to_owned(), |name| format!("{name}(pull_request)"))
}

/// When the status became final, in Unix milliseconds. `None` while its run is in progress.
fn final_since(state: &State, report: &PendingStatus) -> Option<u64> {
    match report.about {
        About::Run { run } => {
            state.run(run).filter(|it| it.has_ended()).map(|it| it.finished.max(report.at).as_ms())
        }
        About::Text { .. } => Some(report.at.as_ms()),
    }
}

fn describe(state: &State, run: &Run) -> String {
    let (id, took) = (run.id, format_duration_ms(run.finished.since_ms(run.created)));
    let after = if run.retries > 0 { "a retry" } else { took.as_str() };
    match (run.conclusion, first_failed(state, id)) {
        (None, _) => format!("In progress ({id})"),
        (Some(Conclusion::Failure), Some(job)) => {
            format!(
                "Failing after {after}: {}: {}",
                job.definition.name,
                job.outcome().map_or("", |it| &it.message)
            )
        }
        (Some(Conclusion::Failure), None) => format!("Failing after {after} ({id})"),
        (Some(Conclusion::Cancelled), _) => format!("Cancelled ({id})"),
        (Some(_), _) if run.retries > 0 => format!("Successful after a retry ({id})"),
        (Some(_), _) => format!("Successful in {took} ({id})"),
    }
}
