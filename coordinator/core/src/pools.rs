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

/// The request id of drains that pools want. Those of operators end no pod.
pub const DRAIN_REQUEST: &str = "pool";

/// Hexadecimal digits behind the pool's name in that of a pod: no name comes twice, for it stays with its key.
pub const SUFFIX_DIGITS: usize = 10;

/// How long an agent may be away before its pod is replaced, and a pod on a node may be about to bring one,
/// milliseconds.
pub const AWAY_MS: u64 = 120_000;

/// How long a pod may be on a node without an agent before another one is tried, milliseconds.
const START_MS_MAX: u64 = 900_000;

/// Of so many pods of a pool one may be missing, for pods of an older template to be replaced.
const REPLACED_ONE_IN: u32 = if cfg!(test) { 2 } else { 4 };

/// What an operator wants of a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pool {
    pub name: String,
    /// Tells pods of this template from those of earlier ones.
    pub revision: String,
    pub min: u32,
    /// Pods that drain count, those that are being deleted do not.
    pub max: u32,
    /// Idle agents that are kept for jobs to come.
    pub spare: u32,
    /// How long an agent that is not needed stays, milliseconds.
    pub idle_ms: u64,
    /// The pool that grows as well once this one has tried to in vain for `fallback_ms`.
    pub fallback: Option<String>,
    pub fallback_ms: u64,
    /// What its agents will say of themselves.
    pub labels: Vec<String>,
    pub spot: bool,
    pub slots: u32,
    pub resources: Resources,
}

/// A pod that was made for a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    pub name: String,
    pub pool: String,
    pub revision: String,
    pub phase: Phase,
}

/// What Kubernetes says of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Unscheduled,
    /// It has a node, whatever its containers do.
    Scheduled,
    /// `Failed` or `Succeeded`: nothing of it runs, or ever will.
    Ended,
    Terminating,
}

/// All that a plan is made of.
#[derive(Clone, Copy, Debug)]
pub struct Look<'a> {
    pub state: &'a State,
    /// By a clock that never jumps. Only the time between plans counts.
    pub now: Timestamp,
    /// Agents that are connected, and would not decline what they are offered.
    pub answering: &'a BTreeSet<(AgentId, Incarnation)>,
    pub pools: &'a [Pool],
    /// Pools whose template makes no sense: a slip of the pen must not empty them.
    pub unreadable: &'a BTreeSet<String>,
    /// Pools whose pods Kubernetes does not take, and since when.
    pub refused: &'a BTreeMap<String, Timestamp>,
    pub pods: &'a [Pod],
}

/// What is to be done, and how the pools are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Agents, by name.
    pub drain: Vec<String>,
    /// Pods, by name.
    pub delete: Vec<String>,
    /// Agents whose pod is gone.
    pub retire: Vec<(AgentId, Incarnation)>,
    /// By pool, also of those that have pods and no template.
    pub tallies: BTreeMap<String, Tally>,
}

/// How a pool is, in pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// To be made now.
    pub create: u32,
    pub wanted: u32,
    /// So many more would be wanted, but for `max`.
    pub beyond_max: u32,
    pub ready: u32,
    /// Of those, how many are silent, or take no jobs.
    pub away: u32,
    /// It has lost agents, and none has worked for a while since.
    pub is_unwell: bool,
    /// Without an agent yet.
    pub starting: u32,
    /// Their agents get no more work: drained or cordoned, by whomever.
    pub draining: u32,
    /// Jobs that could start, and that this pool is the one to grow for.
    pub queued: u32,
    /// The pod that has been starting for longest, and for how many milliseconds.
    pub pending: Option<(String, u64)>,
    /// Its fallback grows for it.
    pub falls_back: bool,
}

/// What one plan tells the next. A new leader begins without.
#[derive(Debug, Default)]
pub struct Memory {
    pods: BTreeMap<String, Known>,
    /// By pool: for which revision a pod was last chosen to make way, and which. Plans are made that nobody carries out.
    makes_way: BTreeMap<String, (String, String)>,
    /// By pool, since when: see [`Tally::is_unwell`].
    unwell: BTreeMap<String, Timestamp>,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    standing: Standing,
    since: Timestamp,
    /// When it last had a job, or one was counted on it.
    needed: Timestamp,
}

/// Decides. Costs a little for each pod and agent, and for each of them and each kind of job that waits.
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
            // One without a template has room for no pod.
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

/// Whether no job runs in the pod by this version of the state, nor is about to.
pub fn is_empty(state: &State, pod: &Pod) -> bool {
    let is_empty = |agent: &Agent| !agent.takes_work() && state.leases_of(agent.id).count() == 0;
    pod.phase == Phase::Ended || state.agent_by_name(&pod.name).is_none_or(is_empty)
}

/// What a pod is to its pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Unscheduled,
    /// It has a node, and no agent yet.
    Starting,
    Ready,
    Away,
    /// An operator cordoned or drained its agent, and may want to look at it.
    Held,
    Draining,
    /// Its agent said that the machine goes, which may be the last that is heard of that. From here on
    /// it leaves its place to another.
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
    /// This plan ends it.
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

    /// For as long as a lease lasts.
    fn has_been(&self, standing: Standing, now: Timestamp) -> bool {
        self.known.standing == standing && self.stands_ms(now) >= LEASE_MS
    }

    /// Whether its agent is silent, takes no jobs, or has ended without a word.
    fn is_lost(&self, now: Timestamp) -> bool {
        self.has_been(Standing::Away, now)
            || self.known.standing == Standing::Ended && self.agent.is_some_and(Agent::takes_work)
    }

    /// Whether it takes jobs, or is expected to.
    const fn serves(&self) -> bool {
        use Standing::{Away, Ready, Starting, Unscheduled};
        !self.goes && matches!(self.known.standing, Unscheduled | Starting | Ready | Away)
    }

    /// Whether it shows that the pool's template brings agents.
    fn is_proof(&self) -> bool {
        !self.is_outdated && self.known.standing == Standing::Ready
    }

    /// Whether it has a node, and should have had an agent by now.
    fn is_late(&self, now: Timestamp) -> bool {
        self.known.standing == Standing::Starting && self.stands_ms(now) >= AWAY_MS
    }

    /// Whether it goes however many are wanted.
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

    /// Takes the next step towards its end.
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

/// How many are wanted, and how many of them are to be made.
fn size(pool: &Pool, wanted: Wanted, members: &[&mut Member<'_>], tally: &mut Tally) {
    let used = members.iter().filter(|member| member.serves() && member.is_used).count() as u32;
    let needed = used.saturating_add(wanted.new);
    let serving = tally.ready + tally.starting;
    tally.wanted = needed.saturating_add(pool.spare).max(pool.min).min(pool.max);
    tally.beyond_max = needed.saturating_sub(pool.max);
    // Idle ones of an older template may be of no use to the jobs that wait.
    let missing = tally.wanted.saturating_sub(serving).max(wanted.new);
    let (outdated, current) = by_template(members);
    let missing = missing.max(u32::from(outdated > 0 && current == 0));
    tally.create = missing.min(pool.max.saturating_sub(serving + tally.draining));
    (tally.queued, tally.falls_back) = (wanted.queued, wanted.falls_back);
}

/// Agents of older templates that serve, and pods of this one that do or are expected to.
fn by_template(members: &[&mut Member<'_>]) -> (usize, usize) {
    let serving = || members.iter().filter(|it| it.serves());
    let outdated = serving().filter(|it| it.is_outdated && it.agent.is_some());
    (outdated.count(), serving().filter(|it| !it.is_outdated).count())
}

/// Whether one of these pods has waited for long, or Kubernetes has taken none of the pool for as long.
fn is_in_vain<'a>(
    look: Look<'_>,
    pool: &Pool,
    waiting: impl Iterator<Item = &'a Member<'a>>,
) -> bool {
    let mut tried = waiting.map(|it| it.known.since).chain(look.refused.get(&pool.name).copied());
    tried.any(|since| look.now.since_ms(since) >= pool.fallback_ms)
}

/// Ends those that are too many, then some of an older template: the emptiest first. Answers the one that goes for a
/// template that has brought no agent yet.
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
        // One that joined and fell silent stands for no other.
        let is_silent = |it: &Member<'_>| it.serves() && !it.is_outdated && it.agent.is_some();
        let silent = members.iter().filter(|it| is_silent(it)).count() as u32;
        (ready, missing) = (ready - silent, missing + silent);
        // What the pool wants falls with each busy agent that goes, so that alone would not stop it.
        let has_one_to_spare = !has_made_way && ready > 1 && ready >= tally.wanted;
        let trials = members.iter().map(|it| &**it);
        let trials = trials.filter(|it| it.known.standing == Standing::Unscheduled && it.serves());
        missing_max = 1 + u32::from(has_one_to_spare && is_in_vain(look, pool, trials));
    }
    for member in members.iter_mut().filter(|member| member.serves()) {
        // Its agent may come at this very moment.
        if member.known.standing == Standing::Starting && !member.is_late(now) {
            continue;
        }
        // Another one would be made in its place.
        let is_trial = !member.is_outdated && outdated > 0 && current == 1;
        let is_idle =
            !member.is_used && !is_trial && now.since_ms(member.known.needed) >= pool.idle_ms;
        // No agent goes for a pod that may never have one.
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

/// The pool that would have given a pod this name.
pub fn pool_of(name: &str) -> Option<&str> {
    let (pool, suffix) = name.rsplit_once('-')?;
    (suffix.len() == SUFFIX_DIGITS && suffix.bytes().all(|it| it.is_ascii_hexdigit()))
        .then_some(pool)
}

/// Agents that had a pod. Nobody is to wait for them.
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
    /// Whether the job could run in one of its pods.
    pub fn would_hold(&self, job: &Job) -> bool {
        let lane = Lane::of(job);
        crate::placement::admits(&lane, &self.labels, self.provisioning())
            && lane.resources.fits(self.resources)
    }

    const fn provisioning(&self) -> Provisioning {
        if self.spot { Provisioning::Spot } else { Provisioning::OnDemand }
    }
}
