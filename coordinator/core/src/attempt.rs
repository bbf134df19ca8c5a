//! What is remembered of attempts that were not the last, and of results that came too
//! late to count.

use std::sync::Arc;

use steading_model::limits::head;
use steading_model::{Conclusion, Digest, JobId, Work};

use crate::effect::Rejection;
use crate::level::{LEVEL_SECOND, LEVEL_SIXTH};
use crate::limits::ATTEMPTS_KEPT_MAX;
use crate::proposal::{Lease, Outcome};
use crate::rows::{EndedAttempt, Job, StaleResults};
use crate::state::{State, Turn};

/// Longest line that says how an attempt ended, bytes; the rest is cut.
const MESSAGE_BYTES_MAX: usize = 120;

/// The message of one that is followed by another only because a retry has planned its job anew.
const SUCCEEDED: &str = "succeeded";

impl EndedAttempt {
    pub fn has_succeeded(&self) -> bool {
        self.class.is_none() && self.message == SUCCEEDED
    }

    /// Its message, with `…` behind one that is so long that it may have been cut.
    pub fn told(&self) -> String {
        let is_full = self.message.len() + '\u{10ffff}'.len_utf8() > MESSAGE_BYTES_MAX;
        format!("{}{}", self.message, if is_full { "…" } else { "" })
    }
}

impl State {
    /// The attempts of the job that were followed by another, oldest first; of many the
    /// last [`steading_model::limits::ATTEMPTS_KEPT_MAX`].
    pub fn earlier_attempts(&self, job: JobId) -> impl Iterator<Item = (u64, &EndedAttempt)> {
        let range = self.attempts.range((job, 0)..=(job, u64::MAX));
        range.map(|((_, attempt), row)| (*attempt, row.as_ref()))
    }

    /// Results of the job that came too late.
    pub fn stale_results(&self, job: JobId) -> Option<&StaleResults> {
        self.stale.get(&job).map(Arc::as_ref)
    }

    /// What the agent reported of this attempt, if it is over and its agent did.
    pub fn result_of(&self, work: Work) -> Option<Digest> {
        let last = self.job(work.job).filter(|job| job.attempts == work.attempt);
        // A retry may have been cancelled before it began.
        let earlier = || self.attempts.get(&(work.job, u64::from(work.attempt)))?.result;
        last.and_then(|job| job.outcome()?.result).or_else(earlier)
    }

    /// Whether this very report was taken before: who did not hear the answer says it again,
    /// maybe when the next attempt is under way.
    pub fn was_reported(&self, work: Work, outcome: &Outcome) -> bool {
        let last = self.job(work.job).filter(|job| job.attempts == work.attempt);
        if let Some(taken) = last.and_then(Job::outcome) {
            return taken.conclusion == outcome.conclusion && taken.result == outcome.result;
        }
        outcome.result.is_some() && self.result_of(work) == outcome.result
    }

    /// Keeps what becomes of the job's current attempt, which is to be followed by another.
    pub(crate) fn remember_attempt(&mut self, turn: &Turn, id: JobId, outcome: Option<&Outcome>) {
        let Some(job) = self.job(id) else { return };
        let number = u64::from(job.attempts);
        let is_retried = job.outcome().is_some() && self.is_at(LEVEL_SIXTH);
        let message = outcome.map_or("", |it| match it.conclusion {
            Conclusion::Success => SUCCEEDED,
            _ => head(&it.message, MESSAGE_BYTES_MAX),
        });
        let row = EndedAttempt {
            agent: job.agent,
            class: outcome.and_then(|outcome| outcome.class),
            message: message.to_owned(),
            started: job.started,
            ended: if is_retried { job.finished } else { turn.now },
            result: outcome.and_then(|outcome| outcome.result).filter(|_| self.is_at(LEVEL_SECOND)),
        };
        self.attempts.put(&(id, number), row);
        if let Some(oldest) = number.checked_sub(ATTEMPTS_KEPT_MAX) {
            let oldest = (id, oldest);
            if self.attempts.get(&oldest).is_some() {
                self.attempts.set(&oldest, None);
            }
        }
    }

    /// The same, of a job that has ended and is retried. One that ended in the queue made no attempt.
    pub(crate) fn remember_last_attempt(&mut self, turn: &Turn, id: JobId) {
        let Some(job) = self.job(id).filter(|job| job.attempts > 0) else { return };
        if !self.is_at(LEVEL_SIXTH) || self.attempts.get(&(id, job.attempts.into())).is_none() {
            let outcome = job.outcome().cloned();
            self.remember_attempt(turn, id, outcome.as_ref());
        }
    }

    /// Notes that a result was refused. One that was taken and is only told again is none.
    pub(crate) fn record_stale(
        &mut self,
        turn: &Turn,
        lease: Lease,
        outcome: &Outcome,
    ) -> Result<(), Rejection> {
        let id = lease.work.job;
        let job = self.job(id).ok_or(Rejection::JobUnknown)?;
        let never = lease.work.attempt > job.attempts || lease.epoch > self.meta.counters.epoch;
        if never || self.was_reported(lease.work, outcome) || job.lease() == Some(lease) {
            return Err(Rejection::NotStale);
        }
        let count = self.stale_results(id).map_or(0, |stale| stale.count);
        let row = StaleResults {
            count: count.saturating_add(1),
            attempt: lease.work.attempt,
            epoch: lease.epoch,
            conclusion: outcome.conclusion,
            at: turn.now,
        };
        self.stale.put(&id, row);
        Ok(())
    }

    /// Forgets the job with all that is remembered of it.
    pub(crate) fn forget_job(&mut self, turn: &Turn, id: JobId) {
        // Of a run that was never sealed.
        if let Some(key) = self.request_of(id).map(|(project, it)| (project, it.ballot.number)) {
            self.deploy_requests.set(&key, None);
        }
        self.set_job(turn, id, None);
        self.attempts.remove_all(self.earlier_attempts(id).map(|it| (id, it.0)).collect());
        if self.deploys.get(&id).is_some() {
            self.deploys.set(&id, None);
        }
        if self.stale.get(&id).is_some() {
            self.stale.set(&id, None);
        }
    }
}
