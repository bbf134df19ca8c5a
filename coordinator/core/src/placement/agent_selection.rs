//! Tracks the free capacity of agents during a placement pass, and selects the best agent for a
//! job.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use steading_model::{AgentId, Incarnation, ProjectName, Provisioning, Resources};

use super::missing_tools::count_missing;
use super::{LostAttempts, Pass, kind, on_demand, preferred_provisioning, project_of};
use crate::machine::index::Lane;
use crate::machine::rows::{Agent, Job};
use crate::machine::state::State;

/// A group of agents with the same labels, machine type and pool.
pub(super) struct AgentClass<'a> {
    pub(super) labels: &'a [String],
    pub(super) provisioning: Provisioning,
    pub(super) pool: &'a str,
    /// The agents that have a free slot.
    pub(super) free: BTreeSet<FreeAgent>,
    /// The number of connected agents of each size.
    pub(super) sizes: BTreeMap<Resources, usize>,
    /// The most free CPU and the most free memory of any agent in the class.
    pub(super) max_free: Resources,
}

/// An agent with a free slot. Values are ordered by free capacity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FreeAgent {
    pub(super) slots: u32,
    pub(super) resources: Resources,
    /// Reversed, so that ties go to the oldest agent.
    pub(super) agent: Reverse<AgentId>,
    pub(super) incarnation: Incarnation,
}

impl FreeAgent {
    pub(super) fn of(state: &State, agent: &Agent) -> Self {
        Self {
            slots: state.free_slots(agent),
            resources: state.free_resources(agent),
            agent: Reverse(agent.id),
            incarnation: agent.incarnation,
        }
    }

    /// The capacity that remains after adding a job that needs these resources.
    pub(super) fn after_adding(self, needs: Resources) -> Self {
        Self { slots: self.slots.saturating_sub(1), resources: self.resources.minus(needs), ..self }
    }
}

impl<'a> Pass<'a> {
    pub(super) fn lost(&self, job: &Job) -> LostAttempts {
        LostAttempts::of(self.state, job, self.now, self.connected)
    }

    /// Whether the job is waiting for an on-demand agent although a spot agent may be free. False
    /// for a job that fits on no agent.
    pub(super) fn waits_for_on_demand(&self, job: &Job, lane: &Lane) -> bool {
        !self.full.contains(&(kind(lane), lane.resources))
            && on_demand::is_awaited(self.state, job, self.now, self.connected)
    }

    /// Whether an agent with these labels is among the best equipped for the lane's jobs: no other
    /// agent is missing fewer of the tools that they need (bash and node).
    pub(super) fn is_equipped(
        &self,
        lane: &Lane,
        project: &ProjectName,
        labels: &[String],
    ) -> bool {
        let least = self.fewest_missing.get(&(lane, project));
        least.is_none_or(|least| count_missing(&lane.labels, labels) <= *least)
    }

    /// Whether the agent may run jobs of the project, given the assignments of this pass.
    pub(super) fn serves(&self, agent: AgentId, project: &ProjectName) -> bool {
        self.restricted.get(&agent).and_then(Option::as_ref).is_none_or(|only| only == project)
    }

    /// The best agent with free capacity for the job, and the index of the agent's class.
    pub(super) fn best_agent(&mut self, job: &Job, lane: &'a Lane) -> Option<(usize, FreeAgent)> {
        let needs = lane.resources;
        if self.full.contains(&(kind(lane), needs)) {
            return None;
        }
        let (wish, lost) = (preferred_provisioning(self.state, job, self.now), self.lost(job));
        let project = project_of(self.state, job)?;
        let mut best = None;
        for &at in self.admitted(lane).iter() {
            let class = &self.classes[at];
            let kind = wish.is_none_or(|wanted| wanted == class.provisioning);
            let stays = kind && wish == Some(Provisioning::OnDemand);
            let pool = job.avoid_pool.as_deref() != Some(class.pool);
            if !needs.fits(class.max_free) || !self.is_equipped(lane, project, class.labels) {
                continue;
            }
            for free in class.free.iter().rev().filter(|free| needs.fits(free.resources)) {
                let Reverse(agent) = free.agent;
                if !self.serves(agent, project) {
                    continue;
                }
                let (is_new, is_well) = (!lost.at.contains(&agent), !self.avoided.contains(&agent));
                let is_other = job.agent != Some(agent);
                best = best.max(Some((is_new, stays, pool, is_well, kind, is_other, *free, at)));
                if is_new && is_well && is_other {
                    // The remaining agents of this class have less free capacity.
                    break;
                }
            }
        }
        // Cache the failure only if no agent is restricted to one project. Such an agent may still
        // have capacity for an identical job from another project.
        if best.is_none() && self.restricted.is_empty() {
            self.full.insert((kind(lane), needs));
        }
        let (.., free, at) = best.filter(|(is_new, ..)| *is_new || !lost.waits)?;
        let is_spot = self.classes[at].provisioning == Provisioning::Spot;
        (!is_spot || !self.waits_for_on_demand(job, lane)).then_some((at, free))
    }
}
