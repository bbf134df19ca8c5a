//! Grants, expires, releases and completes leases, and decides whether a job gets another attempt.

use steading_model::limits::{
    ASSIGNMENTS_PER_PROPOSAL_MAX, INFRASTRUCTURE_RETRIES_MAX, PREEMPTIONS_MAX,
};
use steading_model::{AgentId, Conclusion, FailureClass, Incarnation, JobId, Work};

use crate::cluster::feature_level::LEVEL_0_2;
use crate::machine::effect::{Effect, Rejection};
use crate::machine::limits::at_most;
use crate::machine::proposal::{Assignment, Lease, Outcome};
use crate::machine::rows::{Job, JobStatus, Matrix};
use crate::machine::state::{ApplyContext, State};
use crate::runs::job_lifecycle::cancelled;

impl State {
    pub(crate) fn assign(
        &mut self,
        ctx: &mut ApplyContext,
        assignments: &[Assignment],
    ) -> Result<(), Rejection> {
        let max = ASSIGNMENTS_PER_PROPOSAL_MAX;
        at_most("number of assignments in a proposal", assignments.len(), max)?;
        for assignment in assignments {
            // The dispatcher chose the agent from a snapshot that may be stale, so check the choice
            // again here, where every replica reaches the same result.
            let why = match self.check_assignment(assignment) {
                Ok(()) if self.begin_deploy(ctx, assignment.job) => {
                    self.grant_lease(ctx, assignment);
                    continue;
                }
                Ok(()) => Rejection::JobNotQueued,
                Err(why) => why,
            };
            let Assignment { job, agent, .. } = *assignment;
            ctx.effects.push(Effect::NotAssigned { job, agent, why });
        }
        Ok(())
    }

    fn check_assignment(&self, assignment: &Assignment) -> Result<(), Rejection> {
        let job = self.job(assignment.job).ok_or(Rejection::JobNotQueued)?;
        if !job.is_queued() {
            return Err(Rejection::JobNotQueued);
        }
        let run = self.run(job.run).ok_or(Rejection::RunUnknown)?;
        if !run.sealed {
            return Err(Rejection::RunNotSealed);
        }
        if run.waits || job.waits {
            return Err(Rejection::GroupTaken);
        }
        let agent = self.agent(assignment.agent).ok_or(Rejection::AgentUnknown)?;
        if agent.incarnation != assignment.incarnation {
            return Err(Rejection::IncarnationStale);
        }
        if agent.retired {
            return Err(Rejection::AgentRetired);
        }
        if !agent.takes_work() {
            return Err(Rejection::AgentCordoned);
        }
        if !agent.serves(&run.definition.request.project) {
            return Err(Rejection::AgentOfOtherProject);
        }
        let labels = &agent.definition.labels;
        if let Some(missing) = job.definition.labels.iter().find(|label| !labels.contains(label)) {
            return Err(Rejection::LabelMissing(missing.clone()));
        }
        let provisioning = agent.definition.provisioning;
        if job.definition.spot.is_some_and(|spot| !spot.admits(provisioning)) {
            return Err(Rejection::SpotPolicy);
        }
        if !job.resources().fits(self.free_resources(agent)) || self.free_slots(agent) == 0 {
            return Err(Rejection::AgentFull);
        }
        if self.is_at_max_parallel(job) {
            return Err(Rejection::MaxParallel);
        }
        if self.is_paused() {
            return Err(Rejection::Held);
        }
        if self.is_at_slot_limit(run) {
            return Err(Rejection::ProjectSlots);
        }
        Ok(())
    }

    /// Whether the job's matrix has reached its `max-parallel` limit.
    pub fn is_at_max_parallel(&self, job: &Job) -> bool {
        let max = job.definition.max_parallel;
        let leased = || {
            let matrix = self.matrices.get(&(job.run, job.definition.key.clone()));
            matrix.map_or(0, |matrix| matrix.leased)
        };
        max > 0 && leased() >= max
    }

    fn grant_lease(&mut self, ctx: &mut ApplyContext, assignment: &Assignment) {
        let Assignment { job: id, agent, incarnation } = *assignment;
        // A lease's epoch is its fencing token. Epochs come from a counter and are never reused, so
        // a late report from an old attempt cannot pass as a report from the new attempt.
        let epoch = if has_bug!(ReuseId) {
            let in_use = self.leased().filter_map(Job::lease).map(|lease| lease.epoch);
            in_use.max().unwrap_or_default().next()
        } else {
            self.meta.counters.epoch.next()
        };
        self.meta.counters.epoch = epoch;
        self.edit_job(ctx, id, |job| {
            job.status = JobStatus::Leased { agent, incarnation, epoch, cancelling: false };
            job.attempts += 1;
            job.began_side_effects = false;
            // Clear the queue delay that makes runs take turns, so that a retry of this job is not
            // delayed a second time.
            job.fairness_penalty = 0;
            job.agent = Some(agent);
            job.started = ctx.now;
        });
        self.count_leased(ctx, id, true);
        self.bind_agent(ctx, agent, id);
        if let Some(lease) = self.job(id).and_then(Job::lease) {
            ctx.effects.push(Effect::Offer { agent, incarnation, lease });
        }
    }

    pub(crate) fn expire_leases(
        &mut self,
        ctx: &mut ApplyContext,
        leases: &[Lease],
    ) -> Result<(), Rejection> {
        let max = ASSIGNMENTS_PER_PROPOSAL_MAX;
        at_most("number of leases in a proposal", leases.len(), max)?;
        for &lease in leases {
            if self.leased_job(lease).is_some() {
                self.lose_lease(ctx, lease, &self.messages().lease_expired());
            }
        }
        Ok(())
    }

    /// Ends a lease for a reason that is not the job's fault, and retries the job if possible.
    pub(crate) fn lose_lease(&mut self, ctx: &mut ApplyContext, lease: Lease, why: &str) {
        let cancelling = self.is_cancelling(lease);
        let Some((agent, incarnation)) = self.end_lease(ctx, lease) else { return };
        ctx.effects.push(Effect::Revoke { agent, incarnation, lease });
        if cancelling {
            self.finish_job(ctx, lease.work.job, cancelled(&self.messages().job_cancelled()));
        } else {
            // If the agent had announced its shutdown, count the loss as a preemption. The machine
            // was reclaimed before the agent could hand the job back.
            let had_notice =
                self.agent(agent).is_some_and(|it| it.shutdown_at != Default::default());
            let class = match had_notice && self.is_at(LEVEL_0_2) {
                true => FailureClass::Preempted,
                false => FailureClass::AgentLost,
            };
            self.retry_or_finish(ctx, lease.work, Outcome::failure(class, why));
        }
    }

    /// Ends a lease that the previous cluster granted before a restore. This does not count against
    /// the job's retry limits.
    pub(crate) fn end_lease_after_restore(&mut self, ctx: &mut ApplyContext, lease: Lease) {
        let cancelling = self.is_cancelling(lease);
        if self.end_lease(ctx, lease).is_none() {
            return;
        }
        match cancelling {
            true => {
                self.finish_job(ctx, lease.work.job, cancelled(&self.messages().job_cancelled()))
            }
            false if self.began_side_effects(lease.work.job) => {
                self.cancel_after_restore(ctx, lease.work.job);
            }
            false if self.may_deploy_again(lease.work.job) => self.requeue(ctx, lease.work.job),
            // Cancel the job instead of failing it. The deployment may have succeeded, and a
            // failure would trigger the jobs that undo it.
            false => self.finish_job(
                ctx,
                lease.work.job,
                cancelled(&self.messages().deployment_not_repeated("the farm was restored")),
            ),
        }
    }

    pub(crate) fn release_lease(
        &mut self,
        ctx: &mut ApplyContext,
        lease: Lease,
        class: FailureClass,
        started: bool,
    ) -> Result<(), Rejection> {
        let cancelling = self.is_cancelling(lease);
        self.end_lease(ctx, lease).ok_or(Rejection::LeaseStale)?;
        let job = lease.work.job;
        match (started || self.began_side_effects(job), class) {
            _ if cancelling => {
                self.finish_job(ctx, job, cancelled(&self.messages().job_cancelled()))
            }
            // The job never started, so this does not count against its retry limits.
            (false, class) if class.is_infrastructure() => self.requeue(ctx, job),
            // Another agent may be able to start the job. The attempt counts, so that a job that
            // every agent rejects eventually fails.
            (false, class) => {
                let outcome = Outcome::failure(class, &self.messages().no_agent_could_start());
                self.retry_or_finish(ctx, lease.work, outcome);
            }
            (true, FailureClass::Cancelled) => {
                self.finish_job(ctx, job, cancelled(&self.messages().job_cancelled()));
            }
            (true, class) => {
                let outcome = Outcome::failure(class, &self.messages().agent_stopped_job());
                if class.is_infrastructure() {
                    self.retry_or_finish(ctx, lease.work, outcome);
                } else {
                    self.finish_job(ctx, job, outcome);
                }
            }
        }
        Ok(())
    }

    pub(crate) fn complete_attempt(
        &mut self,
        ctx: &mut ApplyContext,
        lease: Lease,
        outcome: Outcome,
    ) -> Result<(), Rejection> {
        let cancelling = self.is_cancelling(lease);
        self.end_lease(ctx, lease).ok_or(Rejection::LeaseStale)?;
        let failed = outcome.conclusion == Conclusion::Failure;
        let is_infrastructure_failure =
            failed && outcome.class.is_some_and(FailureClass::is_infrastructure);
        // A job that timed out concludes as cancelled, but the timeout is the job's own failure and
        // is eligible for its retries.
        let timed_out = outcome.class == Some(FailureClass::Timeout) && self.is_at(LEVEL_0_2);
        if outcome.conclusion == Conclusion::Success {
            self.drop_lost_artifacts(ctx, lease.work.job);
        }
        if !is_infrastructure_failure {
            let own = (failed || timed_out) && !cancelling;
            self.user_retry_or_finish(ctx, lease.work, outcome, own);
        } else if cancelling {
            let outcome = Outcome {
                conclusion: Conclusion::Cancelled,
                class: Some(FailureClass::Cancelled),
                ..outcome
            };
            self.finish_job(ctx, lease.work.job, outcome);
        } else {
            self.retry_or_finish(ctx, lease.work, outcome);
        }
        Ok(())
    }

    /// Frees everything that the lease holds, and returns the agent that held it. The job's status
    /// is still `Leased`, so the caller must requeue or finish the job immediately.
    pub(crate) fn end_lease(
        &mut self,
        ctx: &mut ApplyContext,
        lease: Lease,
    ) -> Option<(AgentId, Incarnation)> {
        let job = match self.leased_job(lease) {
            None if has_bug!(SkipEpochCheck) => self.job(lease.work.job)?,
            job => job?,
        };
        let JobStatus::Leased { agent, incarnation, .. } = job.status else { return None };
        self.record_attempt_usage(ctx, lease.work.job);
        self.count_leased(ctx, lease.work.job, false);
        self.leave_claims(ctx, lease);
        ctx.dispatch = true;
        let others = self.leases_of(agent).filter(|job| job.lease() != Some(lease));
        if others.count() == 0 {
            self.deny_removed(ctx, agent);
        }
        Some((agent, incarnation))
    }

    fn count_leased(&mut self, ctx: &ApplyContext, id: JobId, more: bool) {
        let count = |leased: u32| if more { leased + 1 } else { leased.saturating_sub(1) };
        let Some(job) = self.job(id) else { return };
        let matrix = (job.run, job.definition.key.clone());
        let run = job.run;
        if let Some(row) = self.matrices.get(&matrix) {
            let row = Matrix { leased: count(row.leased), ..Matrix::clone(row) };
            self.matrices.put(&matrix, row);
        }
        self.edit_run(ctx, run, |run| run.counts.leased = count(run.counts.leased));
    }

    /// Requeues a job after an infrastructure failure if it may be retried, and finishes the job
    /// otherwise.
    fn retry_or_finish(&mut self, ctx: &mut ApplyContext, work: Work, outcome: Outcome) {
        let Some(job) = self.job(work.job) else { return };
        let preempted = outcome.class == Some(FailureClass::Preempted);
        // Preemptions have their own limit, because they are routine on spot machines.
        let counted_separately = preempted && self.is_at(LEVEL_0_2);
        let left = match counted_separately {
            true => job.preemptions < PREEMPTIONS_MAX,
            false => job.infrastructure_retries < INFRASTRUCTURE_RETRIES_MAX,
        };
        if !self.may_restart_runner_job(work.job) {
            self.finish_job(ctx, work.job, outcome);
        } else if !self.may_deploy_again(work.job) {
            self.finish_job(
                ctx,
                work.job,
                Outcome {
                    message: self.messages().deployment_not_repeated(&outcome.message),
                    ..outcome
                },
            );
        } else if job.began_side_effects {
            let message = self.messages().side_effects_not_repeated(&outcome.message, job.run);
            self.finish_job(ctx, work.job, Outcome { message, ..outcome });
        } else if left {
            let pool = job.agent.filter(|_| preempted).and_then(|agent| self.agent(agent));
            let pool = pool.map(|agent| agent.definition.pool.clone());
            self.remember_attempt(ctx, work.job, Some(&outcome));
            self.edit_job(ctx, work.job, |job| {
                job.infrastructure_retries += u32::from(!counted_separately);
                job.preemptions += u32::from(preempted);
                job.avoid_pool = pool.or(job.avoid_pool.take());
            });
            self.requeue(ctx, work.job);
        } else {
            let message = self.messages().last_attempt(&outcome.message, work.attempt);
            self.finish_job(ctx, work.job, Outcome { message, ..outcome });
        }
    }

    /// Requeues a job that failed and has workflow-configured retries left, and finishes the job
    /// otherwise.
    fn user_retry_or_finish(
        &mut self,
        ctx: &mut ApplyContext,
        work: Work,
        outcome: Outcome,
        failed: bool,
    ) {
        let Some(job) = self.job(work.job) else { return };
        let left = job.user_retries < job.definition.user_retries;
        if failed && left && outcome.class != Some(FailureClass::Config) {
            self.remember_attempt(ctx, work.job, Some(&outcome));
            self.edit_job(ctx, work.job, |job| job.user_retries += 1);
            self.requeue(ctx, work.job);
        } else {
            self.finish_job(ctx, work.job, outcome);
        }
    }

    pub(crate) fn requeue(&mut self, ctx: &mut ApplyContext, id: JobId) {
        if !self.may_restart_runner_job(id) {
            let lost = Outcome::failure(
                FailureClass::AgentLost,
                &self.messages().started_and_not_repeated(),
            );
            return self.finish_job(ctx, id, lost);
        }
        self.edit_job(ctx, id, |job| job.status = JobStatus::Queued);
        ctx.dispatch = true;
    }
}
