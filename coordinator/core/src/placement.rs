//! Who should run what: a policy on a version of the state. Not part of `apply`,
//! which checks each decision again; so it may change without a feature level.
//!
//! Projects take turns: the next job is one of the project that runs fewest on the agents that would
//! do for it, of equals the one whose last job there is longest ago, so that nobody waits for
//! another one's queue. A project's own jobs go by age, and a step of priority counts as a minute of
//! it, so that every job's turn comes. So does each job of the same run ahead of one, the other way:
//! runs take turns, too.
//!
//! Of the agents that have a job's labels and room and that its spot policy admits, it goes to one
//! with bash and node (`lacks`) that has lost no attempt of it (`lost`). Then: where its deadline is near, or a machine was taken away
//! from it, one that stays; not in the pool that it lost a machine of; one that has not lately lost
//! other jobs; of the kind that it prefers; not the agent that had its last attempt; and the most
//! free slots (then CPU, then memory).
//!
//! A job that fits nowhere is passed by, but not for ever: once it has waited [`PASSED_BY_MS`] and
//! its turn comes, room is kept for it on one agent (`room`).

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

/// How long smaller jobs may go before one that fits nowhere, milliseconds.
pub(crate) const PASSED_BY_MS: u64 = 120_000;

/// Lanes of a project that are looked at for one that is more urgent.
const LANES_MAX: usize = 16;

/// Where so many jobs of a run wait for other agents than have room, its further ones are passed by, too:
/// they would be lost there as well. The cause may be that run, so other runs try, but no more than so many.
const SHUNNING_MAX: usize = 16;

/// Most jobs of a line that a pass goes by for that.
const PASSED_MAX: usize = 1_024;

/// Chooses agents for queued jobs, `max` at most, among the `connected` ones.
///
/// Costs a little per lane of the queue (jobs with equal needs), per connected agent
/// and per assignment; how long the queue is hardly matters.
/// `now`: by the clock of whoever leads, for a state's own stands still where nothing happens.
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

/// Which kind of machine the job is better off with, if it may choose.
pub(crate) fn wish(state: &State, job: &Job, now: Timestamp) -> Option<Provisioning> {
    let definition = &job.definition;
    if is_urgent(job, now) || job.preemptions > 0 || on_demand::is_preferred(state, job) {
        return Some(Provisioning::OnDemand);
    }
    (definition.spot == Some(Spot::Prefer)).then_some(Provisioning::Spot)
}

/// Whether half of the time to the job's deadline is over: lost once more, it might
/// have to begin when it should have ended.
pub(crate) fn is_urgent(job: &Job, now: Timestamp) -> bool {
    let deadline_ms = job.definition.deadline_ms;
    deadline_ms > 0 && now.since_ms(job.queued) >= deadline_ms / 2
}

fn project_of<'a>(state: &'a State, job: &Job) -> Option<&'a ProjectName> {
    state.run(job.run).map(|run| &run.definition.request.project)
}

/// Which agents will do for a job.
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

/// When a project's next job is looked at.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    served: (u32, u64),
    place: Place,
    /// It fits nowhere.
    wants_room: bool,
}

/// A project's jobs of one kind.
struct Line<'a> {
    project: &'a ProjectName,
    /// The classes that will do for them, in order.
    admitted: Rc<[usize]>,
    /// How many jobs the project runs there, and its last turn.
    served: (u32, u64),
    /// For how many of its jobs room is kept there.
    kept: u32,
    /// By run and size, how many were passed by: see [`SHUNNING_MAX`].
    shunning: BTreeMap<(RunId, Resources), usize>,
    /// The next job of each lane.
    next: BTreeSet<Next<'a>>,
    /// Those that turned out to fit nowhere, and want room kept. What is behind them in their lane
    /// would not fit either; the project's other jobs do not wait for them.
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
    /// Agents with a free slot.
    free: usize,
    lines: Vec<Line<'a>>,
    /// By project, which lines are its own.
    lines_of: BTreeMap<&'a ProjectName, Vec<usize>>,
    /// Turns that there were when it began.
    turns: u64,
    /// The classes that will do for a kind of job, in order.
    admitted: BTreeMap<Kind<'a>, Rc<[usize]>>,
    /// See [`lacks::least`]; empty where no agent lacks anything.
    least_lacked: BTreeMap<(&'a Lane, &'a ProjectName), u8>,
    /// The connected agents that serve only one project, each with that project once it has had a
    /// job. Includes the assignments of this pass.
    restricted: BTreeMap<AgentId, Option<ProjectName>>,
    /// What fits nowhere.
    full: BTreeSet<(Kind<'a>, Resources)>,
    /// What no agent can be kept for, but another job that it may follow.
    follow: BTreeSet<(Kind<'a>, Resources)>,
    /// What cannot follow another one either.
    hopeless: BTreeSet<(Kind<'a>, Resources)>,
    /// Jobs that follow another one.
    followers: usize,
    /// Jobs that an agent was kept for when the pass began.
    has_room: BTreeSet<JobId>,
    /// Agents that are kept, or that a job will follow another one on.
    claimed: BTreeSet<AgentId>,
    /// The first so many assignments are of jobs that had room kept.
    began_in_room: usize,
    /// Legs that this pass starts, of the matrices that bound theirs.
    started: BTreeMap<&'a (RunId, String), u32>,
    /// How many more may start, of the projects that have a limit.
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
        // By project and class, how many it runs there, and its last turn. Also where an agent is away.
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

    /// When a line's turn comes: the least first. For jobs that want room kept, those that have it
    /// count as if they ran.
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

    /// Lets the projects take turns until nothing more fits.
    fn take_turns(&mut self, rooms: &mut Rooms) {
        let when = |pass: &Self, at: usize| pass.turn(at).map(|turn| Reverse((turn, at)));
        let mut turns: BinaryHeap<_> =
            (0..self.lines.len()).filter_map(|at| when(self, at)).collect();
        while self.assignments.len() < self.max && self.free > 0 {
            let Some(Reverse((turn, at))) = turns.pop() else { break };
            // Else its project was served meanwhile.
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
            // Nor may those behind it.
            return;
        };
        let alike = (job.run, lane.resources);
        let is_passed = self.lines[at].shunning.get(&alike) >= Some(&SHUNNING_MAX);
        if self.has_started(job.id) {
            // It had room kept.
        } else if turn.wants_room {
            if !self.begin_to_keep(job, lane, rooms) {
                // Nothing behind it fits either.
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

    /// The next job of a lane comes into its line.
    fn go_on(&mut self, at: usize, behind: Place, lane: &'a Lane) {
        let line = &mut self.lines[at];
        let places =
            self.state.index.queue.get(lane).and_then(|projects| projects.get(line.project));
        let mut behind = places
            .into_iter()
            .flat_map(|places| places.range((Bound::Excluded(behind), Bound::Unbounded)));
        line.next.extend(behind.next().map(|place| (*place, lane)));
    }

    /// A job of the same project that is more urgent than the one at `place`, and that the agent
    /// would do for, too: whose turn it is says who gets an agent, not for what. With its line, and
    /// the agent that is the best one for it.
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
        // Else this line would have the next turn, too.
        self.lines[at].admits(best.0).then_some((other, (place, lane), best))
    }

    /// Whether the job is one of those that had room kept and start with this pass.
    fn has_started(&self, job: JobId) -> bool {
        self.assignments.iter().take(self.began_in_room).any(|it| it.job == job)
    }

    /// The classes that will do for the lane.
    fn admitted(&mut self, lane: &'a Lane) -> Rc<[usize]> {
        let classes = &self.classes;
        let admits = |at: &usize| admits(lane, classes[*at].labels, classes[*at].provisioning);
        let all = || (0..classes.len()).filter(admits).collect();
        Rc::clone(self.admitted.entry(kind(lane)).or_insert_with(all))
    }

    /// Whether the job's project may have one more slot, and its matrix may start one more leg.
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

    /// So much is left of the agent.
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
