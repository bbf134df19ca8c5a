//! Concurrency groups: which member runs, which members wait, and which are cancelled.
//!
//! A run or job joins its group when it is otherwise ready to start, and leaves the group when it
//! has finished. One member runs. The other members wait in line, and none of their jobs is
//! assigned to an agent.
//!
//! # Design
//!
//! - A job keeps its group across all its attempts. Otherwise the loss of an agent would let
//!   another member start between two attempts.
//! - A job leaves its group only when its last lease on an agent ends. The resource that the group
//!   protects is therefore not released before the job's processes are gone or its lease has
//!   expired.
//! - Resources are always acquired in the same order: the run's group, then the job's group, then a
//!   slot on an agent. Only a run in progress or one of its called workflows (see `called_workflow_concurrency`)
//!   can hold one group while it waits for another. A deadlock can therefore arise only when a job
//!   starts to wait, and each such wait is checked for a cycle at that moment.
//! - Joins and departures are processed one at a time at the end of a proposal (`State::settle`).
//!   One departure can cause further departures, and a long chain of departures must not become a
//!   deep recursion.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use steading_model::{JobId, RunId, Trust};

use crate::cluster::feature_level::LEVEL_0_2;
use crate::deploy::rows::RequestStage;
use crate::machine::limits::GROUP_PENDING_MAX;
use crate::machine::proposal::Concurrency;
use crate::machine::rows::{Group, GroupKey, Member, Run};
use crate::machine::state::{ApplyContext, GroupStep, State};
use crate::projects::rows::Tenancy;

impl State {
    pub(crate) fn settle_groups(&mut self, ctx: &mut ApplyContext) {
        while let Some(step) = ctx.steps.pop_front() {
            match step {
                GroupStep::Join(member) => self.join_group(ctx, member),
                GroupStep::Leave(member) => self.leave_group(ctx, member),
            }
        }
    }

    /// Starts a run. If the run waits for a concurrency group, the run joins that group. Otherwise
    /// its waiting jobs join their groups.
    pub(crate) fn start_run(&self, ctx: &mut ApplyContext, id: RunId) {
        match self.run(id) {
            Some(run) if run.waits => ctx.steps.push_back(GroupStep::Join(Member::Run { run: id })),
            Some(_) => {
                let jobs = self.waiting_jobs(id);
                ctx.steps.extend(jobs.map(|job| GroupStep::Join(Member::Job { job })));
            }
            None => {}
        }
    }

    /// The key and settings of the concurrency group that the member specifies.
    pub fn group_of(&self, member: Member) -> Option<(GroupKey, &Concurrency)> {
        let (run, concurrency) = match member {
            Member::Run { run } => {
                let run = self.run(run)?;
                (run, run.definition.concurrency.as_ref()?)
            }
            Member::Job { job } => {
                let job = self.job(job)?;
                (self.run(job.run)?, job.definition.concurrency.as_ref()?)
            }
        };
        // Untrusted runs have separate groups, so that they can neither cancel nor delay a
        // deployment.
        let foreign = run.definition.tenancy.as_ref().filter(|it| it.trust == Trust::Foreign);
        let owner = foreign.map_or_else(|| run.definition.request.project.clone(), Tenancy::scope);
        Some(((owner, concurrency.group.clone()), concurrency))
    }

    pub fn group(&self, key: &GroupKey) -> Option<&Group> {
        self.groups.get(key).map(Arc::as_ref)
    }

    /// The current holder of the member's concurrency group.
    pub(crate) fn holder_for(&self, member: Member) -> Option<Member> {
        Some(self.group(&self.group_of(member)?.0)?.holder)
    }

    /// Whether the member is ready to start and waits only for its concurrency group.
    pub(crate) fn is_waiting(&self, member: Member) -> bool {
        match member {
            Member::Run { run } => self.run(run).is_some_and(|run| {
                // A run that was cancelled while it awaited approval rejoins its group to run its
                // cleanup jobs.
                let has_work = run.cancel.is_none() || run.counts.unfinished() > 0;
                run.sealed && run.waits && !run.has_ended() && has_work
            }),
            Member::Job { job } => self.job(job).is_some_and(|job| {
                let asks = self.stage_of(job.id) == Some(RequestStage::AwaitingRules);
                job.is_queued()
                    && job.waits
                    && !asks
                    && self.run(job.run).is_some_and(Run::is_started)
            }),
        }
    }

    /// The run's jobs that wait for a concurrency group or an environment.
    pub(crate) fn waiting_jobs(&self, run: RunId) -> impl Iterator<Item = JobId> + '_ {
        let last = JobId::from_counter(u64::MAX);
        let range = self.index.waiting.range((run, JobId::default())..=(run, last));
        range.map(|(_, job)| *job)
    }

    /// Releases the run's concurrency group for as long as all its remaining jobs wait for
    /// environment rules, such as approvals, and rejoins the group afterwards. The run rejoins
    /// ahead of all newer runs and cancels none of them.
    pub(crate) fn park_or_resume(&mut self, ctx: &mut ApplyContext, id: RunId) {
        let member = Member::Run { run: id };
        let Some(run) = self.run(id).filter(|it| it.sealed && it.counts.unfinished() > 0) else {
            return;
        };
        let Some((key, _)) = self.group_of(member) else { return };
        let mut group = self.group(&key).cloned();
        // The run keeps its concurrency group if one of its called workflows holds a group too.
        // Otherwise the next run could take the first group and wait for the second, which would
        // deadlock.
        if !run.waits
            && !run.is_plan_due()
            && self.only_awaits_rules(run)
            && self.locks_held(id).next().is_none()
        {
            self.edit_run(ctx, id, |run| run.waits = true);
            ctx.steps.push_back(GroupStep::Leave(member));
        } else if run.waits
            && group.as_ref().is_none_or(|it| it.holder != member && !it.pending.contains(&member))
            && !self.only_awaits_rules(run)
        {
            let row = group.get_or_insert_with(|| Group { holder: member, pending: Vec::new() });
            let is_free = row.holder == member;
            let is_ahead = |it: &&Member| {
                matches!(it, Member::Run { run } if *run < id) || self.is_rollback(**it)
            };
            let place = row.pending.iter().take_while(is_ahead).count();
            row.pending.splice(place..place, (!is_free).then_some(member));
            self.groups.set(&key, group.map(Arc::new));
            if is_free {
                self.start_member(ctx, member);
            }
        }
    }

    fn join_group(&mut self, ctx: &mut ApplyContext, member: Member) {
        if !self.is_waiting(member) {
            return;
        }
        match member {
            Member::Job { job } => ctx.review.extend(self.request_of(job).map(|it| it.0)),
            // A run that has not been approved yet must not displace other members.
            Member::Run { run } if self.starts_with_unmet_rules(ctx.now, run) => return,
            Member::Run { .. } => (),
        }
        let Some((key, concurrency)) = self.group_of(member) else { return };
        let (cancel, queue_all) = (concurrency.cancel_in_progress, concurrency.queue_all);
        let Some(group) = self.group(&key) else {
            self.groups.put(&key, Group { holder: member, pending: Vec::new() });
            self.start_member(ctx, member);
            return;
        };
        if group.holder == member || group.pending.contains(&member) {
            return;
        }
        let mut row = group.clone();
        if let Member::Job { job } = member
            && !self.break_cycles(ctx, job, row.holder, &key.1)
        {
            return;
        }
        // A run that has started may be queued here, because it gave up the group to await
        // approval. On GitHub it would still hold the group, so only `cancel-in-progress` may
        // cancel it.
        let has_begun =
            |it| !cancel && matches!(it, Member::Run { run } if self.is_started_deploy_run(run));
        let stays = |it| {
            queue_all
                || self.is_exempt_from_cancel(it)
                || has_begun(it)
                || self.are_sequential_legs(member, it)
        };
        let replaced: Vec<Member> = row.pending.extract_if(.., |it| !stays(*it)).collect();
        if row.pending.len() >= GROUP_PENDING_MAX {
            let why = self.messages().group_queue_full(GROUP_PENDING_MAX, &key.1);
            self.cancel_member(ctx, member, &why);
            return;
        }
        // A rollback goes to the front of the queue, and waits only behind other rollbacks.
        let goes_first = self.is_rollback(member);
        let ahead =
            row.pending.iter().take_while(|it| !goes_first || self.is_rollback(**it)).count();
        row.pending.insert(ahead, member);
        let holder = row.holder;
        self.groups.put(&key, row);
        self.recheck_locks_for_rollback(ctx, member);
        if cancel
            && !self.is_exempt_from_cancel(holder)
            && !self.are_sequential_legs(member, holder)
        {
            let why = self.messages().cancelled_in_progress(member, &key.1);
            self.cancel_member(ctx, holder, &why);
        }
        let why = self.messages().replaced_in_queue(member, &key.1);
        for other in replaced {
            self.cancel_member(ctx, other, &why);
        }
    }

    /// Whether newer members must not cancel this member. True for a rollback, and for a cancelled
    /// run that waits to run its cleanup jobs.
    fn is_exempt_from_cancel(&self, member: Member) -> bool {
        let is_cancelled = |run| self.run(run).is_some_and(|it| it.cancel.is_some());
        let cleans_up = matches!(member, Member::Run { run } if is_cancelled(run));
        cleans_up && self.is_waiting(member) || self.is_rollback(member)
    }

    /// Whether both members are jobs of the same matrix with `max-parallel: 1`. The later job
    /// counts as not yet queued, so it does not displace the earlier job.
    pub(crate) fn are_sequential_legs(&self, one: Member, other: Member) -> bool {
        let matrix = |member| match member {
            Member::Job { job } => {
                let job = self.job(job).filter(|it| it.definition.max_parallel == 1)?;
                Some((job.run, &job.definition.key))
            }
            Member::Run { .. } => None,
        };
        self.is_at(LEVEL_0_2) && matrix(one).is_some_and(|it| Some(it) == matrix(other))
    }

    /// Whether the member belongs to a rollback.
    pub(crate) fn is_rollback(&self, member: Member) -> bool {
        // A retried rollback loses its privileges and is treated like any other deployment.
        let is_ordered = |run| self.run(run).is_some_and(|it| it.retries == 0);
        let is_rollback = |job| {
            self.request_of(job).is_some_and(|it| it.1.is_rollback())
                || self.job(job).is_some_and(|it| it.definition.is_rollback && is_ordered(it.run))
        };
        match member {
            Member::Job { job } => is_rollback(job),
            Member::Run { run } => self.job_ids(run).any(is_rollback),
        }
    }

    fn leave_group(&mut self, ctx: &mut ApplyContext, member: Member) {
        let Some((key, _)) = self.group_of(member) else { return };
        let Some(group) = self.group(&key) else { return };
        let mut row = group.clone();
        // Also drop members that were cancelled in the meantime, because they are about to leave.
        row.pending.retain(|other| *other != member && self.is_waiting(*other));
        if row.holder != member {
            self.groups.put(&key, row);
        } else if row.pending.is_empty() {
            self.groups.set(&key, None);
        } else {
            let next = row.pending.remove(0);
            row.holder = next;
            self.groups.put(&key, row);
            self.start_member(ctx, next);
        }
    }

    fn start_member(&mut self, ctx: &mut ApplyContext, member: Member) {
        match member {
            Member::Run { run } => {
                self.edit_run(ctx, run, |run| run.waits = false);
                self.start_run(ctx, run);
            }
            Member::Job { job } if self.lock_scope(member).is_some() => self.take_lock(ctx, job),
            Member::Job { job } => {
                // A deployment job keeps waiting, because it still needs the lock on its
                // environment and release name.
                let project = self.request_of(job).map(|it| it.0);
                ctx.review.extend(project);
                self.edit_job(ctx, job, |job| job.waits = project.is_some());
                self.touch_run_of(ctx, job);
            }
        }
        ctx.dispatch = true;
    }

    fn cancel_member(&mut self, ctx: &mut ApplyContext, member: Member, why: &str) {
        match member {
            Member::Run { run } => self.cancel_automatically(ctx, run, why),
            Member::Job { job } if self.is_acquired_lock(job) => self.lose_lock(ctx, job, why),
            Member::Job { job } => {
                self.cancel_job(ctx, job, why);
                self.touch_run_of(ctx, job);
            }
        }
    }

    /// Cancels a run in progress on the farm's behalf, without a user's request.
    pub(crate) fn cancel_automatically(&mut self, ctx: &mut ApplyContext, run: RunId, why: &str) {
        if self.run(run).is_some_and(|run| !run.has_ended() && run.cancel.is_none()) {
            self.cancel_open_run(ctx, run, None, why);
        }
    }

    /// Breaks any deadlock that would arise if `job` waited for the concurrency group of `holder`.
    /// Cancels the newest run in the cycle.
    ///
    /// A cycle exists if jobs of `holder` wait, directly or indirectly, for the end of the job's
    /// run or called workflow. Returns whether `job` should still wait.
    fn break_cycles(
        &mut self,
        ctx: &mut ApplyContext,
        job: JobId,
        holder: Member,
        group: &str,
    ) -> bool {
        let Some(run) = self.job(job).map(|job| job.run) else { return false };
        while let Some(cycle) = self.find_wait_cycle(job, holder) {
            let Some(&youngest) = cycle.iter().max() else { return true };
            let others = cycle.iter().filter(|other| **other != youngest);
            let others: Vec<String> = others.map(RunId::to_string).collect();
            let why = match others.as_slice() {
                [] => self.messages().deadlock_within_run(group),
                _ => self.messages().deadlock_between_runs(group, others.join(", ")),
            };
            self.cancel_automatically(ctx, youngest, &why);
            // If the run was already cancelled, its cleanup jobs form the cycle, so cancel them
            // too.
            let jobs: Vec<JobId> = self.waiting_jobs(youngest).collect();
            for job in jobs {
                self.cancel_job(ctx, job, &why);
            }
            if youngest == run {
                return false;
            }
        }
        true
    }

    /// The runs in the cycle that would form if `job` waited for `holder`.
    fn find_wait_cycle(&self, job: JobId, holder: Member) -> Option<BTreeSet<RunId>> {
        let is_within = |job: JobId, (run, keys): (RunId, &str)| {
            self.job(job).is_some_and(|it| it.run == run && it.definition.key.starts_with(keys))
        };
        // Maps each visited holder to the holder that waits for it.
        let mut reached: BTreeMap<Member, Option<Member>> = [(holder, None)].into();
        let mut open = vec![holder];
        while let Some(at) = open.pop() {
            let Some(reach) = self.lock_scope(at) else { continue };
            if is_within(job, reach) {
                let way = std::iter::successors(Some(at), |it| reached.get(it).copied().flatten());
                return Some(way.filter_map(|it| Some(self.lock_scope(it)?.0)).collect());
            }
            let asks = |job: JobId| self.stage_of(job) == Some(RequestStage::AwaitingRules);
            for job in self.waiting_jobs(reach.0).filter(|it| !asks(*it) && is_within(*it, reach)) {
                if let Some(next) = self.holder_for(Member::Job { job })
                    && !reached.contains_key(&next)
                {
                    reached.insert(next, Some(at));
                    open.push(next);
                }
            }
        }
        None
    }

    pub(crate) fn touch_run_of(&mut self, ctx: &ApplyContext, job: JobId) {
        if let Some(run) = self.job(job).map(|job| job.run) {
            self.edit_run(ctx, run, |_| ());
        }
    }
}
