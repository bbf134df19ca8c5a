//! Where the jobs that wait would go: first fit, the largest first.
//!
//! For a job that finds no room one pool grows: of those that will do a spot pool, then the one with the
//! smallest agents, then the one with the fewest labels.

use std::collections::{BTreeMap, BTreeSet};

use steading_model::{Provisioning, Resources, Timestamp};

use super::{Look, Member, Pool, Standing, is_in_vain};
use crate::index::Lane;
use crate::placement::lacks;
use crate::rows::Agent;
use crate::state::State;

/// Most kinds of jobs that one plan provides for; others come when these are gone.
const KINDS_MAX: usize = 1_000;

#[derive(Debug, Default)]
pub(super) struct Demand<'a> {
    /// Members that a job is counted on, by their place.
    pub(super) used: BTreeSet<usize>,
    /// By pool.
    pub(super) wanted: BTreeMap<&'a str, Wanted>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Wanted {
    /// Pods beyond those that are there.
    pub(super) new: u32,
    pub(super) queued: u32,
    pub(super) falls_back: bool,
}

pub(super) fn of<'a>(
    look: Look<'a>,
    members: &[Member<'a>],
    unwell: &BTreeMap<String, Timestamp>,
) -> Demand<'a> {
    let mut demand = Demand::default();
    let pools = look.pools.iter().filter(|pool| pool.max > 0);
    let mut pools: Vec<Growing<'_>> = pools.map(|pool| Growing::of(look, pool, members)).collect();
    for it in &mut pools {
        it.is_stalled |= unwell
            .get(&it.pool.name)
            .is_some_and(|since| look.now.since_ms(*since) >= it.pool.fallback_ms);
    }
    pools.sort_by_key(|it| (!it.pool.spot, it.new.free, it.new.labels.len(), &it.pool.name));
    let mut at_hand = at_hand(look, members, &pools);
    let serves = |needs: &Needs<'_>| pools.iter().any(|it| it.new.holds(needs) > 0);
    let homed = waiting(look.state, serves).into_iter().rev().filter_map(|(needs, jobs)| {
        Some((pools.iter().position(|it| it.new.holds(&needs) > 0)?, needs, jobs))
    });
    for (home, needs, jobs) in homed.take(KINDS_MAX).collect::<Vec<_>>() {
        let left = fill(&mut at_hand, &needs, jobs, &mut demand.used);
        pools[home].wanted.queued += jobs;
        // It goes on asking for machines while its fallback grows.
        pools[home].grow(&needs, left, &mut demand.used);
        let mut grown = vec![home];
        while let Some(&last) = grown.last().filter(|last| pools[**last].is_stalled && left > 0) {
            let takes_over = |other: &Growing<'_>| {
                pools[last].pool.fallback.as_ref() == Some(&other.pool.name)
                    && other.new.holds(&needs) > 0
            };
            let Some(other) = pools.iter().position(takes_over).filter(|it| !grown.contains(it))
            else {
                break;
            };
            pools[other].grow(&needs, left, &mut demand.used);
            pools[last].wanted.falls_back = true;
            grown.push(other);
        }
    }
    demand.wanted = pools.iter().map(|it| (it.pool.name.as_str(), it.wanted)).collect();
    demand
}

/// What a job needs. Ordered by how hard that is to find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Needs<'a> {
    resources: Resources,
    provisioning: Option<Provisioning>,
    labels: (usize, &'a [String]),
    /// See [`lacks::least`].
    least_lacked: u8,
}

/// How many jobs could start if there were room, of those that some pool `serves`.
fn waiting(state: &State, serves: impl Fn(&Needs<'_>) -> bool) -> BTreeMap<Needs<'_>, u32> {
    let mut waiting = BTreeMap::new();
    let mut slots_left: BTreeMap<_, _> = state.limited_slots().collect();
    let lanes = state.index.queue.iter().filter(|_| !state.is_held());
    for (lane @ Lane { labels, resources, provisioning, bounded }, projects) in lanes {
        let labels = (labels.len(), &labels[..]);
        for (project, places) in projects {
            let least_lacked = lacks::least(state, lane, project);
            let needs =
                Needs { resources: *resources, provisioning: *provisioning, labels, least_lacked };
            let first = places.get_min().filter(|_| serves(&needs));
            let Some(job) = first.and_then(|place| state.job(place.job)) else {
                continue;
            };
            let mut jobs = places.len() as u32;
            if let Some(bounded) = bounded {
                let leased = state.matrices.get(bounded).map_or(0, |matrix| matrix.leased);
                jobs = jobs.min(job.definition.max_parallel.saturating_sub(leased));
            }
            if let Some(left) = slots_left.get_mut(project).map(|left| &mut left[state.side(job)]) {
                jobs = jobs.min(*left);
                *left -= jobs;
            }
            *waiting.entry(needs).or_default() += jobs;
        }
    }
    waiting
}

/// What is free of an agent, or of one to come.
#[derive(Clone, Copy, Debug)]
struct Room<'a> {
    member: Option<usize>,
    labels: &'a [String],
    provisioning: Provisioning,
    slots: u32,
    free: Resources,
}

impl<'a> Room<'a> {
    fn whole(agent: &'a Agent) -> Self {
        let it = &*agent.definition;
        let (labels, provisioning) = (&it.labels[..], it.provisioning);
        Self { member: None, labels, provisioning, slots: it.slots, free: it.resources }
    }

    fn left(state: &State, agent: &'a Agent, member: Option<usize>) -> Self {
        Self {
            member,
            slots: state.free_slots(agent),
            free: state.room(agent),
            ..Self::whole(agent)
        }
    }

    /// How many such jobs fit.
    fn holds(&self, needs: &Needs<'_>) -> u32 {
        let times = |free: u32, needed| free.checked_div(needed).unwrap_or(u32::MAX);
        let by_cpu = times(self.free.cpu_milli, needs.resources.cpu_milli);
        let by_memory = times(self.free.memory_mib, needs.resources.memory_mib);
        let jobs = self.slots.min(by_cpu).min(by_memory);
        let will_do = jobs > 0
            && needs.provisioning.is_none_or(|kind| kind == self.provisioning)
            && needs.labels.1.iter().all(|label| self.labels.contains(label))
            && lacks::lacks(needs.labels.1, self.labels) <= needs.least_lacked;
        if will_do { jobs } else { 0 }
    }

    /// Takes as many of the jobs as fit; how many.
    fn take(&mut self, needs: &Needs<'_>, jobs: u32) -> u32 {
        let taken = self.holds(needs).min(jobs);
        self.slots -= taken;
        self.free.cpu_milli -= taken * needs.resources.cpu_milli;
        self.free.memory_mib -= taken * needs.resources.memory_mib;
        taken
    }
}

/// Puts jobs where they fit; how many are left.
fn fill(rooms: &mut [Room<'_>], needs: &Needs<'_>, jobs: u32, used: &mut BTreeSet<usize>) -> u32 {
    let mut left = jobs;
    for room in rooms {
        if left == 0 {
            break;
        }
        let taken = room.take(needs, left);
        used.extend(room.member.filter(|_| taken > 0));
        left -= taken;
    }
    left
}

/// Room on machines that are there: of agents of no pool, of busy ones, of idle ones, and of those that start.
/// Not of those that are late: a pool with a broken image would keep all others from growing.
fn at_hand<'a>(look: Look<'a>, members: &[Member<'a>], pools: &[Growing<'a>]) -> Vec<Room<'a>> {
    let in_pods: BTreeSet<_> = members.iter().filter_map(|it| Some(it.agent?.id)).collect();
    let others = look.answering.iter().filter(|(id, _)| !in_pods.contains(id));
    let others = others.filter_map(|(id, _)| look.state.agent(*id)).filter(|it| it.takes_work());
    let mut rooms: Vec<_> = others.map(|agent| Room::left(look.state, agent, None)).collect();
    let mut serving: Vec<_> = members.iter().enumerate().filter(|(_, it)| it.serves()).collect();
    serving.sort_by_key(|(_, it)| (it.leases == 0, it.agent.is_none()));
    for (at, member) in serving {
        let pool = pools.iter().find(|it| it.pool.name == member.pod.pool);
        // Its jobs are back in the queue, and must not wait for it.
        let is_lost = member.has_been(Standing::Away, look.now);
        let is_due = member.known.standing == Standing::Starting
            && !member.is_late(look.now)
            && !member.is_outdated;
        match (member.agent, pool) {
            (Some(agent), _) if agent.takes_work() && !is_lost => {
                rooms.push(Room::left(look.state, agent, Some(at)));
            }
            (None, Some(pool)) if is_due => {
                rooms.push(Room { member: Some(at), ..pool.new });
            }
            _ => (),
        }
    }
    rooms.retain(|room| room.slots > 0);
    rooms
}

/// A pool, and the room of its pods that have no machine yet, or are late.
#[derive(Debug)]
struct Growing<'a> {
    pool: &'a Pool,
    /// Of one pod more.
    new: Room<'a>,
    rooms: Vec<Room<'a>>,
    /// Pods, machines or agents cannot be had.
    is_stalled: bool,
    wanted: Wanted,
}

impl<'a> Growing<'a> {
    fn of(look: Look<'a>, pool: &'a Pool, members: &[Member<'a>]) -> Self {
        let own = members.iter().enumerate();
        let own = own.filter(|(_, it)| it.pod.pool == pool.name && !it.is_outdated);
        let promised = Room {
            member: None,
            labels: &pool.labels,
            provisioning: pool.provisioning(),
            slots: pool.slots,
            free: pool.resources,
        };
        // An agent knows better than its template, or the pool would grow for jobs that it never takes.
        let new = own.clone().find_map(|(_, it)| it.agent).map_or(promised, Room::whole);
        let works = own.clone().any(|(_, it)| it.known.standing == Standing::Ready);
        let is_unscheduled = |it: &Member<'_>| it.known.standing == Standing::Unscheduled;
        let pending = own.filter(|(_, it)| is_unscheduled(it) || it.is_late(look.now));
        // Beside agents that work, one that is late says nothing of the next one.
        let in_vain = pending.clone().filter(|(_, it)| is_unscheduled(it) || !works);
        Self {
            pool,
            new,
            is_stalled: is_in_vain(look, pool, in_vain.map(|(_, it)| it)),
            rooms: pending.map(|(at, _)| Room { member: Some(at), ..new }).collect(),
            wanted: Wanted::default(),
        }
    }

    /// For jobs of which a new pod holds one at least.
    fn grow(&mut self, needs: &Needs<'_>, jobs: u32, used: &mut BTreeSet<usize>) {
        let mut left = fill(&mut self.rooms, needs, jobs, used);
        while left > 0 && self.wanted.new < self.pool.max {
            let mut room = self.new;
            left -= room.take(needs, left);
            self.rooms.push(room);
            self.wanted.new += 1;
        }
        // These are only told of.
        self.wanted.new += left.div_ceil(self.new.holds(needs).max(1));
    }
}
