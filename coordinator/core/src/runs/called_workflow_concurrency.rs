//! Lets all jobs of a called (reusable) workflow hold one concurrency group together.
//!
//! The replicated state has no concept of a called workflow. A placeholder job, called a *lock*,
//! holds the group on the workflow's behalf. The lock uses the same queueing, cancellation and
//! deadlock detection as any other job.
//!
//! # Protocol
//!
//! 1. The planner creates the lock before the first job of the called workflow. The lock never
//!    runs. The keys of all jobs in the called workflow start with a prefix that is derived from
//!    the lock's key (`NewJob::lock_prefix`).
//! 2. The lock waits for its group like any job. When its turn comes, the lock succeeds, which
//!    triggers the planning of the run's next jobs. The lock keeps holding the group after it has
//!    succeeded.
//! 3. The lock releases the group once all jobs of the called workflow have finished and the run is
//!    not waiting for the planner. No further job can be created at that point.
//! 4. Cancelling the lock cancels its jobs and records the cancellation; the lock is then *lost*.
//!    A plan that was computed before the cancellation is rejected. The next plan starts only the
//!    jobs that may run after a cancellation. The group is released when those jobs finish.
//! 5. The lock keeps the group while its jobs wait for approvals or timers, so that no other
//!    deployment starts in the middle of this one. Rollbacks are the exception: a rollback cancels
//!    such a lock if the rollback is waiting for the lock's group or for the group of the lock's
//!    run.
//!
//! No proposal announces the end of a called workflow. Instead, every proposal that changes the run
//! checks the run's rows to see whether the called workflow has ended. Late or duplicate proposals
//! from an old leader are therefore harmless. A retry discards the run's locks, so each job that
//! needs a lock is planned again.

use std::sync::Arc;

use steading_model::{Conclusion, JobId, RunId};

use crate::deploy::rows::RequestStage;
use crate::machine::proposal::{NewJob, Outcome};
use crate::machine::rows::{Job, Matrix, Member};
use crate::machine::state::{ApplyContext, GroupStep, State};

impl NewJob {
    /// If this job is a placeholder that holds a concurrency group for a called workflow, returns
    /// the key prefix of that workflow's jobs.
    ///
    /// The placeholder sets `fail_fast` only to get a `Matrix` row, which records whether it was
    /// cancelled.
    pub fn lock_prefix(&self) -> Option<&str> {
        let is_plain = self.fail_fast && self.leg == 0 && self.deploy.is_none();
        // A call can have two placeholders: `KEY/` for the calling job's group, and `KEY//` for the
        // called workflow's own group. Both cover the prefix `KEY/`.
        let keys = self.key.strip_suffix('/').filter(|it| it.ends_with('/')).unwrap_or(&self.key);
        (keys.ends_with('/') && is_plain && self.concurrency.is_some()).then_some(keys)
    }
}

impl State {
    /// Whether the job is a called workflow's placeholder that was cancelled when it already held
    /// its concurrency group.
    pub fn is_lost_lock(&self, job: &Job) -> bool {
        job.definition.lock_prefix().is_some()
            && self.matrices.get(&(job.run, job.definition.key.clone())).is_some_and(|it| it.failed)
    }

    /// The jobs on whose behalf a member holds its concurrency group, as a run and a job key
    /// prefix. `None` for an ordinary job.
    pub(crate) fn lock_scope(&self, member: Member) -> Option<(RunId, &str)> {
        match member {
            Member::Run { run } => Some((run, "")),
            Member::Job { job } => {
                self.job(job).and_then(|it| Some((it.run, it.definition.lock_prefix()?)))
            }
        }
    }

    /// The run's jobs whose keys start with the prefix `keys`.
    pub(crate) fn jobs_within<'a>(
        &'a self,
        run: RunId,
        keys: &'a str,
    ) -> impl Iterator<Item = &'a Job> {
        let legs = self.index.legs.range((run, keys.to_owned(), 0)..);
        let legs = legs.take_while(move |(it, _)| it.0 == run && it.1.starts_with(keys));
        legs.filter_map(|(_, job)| self.job(*job))
    }

    /// The run's placeholder jobs that currently hold a concurrency group for a called workflow.
    pub(crate) fn locks_held(&self, run: RunId) -> impl Iterator<Item = &Job> {
        let rows = self.matrices.range((run, String::new())..).take_while(move |it| it.0.0 == run);
        let keys = rows.map(|it| &it.0.1).filter(|key| key.ends_with('/'));
        keys.filter_map(move |key| self.leg(run, key, 0)).filter(|job| {
            let member = Member::Job { job: job.id };
            job.definition.lock_prefix().is_some() && self.holder_for(member) == Some(member)
        })
    }

    /// Whether the job is a called workflow's placeholder that has acquired its concurrency group.
    pub(crate) fn is_acquired_lock(&self, job: JobId) -> bool {
        let has_passed = |it: &Outcome| it.conclusion == Conclusion::Success;
        self.job(job).is_some_and(|it| {
            it.definition.lock_prefix().is_some() && it.outcome().is_some_and(has_passed)
        })
    }

    /// Records that a called workflow has acquired its concurrency group, by finishing its
    /// placeholder job successfully.
    pub(crate) fn take_lock(&mut self, ctx: &mut ApplyContext, lock: JobId) {
        self.finish_job(ctx, lock, Outcome::decided(Conclusion::Success, None, ""));
    }

    /// Cancels a called workflow that holds a concurrency group through the placeholder job `lock`.
    pub(crate) fn lose_lock(&mut self, ctx: &mut ApplyContext, lock: JobId, why: &str) {
        let Some((run, lock)) = self.job(lock).map(|it| (it.run, Arc::clone(&it.definition)))
        else {
            return;
        };
        self.matrices.put(&(run, lock.key.clone()), Matrix { failed: true, leased: 0 });
        self.edit_run(ctx, run, |run| run.revision += 1);
        let jobs = self.jobs_within(run, lock.lock_prefix().unwrap_or(&lock.key));
        for job in Vec::from_iter(jobs.filter(|it| !self.outlives_cancel(it)).map(|it| it.id)) {
            self.cancel_job(ctx, job, why);
        }
    }

    /// Handles a rollback that is blocked by a run whose called workflows hold concurrency groups.
    /// Marks that run as changed, so that `release_finished_locks` checks whether those workflows
    /// must be cancelled. Does nothing for any other `member`.
    pub(crate) fn recheck_locks_for_rollback(&mut self, ctx: &ApplyContext, member: Member) {
        if let Some((run, _)) = self.holder_for(member).and_then(|it| self.lock_scope(it))
            && self.locks_held(run).next().is_some()
            && self.is_rollback(member)
        {
            self.edit_run(ctx, run, |_| ());
        }
    }

    /// Releases the concurrency groups of the run's called workflows that have finished, and
    /// cancels called workflows that block a rollback. Called for every run that an accepted
    /// proposal wrote.
    ///
    /// Groups are released before new members join, so that the run's next called workflow does not
    /// displace a member that was already waiting.
    pub(crate) fn release_finished_locks(&mut self, ctx: &mut ApplyContext, id: RunId) {
        if self.run(id).is_none_or(|run| run.is_plan_due() && !has_bug!(LockGoesEarly)) {
            return;
        }
        let mut in_the_way = Vec::new();
        for lock in self.locks_held(id) {
            let (member, keys) = (Member::Job { job: lock.id }, lock.definition.lock_prefix());
            let jobs = self.jobs_within(id, keys.unwrap_or_default());
            let mut open = jobs.filter(|job| job.outcome().is_none()).peekable();
            if open.peek().is_none() {
                ctx.steps.push_front(GroupStep::Leave(member));
            } else if open.all(|job| self.stage_of(job.id) == Some(RequestStage::AwaitingRules)) {
                // A run cannot give up its own concurrency group if a called workflow holds one, so
                // the rollback may be blocked on either group.
                let keys = [member, Member::Run { run: id }].map(|it| Some(self.group_of(it)?.0));
                let wanted = keys.into_iter().flatten().find_map(|key| {
                    let by = self.group(&key)?.pending.iter().find(|it| self.is_rollback(**it))?;
                    Some(self.messages().group_needed_by_rollback(by, &key.1))
                });
                in_the_way
                    .extend(wanted.filter(|_| !self.is_rollback(member)).map(|why| (lock.id, why)));
            }
        }
        for (lock, why) in in_the_way {
            self.lose_lock(ctx, lock, &why);
            // Check the cancelled workflow again in this proposal, because all its jobs may have
            // finished now.
            ctx.steps.push_back(GroupStep::Join(Member::Job { job: lock }));
        }
    }
}
