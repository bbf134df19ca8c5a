//! Chooses agents for queued jobs, based on a snapshot of the state.
//!
//! This policy runs outside `apply`, which checks each decision again. It can therefore change
//! without a new feature level.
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

mod agents;
pub(crate) mod lacks;
mod lost;
mod memory;
pub(crate) mod on_demand;
mod room;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::ops::Bound;
use std::rc::Rc;

use steading_model::{
    AgentId, Incarnation, JobId, ProjectName, Provisioning, Resources, RunId, Spot, Timestamp,
};

use agents::{Class, Free};
pub(crate) use lost::Lost;
pub use memory::Memory;
use room::Rooms;

use crate::index::{Lane, Place};
use crate::proposal::{Assignment, NewAgent};
use crate::rows::{Agent, Job};
use crate::state::State;

/// How long smaller jobs may overtake a job that fits on no agent, in milliseconds.
pub(crate) const PASSED_BY_MS: u64 = 120_000;

/// Maximum number of lanes per queue that are searched for a more urgent job.
const LANES_MAX: usize = 16;

/// Once this many jobs of a run are waiting for agents other than the free ones, the run's further
/// jobs are skipped too, because they would probably be lost on the same agents. The run itself may
/// be the cause, so other runs are still tried, up to this many runs.
const SHUNNING_MAX: usize = 16;

/// Maximum number of jobs per queue that one pass skips because they are waiting for other agents.
const PASSED_MAX: usize = 1_024;

/// Assigns up to `max` queued jobs to `connected` agents.
///
/// The cost grows with the number of lanes, connected agents and assignments, but hardly with the
/// length of the queue. `now` must come from the leader's clock, because the state's time advances
/// only when a proposal is applied.
pub fn place(
    state: &State,
    now: Timestamp,
    connected: &BTreeSet<(AgentId, Incarnation)>,
    max: usize,
    memory: &mut Memory,
) -> Vec<Assignment> {
    if state.is_held() {
        return Vec::new();
    }
    let mut pass = Pass::new((state, now), connected, max, memory);
    pass.keep_room(&mut memory.rooms, connected);
    pass.take_turns(&mut memory.rooms);
    for Assignment { job, agent, .. } in &pass.assignments {
        let project = state.job(*job).and_then(|job| project_of(state, job));
        if let (Some(project), Some(agent)) = (project, state.agent(*agent)) {
            memory.had_turn(project, agent);
        }
    }
    pass.assignments
}

/// The machine type (spot or on-demand) that the job prefers, if any.
pub(crate) fn wish(state: &State, job: &Job, now: Timestamp) -> Option<Provisioning> {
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

/// Whether the agent is one for jobs of this lane, when it runs nothing else.
pub(crate) fn could_run(agent: &Agent, lane: &Lane) -> bool {
    let NewAgent { labels, provisioning, resources, .. } = &*agent.definition;
    admits(lane, labels, *provisioning) && lane.resources.fits(*resources)
}

pub(crate) fn admits(lane: &Lane, labels: &[String], provisioning: Provisioning) -> bool {
    lane.provisioning.is_none_or(|wanted| wanted == provisioning)
        && lane.labels.iter().all(|label| labels.contains(label))
}

/// The next job of a lane.
type Next<'a> = (Place, &'a Lane);

/// The sort key that determines which project queue is served next. The lowest key goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    served: (u32, u64),
    place: Place,
    /// Whether the job fits on no agent and needs a reservation.
    wants_room: bool,
}

/// One project's queued jobs that match the same agents.
struct Line<'a> {
    project: &'a ProjectName,
    /// The sorted indexes of the agent classes that match these jobs.
    admitted: Rc<[usize]>,
    /// The number of jobs that the project runs on the matching agents, and the project's last turn
    /// on those agents.
    served: (u32, u64),
    /// The number of the project's jobs that have a reservation on the matching agents.
    kept: u32,
    /// The number of skipped jobs per run and job size. See [`SKIPPED_PER_RUN_MAX`].
    shunning: BTreeMap<(RunId, Resources), usize>,
    /// The next job of each lane.
    next: BTreeSet<Next<'a>>,
    /// Jobs that fit on no agent and need a reservation. Later jobs in their lanes would not fit
    /// either, but they do not block the project's other lanes.
    wanting: BTreeSet<Next<'a>>,
}

impl Line<'_> {
    fn admits(&self, class: usize) -> bool {
        self.admitted.binary_search(&class).is_ok()
    }
}

struct Pass<'a> {
    state: &'a State,
    now: Timestamp,
    connected: &'a BTreeSet<(AgentId, Incarnation)>,
    avoided: BTreeSet<AgentId>,
    classes: Vec<Class<'a>>,
    /// The number of agents with a free slot.
    free: usize,
    lines: Vec<Line<'a>>,
    /// Maps each project to its indexes in `queues`.
    lines_of: BTreeMap<&'a ProjectName, Vec<usize>>,
    /// The number of turns taken before this pass.
    turns: u64,
    /// Caches the sorted indexes of the agent classes that match each kind of job.
    admitted: BTreeMap<Kind<'a>, Rc<[usize]>>,
    /// Caches [`missing_tools::fewest_missing`]. Empty if no agent is missing a tool.
    least_lacked: BTreeMap<(&'a Lane, &'a ProjectName), u8>,
    /// The connected agents that serve only one project, each with that project once it has had a
    /// job. Includes the assignments of this pass.
    restricted: BTreeMap<AgentId, Option<ProjectName>>,
    /// The kinds and sizes of jobs that fit on no agent.
    full: BTreeSet<(Kind<'a>, Resources)>,
    /// The kinds and sizes of jobs for which no agent can be reserved. Such a job may still follow
    /// a running job of at least its size.
    follow: BTreeSet<(Kind<'a>, Resources)>,
    /// The kinds and sizes of jobs that can neither get a reservation nor follow a running job.
    hopeless: BTreeSet<(Kind<'a>, Resources)>,
    /// The number of jobs that will follow a running job.
    followers: usize,
    /// Jobs that already had a reservation when the pass began.
    has_room: BTreeSet<JobId>,
    /// Agents that are reserved, or on which a job will follow a running job.
    claimed: BTreeSet<AgentId>,
    /// The number of leading entries in `assignments` that are for jobs with a reservation.
    began_in_room: usize,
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
            lines: Vec::new(),
            lines_of: BTreeMap::new(),
            turns: memory.turns,
            admitted: BTreeMap::new(),
            least_lacked: BTreeMap::new(),
            restricted: BTreeMap::new(),
            full: BTreeSet::new(),
            follow: BTreeSet::new(),
            hopeless: BTreeSet::new(),
            followers: 0,
            has_room: BTreeSet::new(),
            claimed: BTreeSet::new(),
            began_in_room: 0,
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
                pass.classes.push(Class {
                    labels,
                    provisioning,
                    pool,
                    free: BTreeSet::new(),
                    sizes: BTreeMap::new(),
                    most: Resources::default(),
                });
                pass.classes.len() - 1
            });
            let (free, class) = (Free::of(state, agent), &mut pass.classes[at]);
            *class.sizes.entry(agent.definition.resources).or_default() += 1;
            if free.slots > 0 {
                class.most = class.most.or_more(free.room);
                class.free.insert(free);
                pass.free += 1;
            }
        }
        if pass.classes.iter().any(|class| lacks::lacks_any(class.labels)) {
            for (lane, projects) in &state.index.queue {
                let least = |project| ((lane, project), lacks::least(state, lane, project));
                pass.least_lacked.extend(projects.keys().map(least));
            }
        }
        if pass.free == 0 {
            return pass;
        }
        // Collect each project's running jobs and last turn per agent class. Jobs on disconnected
        // agents count too.
        let mut served: BTreeMap<&ProjectName, BTreeMap<usize, (u32, u64)>> = BTreeMap::new();
        for (id, projects) in &state.index.served {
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
                    let own = pass.lines_of.entry(project).or_insert_with(|| {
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
                    own.push(pass.lines.len());
                    let admitted = pass.admitted(lane);
                    let mut line = Line {
                        project,
                        admitted,
                        served: (0, 0),
                        kept: 0,
                        shunning: BTreeMap::new(),
                        next: BTreeSet::new(),
                        wanting: BTreeSet::new(),
                    };
                    for (class, (running, last)) in &served[project] {
                        if line.admits(*class) {
                            line.served = (line.served.0 + running, line.served.1.max(*last));
                        }
                    }
                    pass.lines.push(line);
                    pass.lines.len() - 1
                });
                pass.lines[at].next.extend(jobs.get_min().map(|place| (*place, lane)));
            }
        }
        pass
    }

    /// The sort key for a queue's next turn. For a job that needs a reservation, the project's
    /// existing reservations count as running jobs.
    fn turn(&self, at: usize) -> Option<Turn> {
        let Line { served: (running, last), kept, next, wanting, .. } = &self.lines[at];
        let turn = |(place, _): &Next<'_>, running, wants_room| Turn {
            served: (running, *last),
            place: *place,
            wants_room,
        };
        let next = next.first().map(|next| turn(next, *running, false));
        let wanting = wanting.first().map(|next| turn(next, running + kept, true));
        next.into_iter().chain(wanting).min()
    }

    /// Serves the project queues in turn until no more jobs fit.
    fn take_turns(&mut self, rooms: &mut Rooms) {
        let when = |pass: &Self, at: usize| pass.turn(at).map(|turn| Reverse((turn, at)));
        let mut turns: BinaryHeap<_> =
            (0..self.lines.len()).filter_map(|at| when(self, at)).collect();
        while self.assignments.len() < self.max && self.free > 0 {
            let Some(Reverse((turn, at))) = turns.pop() else { break };
            // The key is stale if the project was served through another queue in the meantime.
            if self.turn(at) == Some(turn) {
                self.take_turn(at, turn, rooms);
            }
            turns.extend(when(self, at));
        }
    }

    fn take_turn(&mut self, at: usize, turn: Turn, rooms: &mut Rooms) {
        let line = &mut self.lines[at];
        let next = if turn.wants_room { &mut line.wanting } else { &mut line.next };
        let (Some((place, lane)), project) = (next.pop_first(), line.project) else { return };
        let Some(job) = self.state.job(place.job).filter(|job| self.may_start(job, lane)) else {
            // The later jobs of this lane may not start either.
            return;
        };
        let alike = (job.run, lane.resources);
        let is_passed = self.lines[at].shunning.get(&alike) >= Some(&SHUNNING_MAX);
        if self.has_started(job.id) {
            // The job was already assigned through its reservation.
        } else if turn.wants_room {
            if !self.begin_to_keep(job, lane, rooms) {
                // The later jobs of this lane do not fit either.
                return;
            }
        } else if !is_passed && let Some(best) = self.best(job, lane) {
            if let Some((other, (earlier, of), best)) = self.more_urgent(at, place, best)
                && let Some(job) = self.state.job(earlier.job)
            {
                self.assign(job, best, of, project);
                self.lines[other].next.remove(&(earlier, of));
                self.go_on(other, earlier, of);
                self.lines[at].next.insert((place, lane));
                return;
            }
            self.assign(job, best, lane, project);
        } else if is_passed || self.lost(job).waits || self.waits_for_on_demand(job, lane) {
            let all = &mut self.lines[at].shunning;
            *all.entry(alike).or_default() += 1;
            if all.len() >= SHUNNING_MAX || all.values().sum::<usize>() >= PASSED_MAX {
                return;
            }
        } else if !self.has_room.contains(&job.id) {
            self.lines[at].wanting.insert((place, lane));
            return;
        }
        self.go_on(at, place, lane);
    }

    /// Adds the lane's next job after `behind` to the project queue.
    fn go_on(&mut self, at: usize, behind: Place, lane: &'a Lane) {
        let line = &mut self.lines[at];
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
        place: Place,
        (class, free): (usize, Free),
    ) -> Option<(usize, Next<'a>, (usize, Free))> {
        let own = self.lines_of.get(self.lines[at].project)?;
        let others = own.iter().filter(|other| **other != at && self.lines[**other].admits(class));
        let fits = |(place, lane): &&Next<'a>| {
            lane.resources.fits(free.room)
                && !self.has_started(place.job)
                && self.state.job(place.job).is_some_and(|job| self.may_start(job, lane))
        };
        let found = others.filter_map(|&other| {
            let earlier = self.lines[other].next.iter().take_while(|(earlier, _)| *earlier < place);
            earlier.take(LANES_MAX).find(fits).map(|next| (*next, other))
        });
        let ((place, lane), other) = found.min()?;
        let job = self.state.job(place.job)?;
        let best = self.best(job, lane)?;
        // The job must use an agent that counts toward this queue. Otherwise this queue would get
        // the next turn too.
        self.lines[at].admits(best.0).then_some((other, (place, lane), best))
    }

    /// Whether this pass has already assigned the job through its reservation.
    fn has_started(&self, job: JobId) -> bool {
        self.assignments.iter().take(self.began_in_room).any(|it| it.job == job)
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
        let left =
            || Some(self.slots_left.get(project_of(self.state, job)?)?[self.state.side(job)]);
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
        (at, free): (usize, Free),
        lane: &'a Lane,
        project: &ProjectName,
    ) {
        let Free { agent: Reverse(agent), incarnation, .. } = free;
        self.assignments.push(Assignment { job: job.id, agent, incarnation });
        if let Some(only) = self.restricted.get_mut(&agent) {
            *only = Some(project.clone());
        }
        if let Some(bounded) = &lane.bounded {
            *self.started.entry(bounded).or_default() += 1;
        }
        if let Some(left) = self.slots_left.get_mut(project) {
            let left = &mut left[self.state.side(job)];
            *left = left.saturating_sub(1);
        }
        let turn = self.turns + self.assignments.len() as u64;
        for line in self.lines_of.get(project).into_iter().flatten() {
            let line = &mut self.lines[*line];
            if line.admits(at) {
                line.served = (line.served.0 + 1, line.served.1.max(turn));
            }
        }
        self.leave(at, free, free.beside(lane.resources));
    }

    /// Replaces an agent's free capacity `free` with `left`.
    fn leave(&mut self, at: usize, free: Free, left: Free) {
        let class = &mut self.classes[at];
        class.free.remove(&free);
        if left.slots > 0 {
            class.free.insert(left);
        } else {
            self.free -= 1;
        }
    }
}
