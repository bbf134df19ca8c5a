//! Estimates how many pods each pool needs, by packing the queued jobs into agents (first fit,
//! largest job first).
//!
//! If a job fits nowhere, one matching pool grows. Spot pools are preferred, then pools with
//! smaller agents, then pools with fewer labels.

use std::collections::{BTreeMap, BTreeSet};

use steading_model::{Provisioning, Resources, Timestamp};

use super::{Look, Member, Pool, Standing, is_in_vain};
use crate::index::Lane;
use crate::placement::lacks;
use crate::rows::Agent;
use crate::state::State;

/// Maximum number of kinds of jobs that one plan considers. Later plans consider the remaining
/// kinds.
const KINDS_MAX: usize = 1_000;

#[derive(Debug, Default)]
pub(super) struct Demand<'a> {
    /// The indexes of the pods into which a queued job was packed.
    pub(super) used: BTreeSet<usize>,
    /// The demand for each pool, by name.
    pub(super) wanted: BTreeMap<&'a str, Wanted>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Wanted {
    /// The number of pods needed in addition to the existing pods.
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
        // The preferred pool keeps requesting machines while its fallback grows.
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

/// A job's requirements, ordered from easiest to hardest to satisfy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Needs<'a> {
    resources: Resources,
    provisioning: Option<Provisioning>,
    labels: (usize, &'a [String]),
    /// See [`missing_tools::fewest_missing`].
    least_lacked: u8,
}

/// Counts the queued jobs that could start if there were capacity, per set of requirements. Ignores
/// requirements for which `serves` is false.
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

/// The free capacity of an existing or future agent.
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

    /// How many jobs with these requirements fit.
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

    /// Allocates capacity for up to `jobs` jobs, and returns how many fit.
    fn take(&mut self, needs: &Needs<'_>, jobs: u32) -> u32 {
        let taken = self.holds(needs).min(jobs);
        self.slots -= taken;
        self.free.cpu_milli -= taken * needs.resources.cpu_milli;
        self.free.memory_mib -= taken * needs.resources.memory_mib;
        taken
    }
}

/// Packs jobs into the available capacity, and returns how many did not fit.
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

/// The free capacity of existing machines, in packing order: agents outside any pool, busy agents,
/// idle agents, and starting pods.
///
/// Late pods are excluded. Otherwise a pool with a broken image would keep all other pools from
/// growing.
fn at_hand<'a>(look: Look<'a>, members: &[Member<'a>], pools: &[Growing<'a>]) -> Vec<Room<'a>> {
    let in_pods: BTreeSet<_> = members.iter().filter_map(|it| Some(it.agent?.id)).collect();
    let others = look.answering.iter().filter(|(id, _)| !in_pods.contains(id));
    let others = others.filter_map(|(id, _)| look.state.agent(*id)).filter(|it| it.takes_work());
    let mut rooms: Vec<_> = others.map(|agent| Room::left(look.state, agent, None)).collect();
    let mut serving: Vec<_> = members.iter().enumerate().filter(|(_, it)| it.serves()).collect();
    serving.sort_by_key(|(_, it)| (it.leases == 0, it.agent.is_none()));
    for (at, member) in serving {
        let pool = pools.iter().find(|it| it.pool.name == member.pod.pool);
        // A lost agent's jobs are back in the queue and must not wait for that agent.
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

/// A pool that may grow, with the capacity of its unscheduled and late pods.
#[derive(Debug)]
struct Growing<'a> {
    pool: &'a Pool,
    /// The capacity of one new pod.
    new: Room<'a>,
    rooms: Vec<Room<'a>>,
    /// Whether the pool is failing to get pods, nodes or working agents.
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
        // Prefer a real agent's capacity to the template's values. Otherwise the pool could grow
        // for jobs that its agents never accept.
        let new = own.clone().find_map(|(_, it)| it.agent).map_or(promised, Room::whole);
        let works = own.clone().any(|(_, it)| it.known.standing == Standing::Ready);
        let is_unscheduled = |it: &Member<'_>| it.known.standing == Standing::Unscheduled;
        let pending = own.filter(|(_, it)| is_unscheduled(it) || it.is_late(look.now));
        // If the pool has working agents, one late pod does not mean that the next pod will be late
        // too.
        let in_vain = pending.clone().filter(|(_, it)| is_unscheduled(it) || !works);
        Self {
            pool,
            new,
            is_stalled: is_in_vain(look, pool, in_vain.map(|(_, it)| it)),
            rooms: pending.map(|(at, _)| Room { member: Some(at), ..new }).collect(),
            wanted: Wanted::default(),
        }
    }

    /// Adds pods until the jobs fit. A new pod must have capacity for at least one of the jobs.
    fn grow(&mut self, needs: &Needs<'_>, jobs: u32, used: &mut BTreeSet<usize>) {
        let mut left = fill(&mut self.rooms, needs, jobs, used);
        while left > 0 && self.wanted.new < self.pool.max {
            let mut room = self.new;
            left -= room.take(needs, left);
            self.rooms.push(room);
            self.wanted.new += 1;
        }
        // Pods beyond `max` are counted only for reporting.
        self.wanted.new += left.div_ceil(self.new.holds(needs).max(1));
    }
}
