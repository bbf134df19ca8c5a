//! Autoscales agent pools on Kubernetes: decides how many pods each pool should have and which pods
//! to delete.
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

use crate::machine::index::Lane;
use crate::machine::rows::{Agent, Job};
use crate::machine::state::State;
use demand::{Demand, Wanted};

/// The request ID of drains that the pool controller starts. A drain by an operator never causes a
/// pod to be deleted.
pub const DRAIN_REQUEST: &str = "pool";

/// The number of hexadecimal digits after the pool's name in a pod's name. Names must never repeat,
/// because an agent's name stays bound to its key.
pub const SUFFIX_DIGITS: usize = 10;

/// How long an agent may be unavailable before its pod is replaced, in milliseconds. Also the time
/// after which a scheduled pod counts as late if its agent has not registered.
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
pub struct PlanInput<'a> {
    pub state: &'a State,
    /// The time from a monotonic clock. Only the differences between plans matter.
    pub now: Timestamp,
    /// Agents that are connected and would accept an offer.
    pub available: &'a BTreeSet<(AgentId, Incarnation)>,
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
    pub tallies: BTreeMap<String, PoolCounts>,
}

/// A pool's status, in numbers of pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolCounts {
    /// The number of pods to create now.
    pub create: u32,
    pub wanted: u32,
    /// The number of additional pods that the pool needs but `max` does not allow.
    pub beyond_max: u32,
    pub ready: u32,
    /// The number of `ready` pods whose agents are disconnected or accept no jobs.
    pub away: u32,
    /// Whether the pool has lost agents and no agent has been stable since.
    pub is_unhealthy: bool,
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
    pods: BTreeMap<String, PodHistory>,
    /// For each pool, the template revision and the old pod that was last chosen for deletion to
    /// make space for it. A plan is not always carried out, so the next plan checks whether that
    /// pod is gone.
    evicted_for_update: BTreeMap<String, (String, String)>,
    /// When each pool became unhealthy. See [`PoolCounts::is_unhealthy`].
    unhealthy_since: BTreeMap<String, Timestamp>,
}

#[derive(Clone, Copy, Debug)]
struct PodHistory {
    status: PodStatus,
    since: Timestamp,
    /// When the pod last ran a job or was expected to run a queued job.
    needed: Timestamp,
}

/// Computes the scaling actions for all pools. The cost grows with the number of pods and agents
/// times the number of kinds of queued jobs.
pub fn plan(input: PlanInput<'_>, memory: &mut Memory) -> Plan {
    let before = std::mem::take(&mut memory.pods);
    memory.evicted_for_update.retain(|pool, _| input.pods.iter().any(|pod| pod.pool == *pool));
    let mut plan = Plan { retire: without_pods(input), ..Plan::default() };
    let mut members: Vec<PoolPod<'_>> =
        input.pods.iter().map(|pod| PoolPod::of(input, pod, before.get(&pod.name))).collect();
    for member in members.iter_mut().filter(|member| member.must_be_removed(input.now)) {
        member.end(&mut plan);
    }
    for member in members.iter().filter(|it| it.is_lost(input.now)) {
        memory.unhealthy_since.entry(member.pod.pool.clone()).or_insert(input.now);
    }
    for member in members.iter().filter(|it| it.has_been(PodStatus::Ready, input.now)) {
        memory.unhealthy_since.remove(&member.pod.pool);
    }
    let Demand { used, mut wanted } = demand::of(input, &members, &memory.unhealthy_since);
    for (at, member) in members.iter_mut().enumerate() {
        if member.leases > 0 || used.contains(&at) {
            member.is_used = true;
            member.history.needed = input.now;
        }
        memory.pods.insert(member.pod.name.clone(), member.history);
    }
    let names = input.pools.iter().map(|pool| &pool.name);
    let names: BTreeSet<&String> = names.chain(input.pods.iter().map(|pod| &pod.pool)).collect();
    for name in names {
        let mut own: Vec<_> = members.iter_mut().filter(|it| it.pod.pool == *name).collect();
        let mut tally = count(&own, input.now);
        if !input.unreadable.contains(name) {
            // A pool without a template gets the default configuration, whose `max` is 0.
            let none = Pool::default();
            let pool = input.pools.iter().find(|pool| pool.name == *name).unwrap_or(&none);
            size(pool, wanted.remove(name.as_str()).unwrap_or_default(), &own, &mut tally);
            memory
                .evicted_for_update
                .retain(|of, (revision, _)| of != name || *revision == pool.revision);
            let chosen = memory.evicted_for_update.get(name);
            let has_made_way = chosen
                .is_some_and(|(_, pod)| !own.iter().any(|it| it.pod.name == *pod && it.serves()));
            if let Some(pod) = shrink(input, (pool, has_made_way), &mut own, &tally, &mut plan) {
                memory.evicted_for_update.insert(name.clone(), (pool.revision.clone(), pod));
            }
        }
        tally.is_unhealthy = tally.wanted > 0 && memory.unhealthy_since.contains_key(name);
        plan.tallies.insert(name.clone(), tally);
    }
    memory
        .unhealthy_since
        .retain(|pool, _| plan.tallies.get(pool).is_some_and(|it| it.is_unhealthy));
    plan
}

/// Whether the pod runs no job and cannot be assigned a new job, according to this snapshot of the
/// state.
pub fn is_empty(state: &State, pod: &Pod) -> bool {
    let is_empty = |agent: &Agent| !agent.takes_work() && state.leases_of(agent.id).count() == 0;
    pod.phase == Phase::Ended || state.agent_by_name(&pod.name).is_none_or(is_empty)
}

/// A pod's status, combined with the status of its agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PodStatus {
    Unscheduled,
    /// The pod has a node, but its agent has not registered yet.
    Starting,
    Ready,
    Unavailable,
    /// An operator cordoned or drained the agent, and may want to inspect the pod.
    Cordoned,
    Draining,
    /// The agent has announced that its machine is shutting down, and Kubernetes may never confirm
    /// that. Pods in this state and the following states no longer count toward the pool's size.
    Leaving,
    Terminating,
    Ended,
}

#[derive(Debug)]
struct PoolPod<'a> {
    pod: &'a Pod,
    agent: Option<&'a Agent>,
    leases: usize,
    history: PodHistory,
    is_outdated: bool,
    is_used: bool,
    /// Whether the current plan drains or deletes the pod.
    is_being_removed: bool,
}

impl<'a> PoolPod<'a> {
    fn of(input: PlanInput<'a>, pod: &'a Pod, before: Option<&PodHistory>) -> Self {
        let agent = input.state.agent_by_name(&pod.name);
        let is_drained = |agent: &Agent| {
            agent.drain.as_ref().is_some_and(|drain| drain.request.as_str() == DRAIN_REQUEST)
        };
        let standing = match (pod.phase, agent) {
            (Phase::Terminating, _) => PodStatus::Terminating,
            (Phase::Ended, _) => PodStatus::Ended,
            (Phase::Unscheduled, None) => PodStatus::Unscheduled,
            (Phase::Scheduled, None) => PodStatus::Starting,
            (_, Some(agent)) if agent.removed || is_drained(agent) => PodStatus::Draining,
            (_, Some(agent)) if agent.cordoned => PodStatus::Cordoned,
            (_, Some(agent)) if agent.shutdown_at > Timestamp::default() => PodStatus::Leaving,
            (_, Some(agent))
                if agent.takes_work()
                    && input.available.contains(&(agent.id, agent.incarnation)) =>
            {
                PodStatus::Ready
            }
            (_, Some(_)) => PodStatus::Unavailable,
        };
        let since = before.filter(|it| it.status == standing).map_or(input.now, |it| it.since);
        let is_current = |pool: &Pool| pool.name == pod.pool && pool.revision == pod.revision;
        Self {
            pod,
            agent,
            leases: agent.map_or(0, |agent| input.state.leases_of(agent.id).count()),
            history: PodHistory {
                status: standing,
                since,
                needed: before.map_or(input.now, |it| it.needed),
            },
            is_outdated: !input.unreadable.contains(&pod.pool)
                && !input.pools.iter().any(is_current),
            is_used: false,
            is_being_removed: false,
        }
    }

    fn status_age_ms(&self, now: Timestamp) -> u64 {
        now.since_ms(self.history.since)
    }

    /// Whether the pod has had this status for at least one lease duration.
    fn has_been(&self, standing: PodStatus, now: Timestamp) -> bool {
        self.history.status == standing && self.status_age_ms(now) >= LEASE_MS
    }

    /// Whether the pod's agent has been unavailable for a lease duration, or exited without
    /// announcing it.
    fn is_lost(&self, now: Timestamp) -> bool {
        self.has_been(PodStatus::Unavailable, now)
            || self.history.status == PodStatus::Ended && self.agent.is_some_and(Agent::takes_work)
    }

    /// Whether the pod accepts jobs, or is expected to accept jobs soon.
    const fn serves(&self) -> bool {
        use PodStatus::{Ready, Starting, Unavailable, Unscheduled};
        !self.is_being_removed
            && matches!(self.history.status, Unscheduled | Starting | Ready | Unavailable)
    }

    /// Whether the pod proves that the pool's current template produces working agents.
    fn validates_template(&self) -> bool {
        !self.is_outdated && self.history.status == PodStatus::Ready
    }

    /// Whether the pod is scheduled and its agent should have registered by now.
    fn is_late(&self, now: Timestamp) -> bool {
        self.history.status == PodStatus::Starting && self.status_age_ms(now) >= AWAY_MS
    }

    /// Whether the pod must be removed regardless of the pool's desired size.
    fn must_be_removed(&self, now: Timestamp) -> bool {
        match self.history.status {
            PodStatus::Unscheduled => self.is_outdated,
            PodStatus::Starting => {
                self.status_age_ms(now) >= if self.is_outdated { AWAY_MS } else { START_MS_MAX }
            }
            PodStatus::Unavailable => self.status_age_ms(now) >= AWAY_MS,
            PodStatus::Leaving => self.leases == 0 && self.status_age_ms(now) >= AWAY_MS,
            PodStatus::Draining => self.leases == 0,
            PodStatus::Ended => true,
            PodStatus::Ready | PodStatus::Cordoned | PodStatus::Terminating => false,
        }
    }

    /// Takes the next step in removing the pod: drains its agent, or deletes the pod.
    fn end(&mut self, plan: &mut Plan) {
        self.is_being_removed = true;
        match self.history.status {
            PodStatus::Ready | PodStatus::Unavailable | PodStatus::Leaving => {
                plan.drain.push(self.pod.name.clone());
            }
            _ => plan.delete.push(self.pod.name.clone()),
        }
    }
}

fn count(members: &[&mut PoolPod<'_>], now: Timestamp) -> PoolCounts {
    let mut tally = PoolCounts::default();
    for member in members {
        match member.history.status {
            PodStatus::Leaving | PodStatus::Terminating | PodStatus::Ended => (),
            PodStatus::Cordoned | PodStatus::Draining => tally.draining += 1,
            _ if member.is_being_removed => tally.draining += 1,
            PodStatus::Ready => tally.ready += 1,
            PodStatus::Unavailable => (tally.ready, tally.away) = (tally.ready + 1, tally.away + 1),
            PodStatus::Unscheduled | PodStatus::Starting => {
                tally.starting += 1;
                let waits_ms = member.status_age_ms(now);
                if tally.pending.as_ref().is_none_or(|(_, longest_ms)| waits_ms > *longest_ms) {
                    tally.pending = Some((member.pod.name.clone(), waits_ms));
                }
            }
        }
    }
    tally
}

/// Computes the pool's desired size and the number of pods to create.
fn size(pool: &Pool, wanted: Wanted, members: &[&mut PoolPod<'_>], tally: &mut PoolCounts) {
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

/// Counts the pods that accept jobs or soon will. Returns the number with an older template and a
/// registered agent, and the number with the current template.
fn by_template(members: &[&mut PoolPod<'_>]) -> (usize, usize) {
    let serving = || members.iter().filter(|it| it.serves());
    let outdated = serving().filter(|it| it.is_outdated && it.agent.is_some());
    (outdated.count(), serving().filter(|it| !it.is_outdated).count())
}

/// Whether one of the `waiting` pods has waited for `fallback_ms`, or Kubernetes has refused the
/// pool's pods for that long.
fn is_growth_stalled<'a>(
    input: PlanInput<'_>,
    pool: &Pool,
    waiting: impl Iterator<Item = &'a PoolPod<'a>>,
) -> bool {
    let mut tried =
        waiting.map(|it| it.history.since).chain(input.refused.get(&pool.name).copied());
    tried.any(|since| input.now.since_ms(since) >= pool.fallback_ms)
}

/// Removes surplus pods and some pods of older templates, least busy first. If an old pod is
/// removed to make space for testing a new template, returns that pod's name.
fn shrink(
    input: PlanInput<'_>,
    (pool, has_made_way): (&Pool, bool),
    members: &mut [&mut PoolPod<'_>],
    tally: &PoolCounts,
    plan: &mut Plan,
) -> Option<String> {
    members.sort_by_key(|it| (it.leases, it.is_used, it.agent.is_some(), !it.is_outdated));
    let (now, mut serving, mut ready) = (input.now, tally.ready + tally.starting, tally.ready);
    let held = members.iter().filter(|it| it.history.status == PodStatus::Cordoned).count() as u32;
    let mut missing = tally.starting + tally.create + tally.draining - held;
    let mut missing_max = ((serving + tally.draining) / REPLACED_ONE_IN).max(1);
    let (outdated, mut current) = by_template(members);
    let (is_template_unproven, mut makes_way) =
        (outdated > 0 && !members.iter().any(|it| it.validates_template()), None);
    if is_template_unproven {
        // A new agent that registered and then became unavailable does not replace an old agent.
        let is_silent = |it: &PoolPod<'_>| it.serves() && !it.is_outdated && it.agent.is_some();
        let silent = members.iter().filter(|it| is_silent(it)).count() as u32;
        (ready, missing) = (ready - silent, missing + silent);
        // Remove at most one old pod to make space for the new template. The desired size drops
        // with each busy agent that is removed, so that size alone would never stop the removals.
        let has_one_to_spare = !has_made_way && ready > 1 && ready >= tally.wanted;
        let trials = members.iter().map(|it| &**it);
        let trials = trials.filter(|it| it.history.status == PodStatus::Unscheduled && it.serves());
        missing_max = 1 + u32::from(has_one_to_spare && is_growth_stalled(input, pool, trials));
    }
    for member in members.iter_mut().filter(|member| member.serves()) {
        // Keep a starting pod, because its agent may register at any moment.
        if member.history.status == PodStatus::Starting && !member.is_late(now) {
            continue;
        }
        // Keep the only pod of a new template. If it were removed, the next scaling pass would
        // create it again.
        let is_trial = !member.is_outdated && outdated > 0 && current == 1;
        let is_idle =
            !member.is_used && !is_trial && now.since_ms(member.history.needed) >= pool.idle_ms;
        // Count only registered agents when deciding whether a working agent is surplus, because a
        // starting pod may never get an agent.
        let there = if member.agent.is_some() { ready } else { serving };
        let is_surplus = there > pool.max || (there > tally.wanted && is_idle);
        if is_surplus || (member.is_outdated && missing < missing_max) {
            member.end(plan);
            serving -= 1;
            current -= usize::from(!member.is_outdated);
            ready = ready.saturating_sub(u32::from(member.agent.is_some()));
            missing += 1;
            if is_template_unproven && !is_surplus {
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
fn without_pods(input: PlanInput<'_>) -> Vec<(AgentId, Incarnation)> {
    let pods: BTreeSet<&String> = input.pods.iter().map(|pod| &pod.name).collect();
    let is_gone = |agent: &&Agent| {
        let name = &agent.definition.name;
        !agent.retired
            && pool_of(name) == Some(&agent.definition.pool)
            && !pods.contains(name)
            && !input.available.contains(&(agent.id, agent.incarnation))
            && input.state.leases_of(agent.id).next().is_none()
    };
    input.state.agents().filter(is_gone).map(|agent| (agent.id, agent.incarnation)).collect()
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
