//! Decides how many pods each pool should have and which pods to delete.
//!
//! Like job placement, this policy runs outside the state machine (`apply`). Its inputs are a
//! snapshot of the state and a list of pods. The leader scales pools itself because HPA and KEDA
//! delete arbitrary pods, including busy ones.
//!
//! # Protocol
//!
//! 1. An agent has the same name as its pod, and each pod records which pool it belongs to. Pools
//!    therefore need no rows or proposals of their own. A change of leader loses only the record of
//!    how long each pod has been idle.
//! 2. Queued jobs are packed into the free capacity of agents, then into pods that are starting,
//!    then into new pods (`demand`).
//! 3. An agent is drained, without a deadline, before its pod is deleted. The drain is in the
//!    state, so `apply` grants the agent no further leases under any leader.
//! 4. The pod is deleted once its agent is drained and holds no lease. A drained agent gets no new
//!    lease, so an old leader or a late or duplicate API call cannot interrupt a job.
//! 5. A pod without an agent is deleted if it has no node, or if it has had a node for minutes
//!    without its agent registering.
//! 6. A new template is tested with one pod beside the old pods, like a Deployment's `maxSurge`.
//!    The test never takes the pool above `max`: at most one old pod is deleted to make space. Once
//!    the new pod works, old pods are replaced a quarter at a time.

mod demand;

use std::collections::{BTreeMap, BTreeSet};

use steading_model::limits::LEASE_MS;
use steading_model::{AgentId, Incarnation, Provisioning, Resources, Timestamp};

use crate::index::Lane;
use crate::rows::{Agent, Job};
use crate::state::State;
use demand::{Demand, Wanted};

/// The request ID of drains that the pool controller starts. A drain by an operator never causes a
/// pod to be deleted.
pub const DRAIN_REQUEST: &str = "pool";

/// The number of hexadecimal digits after the pool's name in a pod's name. Names must never repeat,
/// because an agent's name stays bound to its key.
pub const SUFFIX_DIGITS: usize = 10;

/// How long an agent may be unavailable before its pod is replaced, in milliseconds. Also the time
/// after which a scheduled pod without an agent counts as late.
pub const AWAY_MS: u64 = 120_000;

/// How long a scheduled pod may run without an agent before it is replaced, in milliseconds.
const START_MS_MAX: u64 = 900_000;

/// During a template update, one in this many pods of a pool may be unavailable.
const REPLACED_ONE_IN: u32 = if cfg!(test) { 2 } else { 4 };

/// A pool's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pool {
    pub name: String,
    /// Distinguishes pods of the current template from pods of earlier templates.
    pub revision: String,
    pub min: u32,
    /// Maximum number of pods. Draining pods count, but terminating pods do not.
    pub max: u32,
    /// The number of idle agents to keep ready for future jobs.
    pub spare: u32,
    /// How long a surplus agent may be idle before it is removed, in milliseconds.
    pub idle_ms: u64,
    /// Another pool that also grows once this pool has failed to grow for `fallback_ms`.
    pub fallback: Option<String>,
    pub fallback_ms: u64,
    /// The labels that the pool's agents will register with. The following fields describe those
    /// agents too.
    pub labels: Vec<String>,
    pub spot: bool,
    pub slots: u32,
    pub resources: Resources,
}

/// A pod that belongs to a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    pub name: String,
    pub pool: String,
    pub revision: String,
    pub phase: Phase,
}

/// A pod's phase, as reported by Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Unscheduled,
    /// The pod has a node, regardless of the state of its containers.
    Scheduled,
    /// The pod is `Failed` or `Succeeded`, and will never run again.
    Ended,
    Terminating,
}

/// The input to `plan`.
#[derive(Clone, Copy, Debug)]
pub struct Look<'a> {
    pub state: &'a State,
    /// The time from a monotonic clock. Only the differences between plans matter.
    pub now: Timestamp,
    /// Agents that are connected and would accept an offer.
    pub answering: &'a BTreeSet<(AgentId, Incarnation)>,
    pub pools: &'a [Pool],
    /// Pools whose template is invalid. They are not resized, so that a typo does not empty a pool.
    pub unreadable: &'a BTreeSet<String>,
    /// Pools for which Kubernetes refuses to create pods, with the time of the first refusal.
    pub refused: &'a BTreeMap<String, Timestamp>,
    pub pods: &'a [Pod],
}

/// The actions to take, and the status of each pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The names of the agents to drain.
    pub drain: Vec<String>,
    /// The names of the pods to delete.
    pub delete: Vec<String>,
    /// Agents to retire because their pods no longer exist.
    pub retire: Vec<(AgentId, Incarnation)>,
    /// The status of each pool, including pools that still have pods but no template.
    pub tallies: BTreeMap<String, Tally>,
}

/// A pool's status, in numbers of pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The number of pods to create now.
    pub create: u32,
    pub wanted: u32,
    /// The number of additional pods that the pool needs but `max` does not allow.
    pub beyond_max: u32,
    pub ready: u32,
    /// The number of `ready` pods whose agents are disconnected or accept no jobs.
    pub away: u32,
    /// Whether the pool has lost agents and no agent has been stable since.
    pub is_unwell: bool,
    /// Pods whose agents have not registered yet.
    pub starting: u32,
    /// Pods whose agents are drained or cordoned, whether by the pool or by an operator.
    pub draining: u32,
    /// The number of runnable queued jobs for which this is the preferred pool.
    pub queued: u32,
    /// The name of the pod that has been starting the longest, and its waiting time in
    /// milliseconds.
    pub pending: Option<(String, u64)>,
    /// Whether the fallback pool is growing in place of this pool.
    pub falls_back: bool,
}

/// The state that is carried from one plan to the next. A new leader starts with the default value.
#[derive(Debug, Default)]
pub struct Memory {
    pods: BTreeMap<String, Known>,
    /// For each pool, the template revision and the old pod that was last chosen for deletion to
    /// make space for it. A plan is not always carried out, so the next plan checks whether that
    /// pod is gone.
    makes_way: BTreeMap<String, (String, String)>,
    /// When each pool became unhealthy. See [`PoolCounts::is_unhealthy`].
    unwell: BTreeMap<String, Timestamp>,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    standing: Standing,
    since: Timestamp,
    /// When the pod last ran a job or had a queued job packed into it.
    needed: Timestamp,
}

/// Computes the scaling actions for all pools. The cost grows with the number of pods and agents
/// times the number of kinds of queued jobs.
pub fn plan(look: Look<'_>, memory: &mut Memory) -> Plan {
    let before = std::mem::take(&mut memory.pods);
    memory.makes_way.retain(|pool, _| look.pods.iter().any(|pod| pod.pool == *pool));
    let mut plan = Plan { retire: without_pods(look), ..Plan::default() };
    let mut members: Vec<Member<'_>> =
        look.pods.iter().map(|pod| Member::of(look, pod, before.get(&pod.name))).collect();
    for member in members.iter_mut().filter(|member| member.is_done(look.now)) {
        member.end(&mut plan);
    }
    for member in members.iter().filter(|it| it.is_lost(look.now)) {
        memory.unwell.entry(member.pod.pool.clone()).or_insert(look.now);
    }
    for member in members.iter().filter(|it| it.has_been(Standing::Ready, look.now)) {
        memory.unwell.remove(&member.pod.pool);
    }
    let Demand { used, mut wanted } = demand::of(look, &members, &memory.unwell);
    for (at, member) in members.iter_mut().enumerate() {
        if member.leases > 0 || used.contains(&at) {
            member.is_used = true;
            member.known.needed = look.now;
        }
        memory.pods.insert(member.pod.name.clone(), member.known);
    }
    let names = look.pools.iter().map(|pool| &pool.name);
    let names: BTreeSet<&String> = names.chain(look.pods.iter().map(|pod| &pod.pool)).collect();
    for name in names {
        let mut own: Vec<_> = members.iter_mut().filter(|it| it.pod.pool == *name).collect();
        let mut tally = count(&own, look.now);
        if !look.unreadable.contains(name) {
            // A pool without a template gets the default configuration, whose `max` is 0.
            let none = Pool::default();
            let pool = look.pools.iter().find(|pool| pool.name == *name).unwrap_or(&none);
            size(pool, wanted.remove(name.as_str()).unwrap_or_default(), &own, &mut tally);
            memory.makes_way.retain(|of, (revision, _)| of != name || *revision == pool.revision);
            let chosen = memory.makes_way.get(name);
            let has_made_way = chosen
                .is_some_and(|(_, pod)| !own.iter().any(|it| it.pod.name == *pod && it.serves()));
            if let Some(pod) = shrink(look, (pool, has_made_way), &mut own, &tally, &mut plan) {
                memory.makes_way.insert(name.clone(), (pool.revision.clone(), pod));
            }
        }
        tally.is_unwell = tally.wanted > 0 && memory.unwell.contains_key(name);
        plan.tallies.insert(name.clone(), tally);
    }
    memory.unwell.retain(|pool, _| plan.tallies.get(pool).is_some_and(|it| it.is_unwell));
    plan
}

/// Whether the pod runs no job and cannot get one, according to this snapshot of the state.
pub fn is_empty(state: &State, pod: &Pod) -> bool {
    let is_empty = |agent: &Agent| !agent.takes_work() && state.leases_of(agent.id).count() == 0;
    pod.phase == Phase::Ended || state.agent_by_name(&pod.name).is_none_or(is_empty)
}

/// A pod's status, combined with the status of its agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Unscheduled,
    /// The pod has a node, but its agent has not registered yet.
    Starting,
    Ready,
    Away,
    /// An operator cordoned or drained the agent, and may want to inspect the pod.
    Held,
    Draining,
    /// The agent has announced that its machine is shutting down, and Kubernetes may never confirm
    /// that. Pods in this state and the following states no longer count toward the pool's size.
    Leaving,
    Terminating,
    Ended,
}

#[derive(Debug)]
struct Member<'a> {
    pod: &'a Pod,
    agent: Option<&'a Agent>,
    leases: usize,
    known: Known,
    is_outdated: bool,
    is_used: bool,
    /// Whether the current plan drains or deletes the pod.
    goes: bool,
}

impl<'a> Member<'a> {
    fn of(look: Look<'a>, pod: &'a Pod, before: Option<&Known>) -> Self {
        let agent = look.state.agent_by_name(&pod.name);
        let is_drained = |agent: &Agent| {
            agent.drain.as_ref().is_some_and(|drain| drain.request.as_str() == DRAIN_REQUEST)
        };
        let standing = match (pod.phase, agent) {
            (Phase::Terminating, _) => Standing::Terminating,
            (Phase::Ended, _) => Standing::Ended,
            (Phase::Unscheduled, None) => Standing::Unscheduled,
            (Phase::Scheduled, None) => Standing::Starting,
            (_, Some(agent)) if agent.removed || is_drained(agent) => Standing::Draining,
            (_, Some(agent)) if agent.cordoned => Standing::Held,
            (_, Some(agent)) if agent.leaves > Timestamp::default() => Standing::Leaving,
            (_, Some(agent))
                if agent.takes_work()
                    && look.answering.contains(&(agent.id, agent.incarnation)) =>
            {
                Standing::Ready
            }
            (_, Some(_)) => Standing::Away,
        };
        let since = before.filter(|it| it.standing == standing).map_or(look.now, |it| it.since);
        let is_current = |pool: &Pool| pool.name == pod.pool && pool.revision == pod.revision;
        Self {
            pod,
            agent,
            leases: agent.map_or(0, |agent| look.state.leases_of(agent.id).count()),
            known: Known { standing, since, needed: before.map_or(look.now, |it| it.needed) },
            is_outdated: !look.unreadable.contains(&pod.pool) && !look.pools.iter().any(is_current),
            is_used: false,
            goes: false,
        }
    }

    fn stands_ms(&self, now: Timestamp) -> u64 {
        now.since_ms(self.known.since)
    }

    /// Whether the pod has had this status for at least one lease duration.
    fn has_been(&self, standing: Standing, now: Timestamp) -> bool {
        self.known.standing == standing && self.stands_ms(now) >= LEASE_MS
    }

    /// Whether the pod's agent has been unavailable for a lease duration, or exited without
    /// announcing it.
    fn is_lost(&self, now: Timestamp) -> bool {
        self.has_been(Standing::Away, now)
            || self.known.standing == Standing::Ended && self.agent.is_some_and(Agent::takes_work)
    }

    /// Whether the pod accepts jobs, or is expected to accept jobs soon.
    const fn serves(&self) -> bool {
        use Standing::{Away, Ready, Starting, Unscheduled};
        !self.goes && matches!(self.known.standing, Unscheduled | Starting | Ready | Away)
    }

    /// Whether the pod proves that the pool's current template produces working agents.
    fn is_proof(&self) -> bool {
        !self.is_outdated && self.known.standing == Standing::Ready
    }

    /// Whether the pod is scheduled and its agent should have registered by now.
    fn is_late(&self, now: Timestamp) -> bool {
        self.known.standing == Standing::Starting && self.stands_ms(now) >= AWAY_MS
    }

    /// Whether the pod must be removed regardless of the pool's desired size.
    fn is_done(&self, now: Timestamp) -> bool {
        match self.known.standing {
            Standing::Unscheduled => self.is_outdated,
            Standing::Starting => {
                self.stands_ms(now) >= if self.is_outdated { AWAY_MS } else { START_MS_MAX }
            }
            Standing::Away => self.stands_ms(now) >= AWAY_MS,
            Standing::Leaving => self.leases == 0 && self.stands_ms(now) >= AWAY_MS,
            Standing::Draining => self.leases == 0,
            Standing::Ended => true,
            Standing::Ready | Standing::Held | Standing::Terminating => false,
        }
    }

    /// Takes the next step in removing the pod: drains its agent, or deletes the pod.
    fn end(&mut self, plan: &mut Plan) {
        self.goes = true;
        match self.known.standing {
            Standing::Ready | Standing::Away | Standing::Leaving => {
                plan.drain.push(self.pod.name.clone());
            }
            _ => plan.delete.push(self.pod.name.clone()),
        }
    }
}

fn count(members: &[&mut Member<'_>], now: Timestamp) -> Tally {
    let mut tally = Tally::default();
    for member in members {
        match member.known.standing {
            Standing::Leaving | Standing::Terminating | Standing::Ended => (),
            Standing::Held | Standing::Draining => tally.draining += 1,
            _ if member.goes => tally.draining += 1,
            Standing::Ready => tally.ready += 1,
            Standing::Away => (tally.ready, tally.away) = (tally.ready + 1, tally.away + 1),
            Standing::Unscheduled | Standing::Starting => {
                tally.starting += 1;
                let waits_ms = member.stands_ms(now);
                if tally.pending.as_ref().is_none_or(|(_, longest_ms)| waits_ms > *longest_ms) {
                    tally.pending = Some((member.pod.name.clone(), waits_ms));
                }
            }
        }
    }
    tally
}

/// Computes the pool's desired size and the number of pods to create.
fn size(pool: &Pool, wanted: Wanted, members: &[&mut Member<'_>], tally: &mut Tally) {
    let used = members.iter().filter(|member| member.serves() && member.is_used).count() as u32;
    let needed = used.saturating_add(wanted.new);
    let serving = tally.ready + tally.starting;
    tally.wanted = needed.saturating_add(pool.spare).max(pool.min).min(pool.max);
    tally.beyond_max = needed.saturating_sub(pool.max);
    // Create at least `wanted.new` pods, because idle pods of an older template may not match the
    // queued jobs.
    let missing = tally.wanted.saturating_sub(serving).max(wanted.new);
    let (outdated, current) = by_template(members);
    let missing = missing.max(u32::from(outdated > 0 && current == 0));
    tally.create = missing.min(pool.max.saturating_sub(serving + tally.draining));
    (tally.queued, tally.falls_back) = (wanted.queued, wanted.falls_back);
}

/// Returns the number of serving agents of older templates, and the number of serving or starting
/// pods of the current template.
fn by_template(members: &[&mut Member<'_>]) -> (usize, usize) {
    let serving = || members.iter().filter(|it| it.serves());
    let outdated = serving().filter(|it| it.is_outdated && it.agent.is_some());
    (outdated.count(), serving().filter(|it| !it.is_outdated).count())
}

/// Whether one of the `waiting` pods has waited for `fallback_ms`, or Kubernetes has refused the
/// pool's pods for that long.
fn is_in_vain<'a>(
    look: Look<'_>,
    pool: &Pool,
    waiting: impl Iterator<Item = &'a Member<'a>>,
) -> bool {
    let mut tried = waiting.map(|it| it.known.since).chain(look.refused.get(&pool.name).copied());
    tried.any(|since| look.now.since_ms(since) >= pool.fallback_ms)
}

/// Removes surplus pods and some pods of older templates, least busy first. Returns the name of the
/// pod, if any, that is removed to make space for a template that has not produced an agent yet.
fn shrink(
    look: Look<'_>,
    (pool, has_made_way): (&Pool, bool),
    members: &mut [&mut Member<'_>],
    tally: &Tally,
    plan: &mut Plan,
) -> Option<String> {
    members.sort_by_key(|it| (it.leases, it.is_used, it.agent.is_some(), !it.is_outdated));
    let (now, mut serving, mut ready) = (look.now, tally.ready + tally.starting, tally.ready);
    let held = members.iter().filter(|it| it.known.standing == Standing::Held).count() as u32;
    let mut missing = tally.starting + tally.create + tally.draining - held;
    let mut missing_max = ((serving + tally.draining) / REPLACED_ONE_IN).max(1);
    let (outdated, mut current) = by_template(members);
    let (is_tried, mut makes_way) = (outdated > 0 && !members.iter().any(|it| it.is_proof()), None);
    if is_tried {
        // A new agent that registered and then became unavailable does not replace an old agent.
        let is_silent = |it: &Member<'_>| it.serves() && !it.is_outdated && it.agent.is_some();
        let silent = members.iter().filter(|it| is_silent(it)).count() as u32;
        (ready, missing) = (ready - silent, missing + silent);
        // The desired size drops with each busy agent that is removed, so comparing against it
        // alone would never stop the removals.
        let has_one_to_spare = !has_made_way && ready > 1 && ready >= tally.wanted;
        let trials = members.iter().map(|it| &**it);
        let trials = trials.filter(|it| it.known.standing == Standing::Unscheduled && it.serves());
        missing_max = 1 + u32::from(has_one_to_spare && is_in_vain(look, pool, trials));
    }
    for member in members.iter_mut().filter(|member| member.serves()) {
        // Keep a starting pod, because its agent may register at any moment.
        if member.known.standing == Standing::Starting && !member.is_late(now) {
            continue;
        }
        // Keep the only pod of a new template, because the next plan would create it again.
        let is_trial = !member.is_outdated && outdated > 0 && current == 1;
        let is_idle =
            !member.is_used && !is_trial && now.since_ms(member.known.needed) >= pool.idle_ms;
        // Never remove a working agent in favor of a pod that may never get an agent.
        let there = if member.agent.is_some() { ready } else { serving };
        let is_surplus = there > pool.max || (there > tally.wanted && is_idle);
        if is_surplus || (member.is_outdated && missing < missing_max) {
            member.end(plan);
            serving -= 1;
            current -= usize::from(!member.is_outdated);
            ready = ready.saturating_sub(u32::from(member.agent.is_some()));
            missing += 1;
            if is_tried && !is_surplus {
                makes_way = Some(member.pod.name.clone());
            }
        }
    }
    makes_way
}

/// The pool that a pod with this name belongs to, or `None` if the name does not have the generated
/// format.
pub fn pool_of(name: &str) -> Option<&str> {
    let (pool, suffix) = name.rsplit_once('-')?;
    (suffix.len() == SUFFIX_DIGITS && suffix.bytes().all(|it| it.is_ascii_hexdigit()))
        .then_some(pool)
}

/// Pool agents whose pods no longer exist. They are retired so that no job waits for them.
fn without_pods(look: Look<'_>) -> Vec<(AgentId, Incarnation)> {
    let pods: BTreeSet<&String> = look.pods.iter().map(|pod| &pod.name).collect();
    let is_gone = |agent: &&Agent| {
        let name = &agent.definition.name;
        !agent.retired
            && pool_of(name) == Some(&agent.definition.pool)
            && !pods.contains(name)
            && !look.answering.contains(&(agent.id, agent.incarnation))
            && look.state.leases_of(agent.id).next().is_none()
    };
    look.state.agents().filter(is_gone).map(|agent| (agent.id, agent.incarnation)).collect()
}

impl Pool {
    /// Whether the job could run in one of the pool's pods.
    pub fn would_hold(&self, job: &Job) -> bool {
        let lane = Lane::of(job);
        crate::placement::admits(&lane, &self.labels, self.provisioning())
            && lane.resources.fits(self.resources)
    }

    const fn provisioning(&self) -> Provisioning {
        if self.spot { Provisioning::Spot } else { Provisioning::OnDemand }
    }
}
