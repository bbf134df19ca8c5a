//! Reserves capacity on an agent for a large job that smaller jobs keep overtaking.
//!
//! # Design
//!
//! - Job durations are unknown. A reservation therefore waits only for running jobs that are too
//!   large to share the agent with the large job. It assumes that all other jobs may run for days.
//!   A new job may start on the agent only if it fits beside both the large job and those other
//!   jobs, so it never delays the large job.
//! - A reservation may never succeed. It therefore lasts half as long as the job has been waiting,
//!   and the agent is then open to all jobs for the same length of time.
//! - An agent that runs a job at least as large needs no reservation, because the end of that job
//!   frees enough capacity. Another agent is reserved instead if possible. The normal turn order
//!   decides which queued job *follows* the running job, that is, takes its place.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use steading_model::{AgentId, Incarnation, JobId, ProjectName, Resources, Timestamp};

use super::{FreeAgent, Pass, RESERVE_AFTER_MS, could_run, kind, project_of};
use crate::machine::index::Lane;
use crate::machine::proposal::{NewAgent, NewJob};
use crate::machine::rows::{Agent, Job, JobStatus};

/// Bounds on the number of agents that are reserved at once. Within these bounds, half of the
/// matching agents may be reserved.
const RESERVED_AGENTS_MIN: usize = 2;
const RESERVED_AGENTS_MAX: usize = 16;

/// Per placement pass, the maximum number of jobs that wait to take the place of a running job, and
/// the maximum number of agents examined for each of them.
const FOLLOWERS_MAX: usize = 16;
const FOLLOWED_MAX: usize = 64;

/// The minimum and maximum duration of a reservation, in milliseconds. The maximum equals the
/// default job timeout.
const RESERVATION_MS_MIN: u64 = 300_000;
const RESERVATION_MS_MAX: u64 = 21_600_000;

/// How long a reserved agent may be disconnected before its reservation ends, in milliseconds.
const DISCONNECT_GRACE_MS: u64 = 120_000;

/// How long a reservation lasts after its job was offered to any agent, in milliseconds. The agent
/// may still decline the offer.
const OFFERED_MS: u64 = 60_000;

/// The reservation state that the leader keeps between passes.
#[derive(Clone, Debug, Default)]
pub(super) struct Reservations {
    reserved: BTreeMap<AgentId, Reservation>,
    /// When smaller jobs first overtook each job.
    skipped_since: BTreeMap<JobId, Timestamp>,
}

/// A current or expired reservation of an agent.
#[derive(Clone, Debug)]
pub(super) struct Reservation {
    job: JobId,
    /// The job's number of failed attempts when the reservation was made. After another failure the
    /// reservation no longer applies, so that the job tries another agent.
    failures: u32,
    since: Timestamp,
    for_ms: u64,
    /// When the agent was last seen connected.
    seen: Timestamp,
}

impl Reservation {
    /// The number of whole reservation periods that have elapsed since the reservation began.
    fn periods_elapsed(&self, now: Timestamp) -> u64 {
        now.since_ms(self.since) / self.for_ms
    }

    fn is_in_force(&self, now: Timestamp) -> bool {
        self.periods_elapsed(now) == 0
    }
}

/// The number of the job's attempts that failed. A declined offer does not count.
const fn failures(job: &Job) -> u32 {
    job.infrastructure_retries + job.user_retries + job.preemptions
}

impl FreeAgent {
    /// The agent's capacity when it runs no jobs.
    fn all_of(agent: &Agent) -> Self {
        let NewAgent { slots, resources: room, .. } = *agent.definition;
        Self { slots, resources: room, agent: Reverse(agent.id), incarnation: agent.incarnation }
    }

    fn has_room_for(&self, needs: Resources) -> bool {
        self.slots > 0 && needs.fits(self.resources)
    }
}

impl<'a> Pass<'a> {
    /// Assigns each job with a reservation if its agent now has enough free capacity, and otherwise
    /// keeps that capacity reserved.
    pub(super) fn apply_reservations(
        &mut self,
        Reservations { reserved, skipped_since }: &mut Reservations,
        connected: &BTreeSet<(AgentId, Incarnation)>,
    ) {
        let now = self.now;
        skipped_since.retain(|job, _| {
            self.state.job(*job).is_some_and(|job| job.is_queued() || self.is_offered(job))
        });
        reserved.retain(|agent, _| self.state.agent(*agent).is_some());
        for (id, reserved) in reserved.iter_mut().filter(|(_, reserved)| !reserved.is_in_force(now))
        {
            if self.leased_since(reserved, *id).is_some() {
                // The reservation's job is running. Keep the reservation marked as just expired, so
                // that the agent accepts all jobs for a full reservation period after this job
                // ends.
                reserved.since = Timestamp::from_ms(now.as_ms().saturating_sub(reserved.for_ms));
            }
        }
        for (id, reserved) in reserved.iter_mut().filter(|(_, reserved)| reserved.is_in_force(now))
        {
            let agent = self.state.agent(*id);
            if agent.is_some_and(|agent| connected.contains(&(*id, agent.incarnation))) {
                reserved.seen = now;
            }
            let waits = self
                .waiting(reserved)
                .is_some_and(|(_, lane, project)| self.is_suitable(*id, lane, project));
            if now.since_ms(reserved.seen) >= DISCONNECT_GRACE_MS
                || !(waits || self.state.job(reserved.job).is_some_and(|job| self.is_offered(job)))
            {
                // End the reservation now. The agent then accepts all jobs for as long as it was
                // reserved.
                reserved.for_ms = now.since_ms(reserved.since).max(1);
            }
        }
        for (agent, reserved) in reserved.iter().filter(|(_, reserved)| reserved.is_in_force(now)) {
            let Some((job, lane, project)) = self.waiting(reserved) else {
                let elsewhere = self
                    .state
                    .job(reserved.job)
                    .filter(|job| job.agent != Some(*agent) && self.is_offered(job));
                if let (Some(job), Some(there)) = (elsewhere, self.free_on(*agent)) {
                    self.reserve_capacity(job, there);
                }
                continue;
            };
            self.reserved_jobs.insert(job.id);
            match self.free_on(*agent) {
                Some((at, free))
                    if lane.resources.fits(free.resources) && self.assignments.len() < self.max =>
                {
                    self.assign(job, (at, free), lane, project);
                }
                Some(there) => self.reserve_capacity(job, there),
                // The agent is full or disconnected.
                None => self.claim(job, *agent),
            }
        }
        self.reserved_assignments = self.assignments.len();
    }

    /// Reserves an agent for a job that has been overtaken for long enough, or lets the job wait to
    /// take the place of a running job. Returns false if neither is possible.
    pub(super) fn try_reserve(
        &mut self,
        job: &Job,
        lane: &'a Lane,
        Reservations { reserved, skipped_since }: &mut Reservations,
    ) -> bool {
        let (now, alike) = (self.now, (kind(lane), lane.resources));
        let NewJob { concurrency, max_parallel, .. } = &*job.definition;
        // Measure the wait from the queue time if the job waited only for an agent. If it may have
        // waited for something else, such as a concurrency group, measure from when the leader
        // first skipped it.
        let in_group = self.state.run(job.run).is_none_or(|it| it.definition.concurrency.is_some());
        let is_alone = concurrency.is_none() && !in_group && *max_parallel == 0;
        let is_known = is_alone && job.attempts == 0;
        let since = skipped_since.entry(job.id).or_insert(if is_known { job.queued } else { now });
        let waited_ms = now.since_ms(*since);
        if waited_ms < RESERVE_AFTER_MS || self.unreservable.contains(&alike) {
            return false;
        }
        let Some(project) = project_of(self.state, job) else { return false };
        let may_keep =
            !self.follow.contains(&alike) && !self.is_at_reservation_limit(lane, project, reserved);
        let nearest = |may: bool, follows| {
            may.then(|| self.reservation_candidate(lane, project, reserved, follows)).flatten()
        };
        if let Some((at, free)) = nearest(may_keep, false) {
            let for_ms = (waited_ms / 2).clamp(RESERVATION_MS_MIN, RESERVATION_MS_MAX);
            let (id, failures) = (job.id, failures(job));
            reserved.insert(
                free.agent.0,
                Reservation { job: id, failures, since: now, for_ms, seen: now },
            );
            self.reserve_capacity(job, (at, free));
            return true;
        }
        let other = nearest(self.followers < FOLLOWERS_MAX, true);
        // Cache the result only if no agent is restricted to one project. Such an agent may be
        // available to an identical job from another project.
        let alike = self.restricted.is_empty().then_some(alike);
        self.follow.extend(alike);
        let Some((_, free)) = other else {
            self.unreservable.extend(alike);
            return false;
        };
        // Mark the agent as taken, so that no other job in this pass waits for the same running job
        // to end.
        self.followers += 1;
        self.claim(job, free.agent.0);
        true
    }

    /// Whether the limit on reservations is reached among the agents that match the lane.
    fn is_at_reservation_limit(
        &mut self,
        lane: &'a Lane,
        project: &ProjectName,
        reserved: &BTreeMap<AgentId, Reservation>,
    ) -> bool {
        let admitted = self.admitted(lane);
        let sizes = admitted.iter().flat_map(|at| &self.classes[*at].sizes);
        let all = sizes.filter(|(size, _)| lane.resources.fits(**size)).map(|(_, count)| count);
        let most = (all.sum::<usize>() / 2).clamp(RESERVED_AGENTS_MIN, RESERVED_AGENTS_MAX);
        let in_force = reserved.iter().filter(|(_, reserved)| reserved.is_in_force(self.now));
        in_force.filter(|(agent, _)| self.is_suitable(**agent, lane, project)).take(most).count()
            == most
    }

    /// The reservation's job with its lane and project, if the job is still queued and may start.
    fn waiting(&self, reserved: &Reservation) -> Option<(&'a Job, &'a Lane, &'a ProjectName)> {
        let job = self.state.job(reserved.job).filter(|job| job.is_queued() && !job.waits)?;
        self.state.run(job.run).filter(|run| run.is_started())?;
        let (lane, _) = self.state.index.queue.get_key_value(&Lane::of(job))?;
        let may_start = failures(job) == reserved.failures && self.may_start(job, lane);
        may_start.then_some((job, lane, project_of(self.state, job)?))
    }

    /// When the reservation's job was leased to this agent, or `None` if the agent does not run the
    /// job.
    fn leased_since(&self, reserved: &Reservation, there: AgentId) -> Option<Timestamp> {
        let job = self.state.job(reserved.job)?;
        let is_there = matches!(job.status, JobStatus::Leased { agent, .. } if agent == there);
        is_there.then_some(job.started)
    }

    /// Whether the job was leased so recently that its agent may still decline it.
    fn is_offered(&self, job: &Job) -> bool {
        matches!(job.status, JobStatus::Leased { .. })
            && self.now.since_ms(job.started) < OFFERED_MS
    }

    /// Whether the agent could run the project's jobs of this lane if it were idle.
    fn is_suitable(&self, agent: AgentId, lane: &Lane, project: &ProjectName) -> bool {
        self.state.agent(agent).is_some_and(|agent| {
            agent.takes_work()
                && could_run(agent, lane)
                && self.serves(agent.id, project)
                && self.is_equipped(lane, project, &agent.definition.labels)
        })
    }

    /// Reduces the agent's free capacity to the amount that other jobs can use without ever
    /// delaying `job`.
    fn reserve_capacity(&mut self, job: &Job, (at, free): (usize, FreeAgent)) {
        let agent = free.agent.0;
        let Some(row) = self.state.agent(agent) else { return };
        let beside = FreeAgent::all_of(row).after_adding(job.resources());
        let may_stay = self.running(agent).filter(|it| beside.has_room_for(*it));
        let left = may_stay.fold(beside, FreeAgent::after_adding);
        let room = Resources {
            cpu_milli: left.resources.cpu_milli.min(free.resources.cpu_milli),
            memory_mib: left.resources.memory_mib.min(free.resources.memory_mib),
        };
        self.set_free_capacity(
            at,
            free,
            FreeAgent { slots: left.slots.min(free.slots), resources: room, ..free },
        );
        self.claim(job, agent);
    }

    /// Marks the agent as taken by the queued job for this pass. The job counts as running when the
    /// next project to be served is chosen.
    fn claim(&mut self, job: &Job, agent: AgentId) {
        self.claimed.insert(agent);
        let at = self.state.agent(agent).and_then(|agent| self.class_of(agent));
        let project = project_of(self.state, job);
        for line in project.and_then(|project| self.queues_of.get(project)).into_iter().flatten() {
            let line = &mut self.queues[*line];
            line.reserved += u32::from(at.is_some_and(|at| line.admits(at)));
        }
    }

    /// The agent with the most free capacity that could be reserved, and the index of its class. If
    /// `follows` is true, looks instead for an agent where the job could take the place of a
    /// running job of at least its size.
    fn reservation_candidate(
        &self,
        lane: &'a Lane,
        project: &ProjectName,
        reserved: &BTreeMap<AgentId, Reservation>,
        follows: bool,
    ) -> Option<(usize, FreeAgent)> {
        let now = self.now;
        let may_keep = |free: &&FreeAgent| {
            let agent = free.agent.0;
            !self.claimed.contains(&agent)
                && reserved.get(&agent).is_none_or(|reserved| {
                    // After a reservation, the agent must accept all jobs for a full reservation
                    // period before it is reserved again. Time spent running the reservation's job
                    // counts toward that period.
                    let runs = self.leased_since(reserved, agent);
                    reserved.periods_elapsed(now) > 1
                        || runs.is_some_and(|since| now.since_ms(since) > reserved.for_ms)
                })
                && self.is_suitable(agent, lane, project)
                && self.follows_equal(agent, lane.resources) == follows
        };
        let found = self.admitted.get(&kind(lane))?.iter().filter_map(|&at| {
            let looked_at = if follows { FOLLOWED_MAX } else { usize::MAX };
            let most = self.classes[at].free.iter().rev().take(looked_at).find(may_keep)?;
            Some((*most, at))
        });
        found.max().map(|(free, at)| (at, free))
    }

    /// Whether a job that requires `needs` would have to wait for the end of an equal or larger job
    /// on this agent. Includes the jobs that are about to start there.
    fn follows_equal(&self, agent: AgentId, needs: Resources) -> bool {
        let Some(row) = self.state.agent(agent) else { return false };
        let beside = FreeAgent::all_of(row).after_adding(needs);
        self.running(agent).any(|it| needs.fits(it) && !beside.has_room_for(it))
    }

    /// The resources of each job that the agent runs or is about to run.
    fn running(&self, agent: AgentId) -> impl Iterator<Item = Resources> {
        let new = self.assignments.iter().filter(move |it| it.agent == agent);
        let new = new.filter_map(|it| self.state.job(it.job));
        self.state.leases_of(agent).chain(new).map(Job::resources)
    }

    /// The agent's free capacity and class index, if it has a free slot and this pass has not used
    /// any of its capacity.
    fn free_on(&self, agent: AgentId) -> Option<(usize, FreeAgent)> {
        let agent = self.state.agent(agent)?;
        let (at, free) = (self.class_of(agent)?, FreeAgent::of(self.state, agent));
        self.classes[at].free.contains(&free).then_some((at, free))
    }

    fn class_of(&self, agent: &Agent) -> Option<usize> {
        let definition = &agent.definition;
        self.classes.iter().position(|class| {
            class.labels == definition.labels
                && class.provisioning == definition.provisioning
                && class.pool == definition.pool
        })
    }
}
