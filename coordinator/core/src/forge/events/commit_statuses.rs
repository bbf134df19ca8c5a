//! Tracks the commit statuses that must still be sent to forges.
//!
//! A row exists until the forge has accepted the final status. Each key holds only the newest
//! status, so an older run of the same commit can never overwrite the status of a newer run.

use std::sync::Arc;

use steading_model::limits::{OUTCOME_MESSAGE_BYTES_MAX, REPORTS_PER_PROPOSAL_MAX, truncate_utf8};
use steading_model::{Conclusion, RunId};

use crate::forge::rows::{About, Check, CheckKey, PendingStatus};
use crate::machine::effect::Rejection;
use crate::machine::limits::at_most;
use crate::machine::state::{ApplyContext, State};

/// Maximum number of pending statuses across all repositories. Statuses of runs are exempt, because
/// the number of runs is already bounded.
const REPORTS_MAX: usize = 100_000;

impl State {
    /// The repository's pending statuses, sorted by commit and context.
    pub fn reports<'a>(
        &'a self,
        repository: &'a str,
    ) -> impl Iterator<Item = (&'a CheckKey, &'a PendingStatus)> {
        let from = self.reports.range((repository.to_owned(), String::new(), String::new())..);
        from.take_while(move |(key, _)| key.0 == repository).map(|(key, row)| (key, row.as_ref()))
    }

    pub fn report(&self, key: &CheckKey) -> Option<&PendingStatus> {
        self.reports.get(key).map(Arc::as_ref)
    }

    /// The commit status that the run reports to.
    pub fn check_of(&self, run: RunId) -> Option<&Check> {
        self.checks.get(&run).map(Arc::as_ref)
    }

    /// Removes pending statuses that were delivered or given up. Skips a status whose version has
    /// changed or whose run is still in progress.
    pub(crate) fn settle_reports(&mut self, reports: &[(Check, u64)]) -> Result<(), Rejection> {
        at_most("number of reports", reports.len(), REPORTS_PER_PROPOSAL_MAX)?;
        for (check, version) in reports {
            let Some(report) = self.report(&check.key()).filter(|it| it.version == *version) else {
                continue;
            };
            if let About::Run { run } = report.about {
                if self.run(run).is_some_and(|run| !run.has_ended()) {
                    continue;
                }
                if check.given_up {
                    self.checks.put(&run, check.clone());
                }
            }
            self.reports.set(&check.key(), None);
        }
        Ok(())
    }

    /// Queues the run's commit status again, after a retry.
    pub(crate) fn requeue_run_status(&mut self, ctx: &ApplyContext, run: RunId) {
        if let Some(check) = self.check_of(run) {
            self.queue_status(ctx, check.key(), check.event, About::Run { run });
        }
    }

    /// Prepares for the run's deletion. If the run's commit status has not been sent yet, stores
    /// the status as fixed text that no longer refers to the run.
    pub(crate) fn remove_check(&mut self, ctx: &ApplyContext, run: RunId) {
        let Some(check) = self.check_of(run).cloned() else { return };
        self.checks.set(&run, None);
        if self.report(&check.key()).is_some_and(|it| it.about == About::Run { run }) {
            self.queue_status(ctx, check.key(), check.event, self.status_of_removed_run(run));
        }
    }

    pub(super) fn queue_status(
        &mut self,
        ctx: &ApplyContext,
        key: CheckKey,
        event: u64,
        about: About,
    ) {
        let about = match about {
            About::Run { run } if self.run(run).is_some() => {
                let (repository, commit, context) = key.clone();
                self.checks
                    .put(&run, Check { repository, commit, context, event, given_up: false });
                about
            }
            About::Run { run } => self.status_of_removed_run(run),
            About::Text { .. }
                if self.reports.len() >= REPORTS_MAX && self.report(&key).is_none() =>
            {
                return;
            }
            About::Text { conclusion, text } => About::Text {
                conclusion,
                text: truncate_utf8(&text, OUTCOME_MESSAGE_BYTES_MAX).to_owned(),
            },
        };
        self.reports.put(&key, PendingStatus { event, about, at: ctx.now, version: ctx.version });
    }

    pub(super) fn remove_statuses(&mut self, repository: &str) {
        self.reports.remove_all(self.reports(repository).map(|it| it.0.clone()).collect());
        let its = self.checks.iter().filter(|(_, it)| it.repository == repository);
        self.checks.remove_all(its.map(|it| *it.0).collect());
    }

    fn status_of_removed_run(&self, run: RunId) -> About {
        let conclusion =
            self.run(run).and_then(|it| it.conclusion).unwrap_or(Conclusion::Cancelled);
        About::Text { conclusion: Some(conclusion), text: self.messages().run_deleted(run) }
    }
}
