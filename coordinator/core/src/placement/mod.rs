//! Chooses agents for queued jobs, based on a snapshot of the state.
//!
//! This policy runs outside `apply`, which checks each decision again. It can therefore change
//! without a new feature level.
//!
//! A *pass* is one call of [`place`]. A *lane* is a group of queued jobs with identical placement
//! requirements. An *agent class* is a group of agents with the same labels, machine type and pool.
//!
//! # Order of jobs
//!
//! Projects take turns, so that no project waits behind another project's backlog. The next job
//! comes from the project that runs the fewest jobs on the matching agents. Ties go to the project
//! that was served least recently on those agents.
//!
//! Within a project, older jobs go first. Each priority step adds one minute to a job's age, so
//! low-priority jobs do not starve. Each job that is ahead in the same run subtracts one minute, so
//! runs take turns too.
//!
//! # Choice of agent
//!
//! An agent is eligible if it has the job's labels, has free capacity, and matches the job's spot
//! policy. Agents without bash or node are avoided (`missing_tools`). The remaining preferences, in
//! order:
//!
//! 1. An agent that has lost no attempt of the job (`lost_attempts`).
//! 2. An on-demand agent, if the job's deadline is near or the job was preempted.
//! 3. An agent outside the pool in which the job was preempted.
//! 4. An agent that has not recently lost other jobs.
//! 5. An agent of the job's preferred machine type.
//! 6. An agent that did not run the job's last attempt.
//! 7. The agent with the most free slots, then CPU, then memory.
//!
//! A job that fits on no agent is skipped. Once it has waited [`RESERVE_AFTER_MS`] and its turn
//! comes, capacity is reserved for it on one agent (`reservations`).

mod agent_selection;
mod lost_attempts;
pub(crate) mod missing_tools;
pub(crate) mod on_demand;
mod pass_history;
mod reservations;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::ops::Bound;
use std::rc::Rc;

use steading_model::{
    AgentId, Incarnation, JobId, ProjectName, Provisioning, Resources, RunId, Spot, Timestamp,
};

use agent_selection::{AgentClass, FreeAgent};
pub(crate) use lost_attempts::LostAttempts;
pub use pass_history::Memory;
use reservations::Reservations;

use crate::machine::index::{Lane, QueuePosition};
use crate::machine::proposal::{Assignment, NewAgent};
use crate::machine::rows::{Agent, Job};
use crate::machine::state::State;

/// How long smaller jobs may overtake a job that fits on no agent, in milliseconds.
pub(crate) const RESERVE_AFTER_MS: u64 = 120_000;

/// Maximum number of lanes (groups of jobs with identical requirements) per project queue that are
/// searched for a more urgent job.
const LANES_MAX: usize = 16;

/// Limits the search among jobs that refuse the free agents, for example because they lost attempts
/// there. Once this many jobs of a run have been skipped, its remaining jobs are skipped too,
/// because they would probably fail on the same agents. The run itself may be the cause, so other
/// runs are still tried, up to this many runs.
const SKIPPED_PER_RUN_MAX: usize = 16;

/// Maximum number of jobs per project queue that one placement pass skips because they refuse the
/// free agents.
const SKIPPED_PER_QUEUE_MAX: usize = 1_024;

/// Assigns up to `max` queued jobs to `connected` agents.
///
/// The cost grows with the number of distinct job requirements, connected agents and assignments,
/// but hardly with the length of the queue. `now` must come from the leader's clock, because the
/// state's time advances only when a proposal is applied.
pub fn place(
    state: &State,
    now: Timestamp,
    connected: &BTreeSet<(AgentId, Incarnation)>,
    max: usize,
    memory: &mut Memory,
) -> Vec<Assignment> {
    if state.is_paused() {
        return Vec::new();
    }
    let mut pass = Pass::new((state, now), connected, max, memory);
    pass.apply_reservations(&mut memory.reservations, connected);
    pass.take_turns(&mut memory.reservations);
    for Assignment { job, agent, .. } in &pass.assignments {
        let project = state.job(*job).and_then(|job| project_of(state, job));
        if let (Some(project), Some(agent)) = (project, state.agent(*agent)) {
            memory.record_turn(project, agent);
        }
    }
    pass.assignments
}

/// The machine type (spot or on-demand) that the job prefers, if any.
pub(crate) fn preferred_provisioning(
    state: &State,
    job: &Job,
    now: Timestamp,
) -> Option<Provisioning> {
    let definition = &job.definition;
    if is_urgent(job, now) || job.preemptions > 0 || on_demand::is_preferred(state, job) {
        return Some(Provisioning::OnDemand);
    }
    (definition.spot == Some(Spot::Prefer)).then_some(Provisioning::Spot)
}

/// Whether half of the time until the job's deadline has passed. If such a job lost another
/// attempt, it might not restart before its deadline.
pub(crate) fn is_urgent(job: &Job, now: Timestamp) -> bool {
    let deadline_ms = job.definition.deadline_ms;
    deadline_ms > 0 && now.since_ms(job.queued) >= deadline_ms / 2
}

fn project_of<'a>(state: &'a State, job: &Job) -> Option<&'a ProjectName> {
    state.run(job.run).map(|run| &run.definition.request.project)
}

/// The labels and machine type that determine which agents match a job.
type Kind<'a> = (&'a [String], Option<Provisioning>);

fn kind(lane: &Lane) -> Kind<'_> {
    (&lane.labels, lane.provisioning)
}

/// Whether the agent, if idle, would meet the lane's requirements for labels, machine type and
/// resources.
pub(crate) fn could_run(agent: &Agent, lane: &Lane) -> bool {
    let NewAgent { labels, provisioning, resources, .. } = &*agent.definition;
    admits(lane, labels, *provisioning) && lane.resources.fits(*resources)
}

pub(crate) fn admits(lane: &Lane, labels: &[String], provisioning: Provisioning) -> bool {
    lane.provisioning.is_none_or(|wanted| wanted == provisioning)
        && lane.labels.iter().all(|label| labels.contains(label))
}

/// A lane (a group of jobs with identical requirements) and the queue position of its next job.
type Next<'a> = (QueuePosition, &'a Lane);

/// The sort key that determines which project queue is served next. The lowest key goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TurnOrder {
    served: (u32, u64),
    place: QueuePosition,
    /// Whether the job fits on no agent and needs a reservation.
    needs_reservation: bool,
}

/// One project's queued jobs that match the same agents.
struct ProjectQueue<'a> {
    project: &'a ProjectName,
    /// The sorted indexes of the agent classes that match these jobs.
    admitted: Rc<[usize]>,
    /// The number of jobs that the project runs on the matching agents, and the sequence number of
    /// its last turn to get one of those agents.
    served: (u32, u64),
    /// The number of the project's jobs that have a reservation on the matching agents.
    reserved: u32,
    /// The number of skipped jobs per run and job size. See [`SKIPPED_PER_RUN_MAX`].
    skipped: BTreeMap<(RunId, Resources), usize>,
    /// The next job of each lane.
    next: BTreeSet<Next<'a>>,
    /// Jobs that fit on no agent and need a reservation. Later jobs with the same requirements
    /// would not fit either, but the project's other jobs can still be placed.
    needing_reservation: BTreeSet<Next<'a>>,
}

impl ProjectQueue<'_> {
    fn admits(&self, class: usize) -> bool {
        self.admitted.binary_search(&class).is_ok()
    }
}

struct Pass<'a> {
    state: &'a State,
    now: Timestamp,
    connected: &'a BTreeSet<(AgentId, Incarnation)>,
    avoided: BTreeSet<AgentId>,
    classes: Vec<AgentClass<'a>>,
    /// The number of agents with a free slot.
    free: usize,
    queues: Vec<ProjectQueue<'a>>,
    /// Maps each project to its indexes in `queues`.
    queues_of: BTreeMap<&'a ProjectName, Vec<usize>>,
    /// The number of turns that projects took in earlier placement passes.
    turns: u64,
    /// Caches the sorted indexes of the agent classes that match each kind of job.
    admitted: BTreeMap<Kind<'a>, Rc<[usize]>>,
    /// Caches [`missing_tools::fewest_missing`]. Empty if no agent is missing a tool.
    fewest_missing: BTreeMap<(&'a Lane, &'a ProjectName), u8>,
    /// The connected agents that can serve only one project. Each maps to the project of its first
    /// job, or `None` before that job. Includes the assignments of this pass.
    restricted: BTreeMap<AgentId, Option<ProjectName>>,
    /// The kinds and sizes of jobs that fit on no agent.
    full: BTreeSet<(Kind<'a>, Resources)>,
    /// The job requirements for which no agent can be reserved. Such a job may still wait to take
    /// the place of a running job of at least its size.
    follow: BTreeSet<(Kind<'a>, Resources)>,
    /// The job requirements for which no agent can be reserved and no running job will free enough
    /// capacity.
    unreservable: BTreeSet<(Kind<'a>, Resources)>,
    /// The number of jobs that wait to take the place of a running job.
    followers: usize,
    /// Jobs that already had a reservation when the pass began.
    reserved_jobs: BTreeSet<JobId>,
    /// Agents that are reserved, or on which a queued job waits to take the place of a running job.
    claimed: BTreeSet<AgentId>,
    /// The number of leading entries in `assignments` that are for jobs with a reservation.
    reserved_assignments: usize,
    /// The number of jobs that this pass starts in each matrix with `max-parallel`.
    started: BTreeMap<&'a (RunId, String), u32>,
    /// The remaining slots of each project that has a slot limit.
    slots_left: BTreeMap<&'a ProjectName, [u32; 2]>,
    assignments: Vec<Assignment>,
    max: usize,
}

impl<'a> Pass<'a> {
    fn new(
        (state, now): (&'a State, Timestamp),
        connected: &'a BTreeSet<(AgentId, Incarnation)>,
        max: usize,
        memory: &Memory,
    ) -> Self {
        let mut pass = Self {
            state,
            now: now.max(state.now()),
            connected,
            avoided: memory.avoided.clone(),
            classes: Vec::new(),
            free: 0,
            queues: Vec::new(),
            queues_of: BTreeMap::new(),
            turns: memory.turns,
            admitted: BTreeMap::new(),
            fewest_missing: BTreeMap::new(),
            restricted: BTreeMap::new(),
            full: BTreeSet::new(),
            follow: BTreeSet::new(),
            unreservable: BTreeSet::new(),
            followers: 0,
            reserved_jobs: BTreeSet::new(),
            claimed: BTreeSet::new(),
            reserved_assignments: 0,
            started: BTreeMap::new(),
            slots_left: state.limited_slots().collect(),
            assignments: Vec::new(),
            max,
        };
        let mut places: BTreeMap<(&[String], Provisioning, &str), usize> = BTreeMap::new();
        for &(id, incarnation) in connected {
            let Some(agent) = state.agent(id) else { continue };
            if agent.incarnation != incarnation || !agent.takes_work() {
                continue;
            }
            if agent.definition.is_restricted() {
                pass.restricted.insert(id, agent.project.clone());
            }
            let NewAgent { labels, provisioning, pool, .. } = &*agent.definition;
            let (labels, provisioning) = (&labels[..], *provisioning);
            let at = *places.entry((labels, provisioning, &pool[..])).or_insert_with(|| {
                pass.classes.push(AgentClass {
                    labels,
                    provisioning,
                    pool,
                    free: BTreeSet::new(),
                    sizes: BTreeMap::new(),
                    max_free: Resources::default(),
                });
                pass.classes.len() - 1
            });
            let (free, class) = (FreeAgent::of(state, agent), &mut pass.classes[at]);
            *class.sizes.entry(agent.definition.resources).or_default() += 1;
            if free.slots > 0 {
                class.max_free = class.max_free.max_each(free.resources);
                class.free.insert(free);
                pass.free += 1;
            }
        }
        if pass.classes.iter().any(|class| missing_tools::is_missing_any(class.labels)) {
            for (lane, projects) in &state.index.queue {
                let least = |project| {
                    ((lane, project), missing_tools::fewest_missing(state, lane, project))
                };
                pass.fewest_missing.extend(projects.keys().map(least));
            }
        }
        if pass.free == 0 {
            return pass;
        }
        // Collect each project's running jobs and last turn per agent class. Jobs on disconnected
        // agents count too.
        let mut served: BTreeMap<&ProjectName, BTreeMap<usize, (u32, u64)>> = BTreeMap::new();
        for (id, projects) in &state.index.leases_by_project {
            let Some(agent) = state.agent(*id).filter(|agent| agent.takes_work()) else { continue };
            let NewAgent { labels, provisioning, pool, .. } = &*agent.definition;
            let Some(&at) = places.get(&(&labels[..], *provisioning, &pool[..])) else { continue };
            for (project, jobs) in projects {
                served.entry(project).or_default().entry(at).or_default().0 += jobs;
            }
        }
        let mut known: BTreeMap<(&ProjectName, Kind<'_>), usize> = BTreeMap::new();
        for (lane, projects) in &state.index.queue {
            for (project, jobs) in projects {
                let at = *known.entry((project, kind(lane))).or_insert_with(|| {
                    let own = pass.queues_of.entry(project).or_insert_with(|| {
                        let served = served.entry(project).or_default();
                        for ((labels, provisioning, pool), turn) in
                            memory.last.get(project).into_iter().flatten()
                        {
                            if let Some(at) = places.get(&(&labels[..], *provisioning, &pool[..])) {
                                served.entry(*at).or_default().1 = *turn;
                            }
                        }
                        Vec::new()
                    });
                    own.push(pass.queues.len());
                    let admitted = pass.admitted(lane);
                    let mut line = ProjectQueue {
                        project,
                        admitted,
                        served: (0, 0),
                        reserved: 0,
                        skipped: BTreeMap::new(),
                        next: BTreeSet::new(),
                        needing_reservation: BTreeSet::new(),
                    };
                    for (class, (running, last)) in &served[project] {
                        if line.admits(*class) {
                            line.served = (line.served.0 + running, line.served.1.max(*last));
                        }
                    }
                    pass.queues.push(line);
                    pass.queues.len() - 1
                });
                pass.queues[at].next.extend(jobs.get_min().map(|place| (*place, lane)));
            }
        }
        pass
    }

    /// The sort key for a queue's next turn. For a job that needs a reservation, the project's
    /// existing reservations count as running jobs.
    fn turn(&self, at: usize) -> Option<TurnOrder> {
        let ProjectQueue {
            served: (running, last),
            reserved: kept,
            next,
            needing_reservation: wanting,
            ..
        } = &self.queues[at];
        let turn = |(place, _): &Next<'_>, running, wants_room| TurnOrder {
            served: (running, *last),
            place: *place,
            needs_reservation: wants_room,
        };
        let next = next.first().map(|next| turn(next, *running, false));
        let wanting = wanting.first().map(|next| turn(next, running + kept, true));
        next.into_iter().chain(wanting).min()
    }

    /// Serves the project queues in turn until no more jobs fit.
    fn take_turns(&mut self, reservations: &mut Reservations) {
        let when = |pass: &Self, at: usize| pass.turn(at).map(|turn| Reverse((turn, at)));
        let mut turns: BinaryHeap<_> =
            (0..self.queues.len()).filter_map(|at| when(self, at)).collect();
        while self.assignments.len() < self.max && self.free > 0 {
            let Some(Reverse((turn, at))) = turns.pop() else { break };
            // The sort key is stale if the project has since had a job placed from another of its
            // queues.
            if self.turn(at) == Some(turn) {
                self.take_turn(at, turn, reservations);
            }
            turns.extend(when(self, at));
        }
    }

    fn take_turn(&mut self, at: usize, turn: TurnOrder, reservations: &mut Reservations) {
        let line = &mut self.queues[at];
        let next =
            if turn.needs_reservation { &mut line.needing_reservation } else { &mut line.next };
        let (Some((place, lane)), project) = (next.pop_first(), line.project) else { return };
        let Some(job) = self.state.job(place.job).filter(|job| self.may_start(job, lane)) else {
            // Later jobs with the same requirements are blocked too, so skip the whole lane.
            return;
        };
        let alike = (job.run, lane.resources);
        let is_passed = self.queues[at].skipped.get(&alike) >= Some(&SKIPPED_PER_RUN_MAX);
        if self.has_started(job.id) {
            // The job was already assigned through its reservation.
        } else if turn.needs_reservation {
            if !self.try_reserve(job, lane, reservations) {
                // Later jobs with the same requirements do not fit either, so skip the whole lane.
                return;
            }
        } else if !is_passed && let Some(best) = self.best_agent(job, lane) {
            if let Some((other, (earlier, of), best)) = self.more_urgent(at, place, best)
                && let Some(job) = self.state.job(earlier.job)
            {
                self.assign(job, best, of, project);
                self.queues[other].next.remove(&(earlier, of));
                self.advance_lane(other, earlier, of);
                self.queues[at].next.insert((place, lane));
                return;
            }
            self.assign(job, best, lane, project);
        } else if is_passed || self.lost(job).waits || self.waits_for_on_demand(job, lane) {
            let all = &mut self.queues[at].skipped;
            *all.entry(alike).or_default() += 1;
            if all.len() >= SKIPPED_PER_RUN_MAX
                || all.values().sum::<usize>() >= SKIPPED_PER_QUEUE_MAX
            {
                return;
            }
        } else if !self.reserved_jobs.contains(&job.id) {
            self.queues[at].needing_reservation.insert((place, lane));
            return;
        }
        self.advance_lane(at, place, lane);
    }

    /// Adds the lane's next job after `behind` to the project queue.
    fn advance_lane(&mut self, at: usize, behind: QueuePosition, lane: &'a Lane) {
        let line = &mut self.queues[at];
        let places =
            self.state.index.queue.get(lane).and_then(|projects| projects.get(line.project));
        let mut behind = places
            .into_iter()
            .flat_map(|places| places.range((Bound::Excluded(behind), Bound::Unbounded)));
        line.next.extend(behind.next().map(|place| (*place, lane)));
    }

    /// Finds a job of the same project that is more urgent than the job at `place` and that also
    /// fits the chosen agent. A turn determines which project gets an agent, not which of its jobs.
    ///
    /// Returns the job's queue, the job, and the best agent for the job.
    fn more_urgent(
        &mut self,
        at: usize,
        place: QueuePosition,
        (class, free): (usize, FreeAgent),
    ) -> Option<(usize, Next<'a>, (usize, FreeAgent))> {
        let own = self.queues_of.get(self.queues[at].project)?;
        let others = own.iter().filter(|other| **other != at && self.queues[**other].admits(class));
        let fits = |(place, lane): &&Next<'a>| {
            lane.resources.fits(free.resources)
                && !self.has_started(place.job)
                && self.state.job(place.job).is_some_and(|job| self.may_start(job, lane))
        };
        let found = others.filter_map(|&other| {
            let earlier =
                self.queues[other].next.iter().take_while(|(earlier, _)| *earlier < place);
            earlier.take(LANES_MAX).find(fits).map(|next| (*next, other))
        });
        let ((place, lane), other) = found.min()?;
        let job = self.state.job(place.job)?;
        let best = self.best_agent(job, lane)?;
        // The more urgent job must use one of this queue's agents. Otherwise this queue's count of
        // running jobs would not rise, and it would get the next turn too.
        self.queues[at].admits(best.0).then_some((other, (place, lane), best))
    }

    /// Whether this pass has already assigned the job through its reservation.
    fn has_started(&self, job: JobId) -> bool {
        self.assignments.iter().take(self.reserved_assignments).any(|it| it.job == job)
    }

    /// The indexes of the agent classes that match the lane.
    fn admitted(&mut self, lane: &'a Lane) -> Rc<[usize]> {
        let classes = &self.classes;
        let admits = |at: &usize| admits(lane, classes[*at].labels, classes[*at].provisioning);
        let all = || (0..classes.len()).filter(admits).collect();
        Rc::clone(self.admitted.entry(kind(lane)).or_insert_with(all))
    }

    /// Whether the project's slot limit and the matrix's `max-parallel` limit allow the job to
    /// start.
    fn may_start(&self, job: &Job, lane: &Lane) -> bool {
        let left = || {
            Some(self.slots_left.get(project_of(self.state, job)?)?[self.state.trust_index_of(job)])
        };
        if !self.slots_left.is_empty() && left() == Some(0) {
            return false;
        }
        let Some(bounded) = &lane.bounded else { return true };
        let leased = self.state.matrices.get(bounded).map_or(0, |matrix| matrix.leased);
        let started = self.started.get(bounded).copied().unwrap_or(0);
        leased + started < job.definition.max_parallel
    }

    fn assign(
        &mut self,
        job: &Job,
        (at, free): (usize, FreeAgent),
        lane: &'a Lane,
        project: &ProjectName,
    ) {
        let FreeAgent { agent: Reverse(agent), incarnation, .. } = free;
        self.assignments.push(Assignment { job: job.id, agent, incarnation });
        if let Some(only) = self.restricted.get_mut(&agent) {
            *only = Some(project.clone());
        }
        if let Some(bounded) = &lane.bounded {
            *self.started.entry(bounded).or_default() += 1;
        }
        if let Some(left) = self.slots_left.get_mut(project) {
            let left = &mut left[self.state.trust_index_of(job)];
            *left = left.saturating_sub(1);
        }
        let turn = self.turns + self.assignments.len() as u64;
        for line in self.queues_of.get(project).into_iter().flatten() {
            let line = &mut self.queues[*line];
            if line.admits(at) {
                line.served = (line.served.0 + 1, line.served.1.max(turn));
            }
        }
        self.set_free_capacity(at, free, free.after_adding(lane.resources));
    }

    /// Replaces an agent's free capacity `free` with `left`.
    fn set_free_capacity(&mut self, at: usize, free: FreeAgent, left: FreeAgent) {
        let class = &mut self.classes[at];
        class.free.remove(&free);
        if left.slots > 0 {
            class.free.insert(left);
        } else {
            self.free -= 1;
        }
    }
}
