//! Adding, finishing and cancelling jobs.
//!
//! # Design
//!
//! - The labels of an untrusted run's jobs get the prefix `foreign/`. The state machine (`apply`)
//!   adds the prefix, rather than the planner, so that no code path that adds a job can omit it.
//! - Agents choose their own labels, and an untrusted job may steal its agent's key. An agent that
//!   joined a pool named `foreign` or `NAME-foreign` can therefore register only `foreign/` labels,
//!   so a stolen key cannot attract other jobs.
//! - The planner decides in advance whether a job keeps running after its run is cancelled. GitHub
//!   evaluates the job's `if` at the time of the cancellation, but `apply` evaluates no
//!   expressions. The result is the same, because no other input of the `if` changes in between.

use std::sync::Arc;

use steading_model::codec::Encode;
use steading_model::limits::{
    JOB_ROW_BYTES_MAX, JOB_ROW_GROWTH_BYTES_MAX, LABELS_MAX, OUTCOME_MESSAGE_BYTES_MAX,
    PRIORITY_MAX, truncate_utf8,
};
use steading_model::{
    Conclusion, FailureClass, JobId, RunId, Timestamp, Trust, UNTRUSTED_LABEL_PREFIX,
};

use crate::cluster::feature_level::LEVEL_0_2;
use crate::deploy::rows::{Deploy, RequestStage};
use crate::machine::effect::{Effect, Rejection};
use crate::machine::limits::{DEPLOY_BYTES_MAX, at_most};
use crate::machine::proposal::{NewJob, Outcome};
use crate::machine::rows::{Job, JobStatus, Matrix, Member, Run};
use crate::machine::state::{ApplyContext, GroupStep, State};
use crate::machine::stored_messages::StoredMessages;

impl State {
    pub(crate) fn add_job(
        &mut self,
        ctx: &mut ApplyContext,
        run: RunId,
        mut job: NewJob,
    ) -> Result<(), Rejection> {
        let decided = job.decided.take().or_else(|| self.label_by_trust(run, &mut job.labels));
        at_most("number of labels of the job", job.labels.len(), LABELS_MAX)?;
        let (size_max, deploy) = (JOB_ROW_BYTES_MAX - JOB_ROW_GROWTH_BYTES_MAX, job.deploy.take());
        // Exclude from the size the three bytes for fields that release 0.1.0 does not encode, so
        // that all versions reach the same decision.
        at_most("size in bytes of the job definition", job.to_bytes().len() - 3, size_max)?;
        if job.lock_prefix().is_some() {
            self.check_level(LEVEL_0_2)?;
        }
        if !self.is_at(LEVEL_0_2) {
            // Release 0.1.0 does not store these fields.
            (job.outlives_cancel, job.is_rollback) = (false, false);
        }
        let there = self.leg(run, &job.key, job.leg);
        if there.is_some_and(|leg| leg.version == ctx.version || !has_bug!(PlanTwice)) {
            return Err(Rejection::JobKeyRepeated(job.key));
        }
        let id = self.meta.counters.job.next();
        self.meta.counters.job = id;
        let matrix = (run, job.key.clone());
        if (job.fail_fast || job.max_parallel > 0) && self.matrices.get(&matrix).is_none() {
            self.matrices.put(&matrix, Matrix::default());
        }
        let failed = job.fail_fast && self.matrices.get(&matrix).is_some_and(|row| row.failed);
        let waits = job.concurrency.is_some() || deploy.is_some();
        let run_priority = self.run(run).map_or(0, |run| run.definition.priority);
        let priority = job.priority.unwrap_or(run_priority);
        let bounded = self.is_at(LEVEL_0_2);
        let ahead = self.run(run).map_or(0, |run| run.counts.unfinished());
        let attempts = self.inherit_attempts(id, run, &job);
        let row = Job {
            id,
            run,
            priority: if bounded { priority.clamp(-PRIORITY_MAX, PRIORITY_MAX) } else { priority },
            definition: Arc::new(job),
            status: JobStatus::Queued,
            attempts,
            infrastructure_retries: 0,
            agent: None,
            queued: ctx.now,
            started: Timestamp::default(),
            finished: Timestamp::default(),
            version: ctx.version,
            user_retries: 0,
            preemptions: 0,
            avoid_pool: None,
            waits,
            fairness_penalty: if bounded { ahead } else { 0 },
            run_attempt: self.run_attempt(run),
            began_side_effects: false,
            evictions: 0,
            reserved_mib: 0,
        };
        self.set_job(ctx, id, Some(row));
        self.edit_run(ctx, run, |run| run.counts.total += 1);
        ctx.dispatch = true;
        if self.job(id).is_some_and(|it| it.definition.is_rollback) {
            // The run may have joined its concurrency group before its first plan revealed that it
            // is a rollback.
            self.recheck_locks_for_rollback(ctx, Member::Run { run });
        }
        // Store the deployment even if the job ends immediately, so that a retry cannot bypass the
        // environment's rules.
        if let Some(definition) = deploy.clone() {
            self.check_level(LEVEL_0_2)?;
            at_most(
                "size in bytes of the job's deployment settings",
                definition.to_bytes().len(),
                DEPLOY_BYTES_MAX,
            )?;
            self.deploys.put(&id, Deploy { definition, request: 0 });
        }
        if let Some(outcome) = decided {
            self.finish_job(ctx, id, outcome);
        } else if failed {
            self.cancel_job(ctx, id, &self.messages().fail_fast());
        } else if let Some(deploy) = deploy {
            self.open_request(ctx, id, deploy, None);
        } else if waits && self.run(run).is_some_and(Run::is_started) {
            ctx.steps.push_back(GroupStep::Join(Member::Job { job: id }));
        }
        Ok(())
    }

    /// Prefixes the labels of an untrusted job, so that it matches only agents that accept
    /// untrusted jobs. Returns a failure if the job itself specifies a label with that prefix.
    fn label_by_trust(&self, run: RunId, labels: &mut Vec<String>) -> Option<Outcome> {
        let trust = self.run(run)?.definition.tenancy.as_ref()?.trust;
        if let Some(label) = labels.iter().find(|label| label.starts_with(UNTRUSTED_LABEL_PREFIX)) {
            let message = self.messages().reserved_label(label, UNTRUSTED_LABEL_PREFIX);
            return Some(Outcome::failure(FailureClass::Config, &message));
        }
        if trust == Trust::Foreign {
            // A job without labels would match every agent.
            labels.extend(labels.is_empty().then(|| "self-hosted".to_owned()));
            labels.iter_mut().for_each(|label| label.insert_str(0, UNTRUSTED_LABEL_PREFIX));
        }
        None
    }

    /// Finishes a job. The job must be unfinished, and its lease must already have ended.
    pub(crate) fn finish_job(&mut self, ctx: &mut ApplyContext, id: JobId, mut outcome: Outcome) {
        outcome.message = truncate_utf8(&outcome.message, OUTCOME_MESSAGE_BYTES_MAX).to_owned();
        let Some(job) = self.job(id) else { return };
        let (run, definition) = (job.run, Arc::clone(&job.definition));
        let conclusion = outcome.conclusion;
        let steps = outcome.counts;
        self.edit_job(ctx, id, |job| {
            job.status = JobStatus::Done { outcome };
            job.finished = ctx.now;
            job.waits = false;
        });
        let holds_on = conclusion == Conclusion::Success && definition.lock_prefix().is_some();
        if definition.concurrency.is_some() && !holds_on {
            ctx.steps.push_back(GroupStep::Leave(Member::Job { job: id }));
        }
        let fails = conclusion == Conclusion::Failure && !definition.continue_on_error;
        self.edit_run(ctx, run, |run| {
            run.counts.end(conclusion, definition.continue_on_error);
            run.needed_ended += u32::from(definition.needed);
            run.steps = run.steps.plus(steps);
        });
        self.end_deploy(ctx, id);
        if fails && definition.fail_fast {
            self.fail_matrix(ctx, run, &definition.key);
        }
    }

    /// Marks a matrix as failed and cancels its other `fail-fast` jobs.
    fn fail_matrix(&mut self, ctx: &mut ApplyContext, run: RunId, key: &str) {
        let matrix = (run, key.to_owned());
        let row = self.matrices.get(&matrix).map(|row| Matrix::clone(row)).unwrap_or_default();
        self.matrices.put(&matrix, Matrix { failed: true, ..row });
        let legs = self.legs_of(run, key).filter(|job| job.definition.fail_fast);
        for leg in Vec::from_iter(legs.map(|job| job.id)) {
            self.cancel_job(ctx, leg, &self.messages().fail_fast());
        }
    }

    /// The message to show for a finished job. A job that `fail-fast` cancelled while it was
    /// running has no reason in its outcome, so the reason is inferred here.
    pub fn why_ended(&self, job: &Job) -> String {
        let Some(outcome) = job.outcome() else { return String::new() };
        let has_failed_before = |leg: &Job| {
            leg.finished <= job.finished && leg.definition.fail_fast && leg.fails_its_run()
        };
        let is_for_sibling = outcome.conclusion == Conclusion::Cancelled
            && is_generic_cancel_message(&outcome.message)
            && job.definition.fail_fast
            && self
                .run(job.run)
                .is_some_and(|run| run.cancel.as_ref().is_none_or(|it| it.at > job.finished))
            && self.legs_of(job.run, &job.definition.key).any(has_failed_before);
        if is_for_sibling { StoredMessages::Current.fail_fast() } else { outcome.message.clone() }
    }

    /// The run's jobs that have this key: one job, or all jobs of a matrix.
    pub(crate) fn legs_of(&self, run: RunId, key: &str) -> impl Iterator<Item = &Job> {
        let (first, last) = ((run, key.to_owned(), 0), (run, key.to_owned(), u32::MAX));
        self.index.legs.range(first..=last).filter_map(|(_, job)| self.job(*job))
    }

    /// Whether the job survives a cancellation that is not forced.
    ///
    /// Never true for a job that still waits for environment rules, for a rollout (a cancellation
    /// rolls it back), or for a job that acts as a forge's runner (the forge decides when it ends).
    pub(crate) fn outlives_cancel(&self, job: &Job) -> bool {
        job.definition.outlives_cancel
            && self.stage_of(job.id) != Some(RequestStage::AwaitingRules)
            && self.deploy(job.id).is_none_or(|it| !it.definition.rolls_out)
            && self.run(job.run).is_some_and(|run| !run.definition.is_ephemeral_runner())
    }

    /// Cancels a queued job immediately, or signals the agent of a leased job. Does nothing if the
    /// job has finished or is already being cancelled.
    pub(crate) fn cancel_job(&mut self, ctx: &mut ApplyContext, id: JobId, why: &str) {
        let Some(job) = self.job(id) else { return };
        match job.status {
            JobStatus::Queued => {
                // Run the dispatcher, because capacity may have been reserved for this job.
                ctx.dispatch |= !job.waits;
                self.finish_job(ctx, id, cancelled(why));
            }
            JobStatus::Leased { agent, incarnation, epoch, cancelling: false } => {
                let lease = job.lease();
                self.edit_job(ctx, id, |job| {
                    job.status = JobStatus::Leased { agent, incarnation, epoch, cancelling: true };
                });
                let run = self.job(id).map(|job| job.run);
                if let (Some(lease), Some(run)) = (lease, run) {
                    self.edit_run(ctx, run, |_| ());
                    ctx.effects.push(Effect::Cancel { agent, incarnation, lease });
                }
            }
            JobStatus::Leased { cancelling: true, .. } | JobStatus::Done { .. } => {}
        }
    }
}

/// Whether the message of a cancelled job only repeats that it was cancelled.
pub fn is_generic_cancel_message(message: &str) -> bool {
    matches!(message, "" | "cancelled")
        || [StoredMessages::Current, StoredMessages::UpToLevel13]
            .iter()
            .any(|it| it.job_cancelled() == message)
}

pub(crate) fn cancelled(why: &str) -> Outcome {
    Outcome::decided(Conclusion::Cancelled, Some(FailureClass::Cancelled), why)
}
