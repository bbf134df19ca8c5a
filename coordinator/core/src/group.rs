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
//!   slot on an agent. Only a run in progress or one of its called workflows (see `workflow_locks`)
//!   can hold one group while it waits for another. A deadlock can therefore arise only when a job
//!   starts to wait, and each such wait is checked for a cycle at that moment.
//! - Joins and departures are processed one at a time at the end of a proposal (`State::settle`).
//!   One departure can cause further departures, and a long chain of departures must not become a
//!   deep recursion.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use steading_model::{JobId, RunId, Trust};

use crate::deploys::RequestStage;
use crate::level::LEVEL_ELEVENTH;
use crate::limits::GROUP_PENDING_MAX;
use crate::proposal::Concurrency;
use crate::rows::{Group, GroupKey, Member, Run};
use crate::state::{State, Step, Turn};
use crate::tenancy::Tenancy;

impl State {
    pub(crate) fn settle_groups(&mut self, turn: &mut Turn) {
        while let Some(step) = turn.steps.pop_front() {
            match step {
                Step::Join(member) => self.join_group(turn, member),
                Step::Leave(member) => self.leave_group(turn, member),
            }
        }
    }

    /// Starts a run. If the run waits for a concurrency group, the run joins that group. Otherwise
    /// its waiting jobs join their groups.
    pub(crate) fn start_run(&self, turn: &mut Turn, id: RunId) {
        match self.run(id) {
            Some(run) if run.waits => turn.steps.push_back(Step::Join(Member::Run { run: id })),
            Some(_) => {
                let jobs = self.waiting_jobs(id);
                turn.steps.extend(jobs.map(|job| Step::Join(Member::Job { job })));
            }
            None => {}
        }
    }

    /// The key and settings of the concurrency group that the member specifies.
    pub fn group_of(&self, member: Member) -> Option<(GroupKey, &Concurrency)> {
        let (run, wants) = match member {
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
        Some(((owner, wants.group.clone()), wants))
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
                let asks = self.stage_of(job.id) == Some(RequestStage::Asks);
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

    /// Releases the run's concurrency group while all its remaining jobs wait for environment
    /// rules, and rejoins the group afterwards. The run rejoins ahead of all newer runs and cancels
    /// none of them.
    pub(crate) fn park_or_resume(&mut self, turn: &mut Turn, id: RunId) {
        let member = Member::Run { run: id };
        let Some(run) = self.run(id).filter(|it| it.sealed && it.counts.unfinished() > 0) else {
            return;
        };
        let Some((key, _)) = self.group_of(member) else { return };
        let mut group = self.group(&key).cloned();
        // A run that holds a workflow lock keeps its group. The next holder might wait for that
        // lock, which would deadlock.
        if !run.waits
            && !run.is_plan_due()
            && self.only_asks(run)
            && self.locks_held(id).next().is_none()
        {
            self.edit_run(turn, id, |run| run.waits = true);
            turn.steps.push_back(Step::Leave(member));
        } else if run.waits
            && group.as_ref().is_none_or(|it| it.holder != member && !it.pending.contains(&member))
            && !self.only_asks(run)
        {
            let row = group.get_or_insert_with(|| Group { holder: member, pending: Vec::new() });
            let is_free = row.holder == member;
            let is_ahead = |it: &&Member| {
                matches!(it, Member::Run { run } if *run < id) || self.goes_first(**it)
            };
            let place = row.pending.iter().take_while(is_ahead).count();
            row.pending.splice(place..place, (!is_free).then_some(member));
            self.groups.set(&key, group.map(Arc::new));
            if is_free {
                self.go_on(turn, member);
            }
        }
    }

    fn join_group(&mut self, turn: &mut Turn, member: Member) {
        if !self.is_waiting(member) {
            return;
        }
        match member {
            Member::Job { job } => turn.review.extend(self.request_of(job).map(|it| it.0)),
            // A run that has not been approved yet must not displace other members.
            Member::Run { run } if self.begins_by_asking(turn.now, run) => return,
            Member::Run { .. } => (),
        }
        let Some((key, wants)) = self.group_of(member) else { return };
        let (cancel, queue_all) = (wants.cancel_in_progress, wants.queue_all);
        let Some(group) = self.group(&key) else {
            self.groups.put(&key, Group { holder: member, pending: Vec::new() });
            self.go_on(turn, member);
            return;
        };
        if group.holder == member || group.pending.contains(&member) {
            return;
        }
        let mut row = group.clone();
        if let Member::Job { job } = member
            && !self.break_cycles(turn, job, row.holder, &key.1)
        {
            return;
        }
        // On GitHub, a run that has started would still hold the group, so only
        // `cancel-in-progress` could cancel it.
        let has_begun = |it| {
            !cancel
                && self.is_at(LEVEL_ELEVENTH)
                && matches!(it, Member::Run { run } if self.has_paused(run))
        };
        let stays = |it| {
            queue_all || self.keeps_its_place(it) || has_begun(it) || self.take_turns(member, it)
        };
        let replaced: Vec<Member> = row.pending.extract_if(.., |it| !stays(*it)).collect();
        if row.pending.len() >= GROUP_PENDING_MAX {
            let why = self.notes().group_queue_full(GROUP_PENDING_MAX, &key.1);
            self.cancel_member(turn, member, &why);
            return;
        }
        let goes_first = self.goes_first(member);
        let ahead =
            row.pending.iter().take_while(|it| !goes_first || self.goes_first(**it)).count();
        row.pending.insert(ahead, member);
        let holder = row.holder;
        self.groups.put(&key, row);
        self.ask_for_way(turn, member);
        if cancel && !self.keeps_its_place(holder) && !self.take_turns(member, holder) {
            let why = self.notes().cancelled_in_progress(member, &key.1);
            self.cancel_member(turn, holder, &why);
        }
        let why = self.notes().replaced_in_queue(member, &key.1);
        for other in replaced {
            self.cancel_member(turn, other, &why);
        }
    }

    /// Whether newer members must not cancel this member. True for a rollback, and for a cancelled
    /// run that waits to run its cleanup jobs.
    fn keeps_its_place(&self, member: Member) -> bool {
        let is_cancelled = |run| self.run(run).is_some_and(|it| it.cancel.is_some());
        let cleans_up = matches!(member, Member::Run { run } if is_cancelled(run));
        cleans_up && self.is_waiting(member) || self.goes_back(member)
    }

    /// Whether both members are jobs of the same matrix with `max-parallel: 1`. The later job
    /// counts as not yet queued, so it does not displace the earlier job.
    pub(crate) fn take_turns(&self, one: Member, other: Member) -> bool {
        let matrix = |member| match member {
            Member::Job { job } => {
                let job = self.job(job).filter(|it| it.definition.max_parallel == 1)?;
                Some((job.run, &job.definition.key))
            }
            Member::Run { .. } => None,
        };
        self.is_at(LEVEL_ELEVENTH) && matrix(one).is_some_and(|it| Some(it) == matrix(other))
    }

    /// Whether the member goes to the front of the queue. A rollback waits only behind other
    /// rollbacks.
    fn goes_first(&self, member: Member) -> bool {
        self.is_at(LEVEL_ELEVENTH) && self.goes_back(member)
    }

    /// Whether the member belongs to a rollback.
    pub(crate) fn goes_back(&self, member: Member) -> bool {
        // A retried rollback loses its privileges and is treated like any other deployment.
        let is_ordered = |run| self.run(run).is_some_and(|it| it.retries == 0);
        let is_return = |job| {
            self.request_of(job).is_some_and(|it| it.1.is_return())
                || self.job(job).is_some_and(|it| it.definition.goes_back && is_ordered(it.run))
        };
        match member {
            Member::Job { job } => is_return(job),
            Member::Run { run } => self.job_ids(run).any(is_return),
        }
    }

    fn leave_group(&mut self, turn: &mut Turn, member: Member) {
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
            self.go_on(turn, next);
        }
    }

    fn go_on(&mut self, turn: &mut Turn, member: Member) {
        match member {
            Member::Run { run } => {
                self.edit_run(turn, run, |run| run.waits = false);
                self.start_run(turn, run);
            }
            Member::Job { job } if self.reach_of(member).is_some() => self.take_lock(turn, job),
            Member::Job { job } => {
                // A deployment job keeps waiting, because it must acquire its target next.
                let project = self.request_of(job).map(|it| it.0);
                turn.review.extend(project);
                self.edit_job(turn, job, |job| job.waits = project.is_some());
                self.touch_run_of(turn, job);
            }
        }
        turn.dispatch = true;
    }

    fn cancel_member(&mut self, turn: &mut Turn, member: Member, why: &str) {
        match member {
            Member::Run { run } => self.cancel_by_itself(turn, run, why),
            Member::Job { job } if self.holds_on(job) => self.lose_lock(turn, job, why),
            Member::Job { job } => {
                self.cancel_job(turn, job, why);
                self.touch_run_of(turn, job);
            }
        }
    }

    /// Cancels a run in progress on the farm's behalf, without a user's request.
    pub(crate) fn cancel_by_itself(&mut self, turn: &mut Turn, run: RunId, why: &str) {
        if self.run(run).is_some_and(|run| !run.has_ended() && run.cancel.is_none()) {
            self.cancel_open_run(turn, run, None, why);
        }
    }

    /// Breaks any deadlock that `job` would create by waiting for a group that `holder` has, by
    /// cancelling the newest run in the cycle.
    ///
    /// A cycle exists if jobs of `holder` wait, directly or indirectly, for the end of the job's
    /// run or called workflow. Returns whether `job` should still wait.
    fn break_cycles(&mut self, turn: &mut Turn, job: JobId, holder: Member, group: &str) -> bool {
        let Some(run) = self.job(job).map(|job| job.run) else { return false };
        while let Some(cycle) = self.cycle(job, holder) {
            let Some(&youngest) = cycle.iter().max() else { return true };
            let others = cycle.iter().filter(|other| **other != youngest);
            let others: Vec<String> = others.map(RunId::to_string).collect();
            let why = match others.as_slice() {
                [] => self.notes().deadlock_within_run(group),
                _ => self.notes().deadlock_between_runs(group, others.join(", ")),
            };
            self.cancel_by_itself(turn, youngest, &why);
            // If the run was already cancelled, its cleanup jobs form the cycle, so cancel them
            // too.
            let jobs: Vec<JobId> = self.waiting_jobs(youngest).collect();
            for job in jobs {
                self.cancel_job(turn, job, &why);
            }
            if youngest == run {
                return false;
            }
        }
        true
    }

    /// The runs in the cycle that would form if `job` waited for `holder`.
    fn cycle(&self, job: JobId, holder: Member) -> Option<BTreeSet<RunId>> {
        let is_within = |job: JobId, (run, keys): (RunId, &str)| {
            self.job(job).is_some_and(|it| it.run == run && it.definition.key.starts_with(keys))
        };
        // Maps each visited holder to the holder that waits for it.
        let mut reached: BTreeMap<Member, Option<Member>> = [(holder, None)].into();
        let mut open = vec![holder];
        while let Some(at) = open.pop() {
            let Some(reach) = self.reach_of(at) else { continue };
            if is_within(job, reach) {
                let way = std::iter::successors(Some(at), |it| reached.get(it).copied().flatten());
                return Some(way.filter_map(|it| Some(self.reach_of(it)?.0)).collect());
            }
            let asks = |job: JobId| self.stage_of(job) == Some(RequestStage::Asks);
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

    pub(crate) fn touch_run_of(&mut self, turn: &Turn, job: JobId) {
        if let Some(run) = self.job(job).map(|job| job.run) {
            self.edit_run(turn, run, |_| ());
        }
    }
}
