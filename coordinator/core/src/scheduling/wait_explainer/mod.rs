//! Explains why a job waits, based on the replicated state and the set of connected agents.
//!
//! This module makes only one decision: a job fails as unplaceable if no known agent could ever run
//! it. An agent that has left still counts as known until it is removed. If only agents that have
//! left could run a job, `stead status` reports the job, but the job stays queued. The state
//! machine (`apply`) checks this rule before it fails a job, so changing the rule requires a new
//! feature level.

mod wait_reason;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use steading_model::limits::JOBS_PER_PROPOSAL_MAX;
use steading_model::{
    AgentId, FailureClass, Incarnation, JobId, ProjectName, Timestamp, UNTRUSTED_LABEL_PREFIX,
};

pub use wait_reason::Wait;

use crate::cluster::feature_level::LEVEL_0_2;
use crate::deploy::Unmet;
use crate::deploy::rows::RequestStage;
use crate::machine::effect::Rejection;
use crate::machine::index::{Lane, QueuePosition};
use crate::machine::limits::at_most;
use crate::machine::proposal::Outcome;
use crate::machine::rows::{Agent, Job, Member, Run};
use crate::machine::state::{ApplyContext, State};
use crate::placement::{LostAttempts, could_run, missing_tools};

/// Maximum number of labels or agents listed in one message.
const LISTED_MAX: usize = 10;

/// Counting the jobs ahead in the queue stops at this number.
const AHEAD_MAX: usize = 10_000;

/// Explains why jobs wait in one snapshot of the state. Caches the result for jobs with identical
/// requirements.
#[derive(Debug)]
pub struct Explainer<'a> {
    state: &'a State,
    connected: &'a BTreeSet<(AgentId, Incarnation)>,
    /// Agents that temporarily get no offers, each with its reason for declining.
    declined: Option<&'a BTreeMap<AgentId, String>>,
    /// The number of slots per agent that are set aside for short jobs, and so do not count as
    /// free.
    reserved_slots: u32,
    lanes: BTreeMap<(Lane, ProjectName), Wait>,
}

impl<'a> Explainer<'a> {
    pub fn new(state: &'a State, connected: &'a BTreeSet<(AgentId, Incarnation)>) -> Self {
        Self { state, connected, declined: None, reserved_slots: 0, lanes: BTreeMap::new() }
    }

    /// Whether the job's agent is disconnected.
    pub fn is_agent_disconnected(&self, job: &Job) -> bool {
        let agent = job.agent.and_then(|agent| self.state.agent(agent));
        agent.is_some_and(|agent| !self.connected.contains(&(agent.id, agent.incarnation)))
    }

    /// Sets the connected agents that declined an offer and have accepted none since.
    #[must_use]
    pub fn declined(self, declined: &'a BTreeMap<AgentId, String>) -> Self {
        Self { declined: Some(declined), ..self }
    }

    /// Sets the number of slots per agent that are set aside for short jobs.
    #[must_use]
    pub fn reserved_slots(self, kept_back: u32) -> Self {
        Self { reserved_slots: kept_back, ..self }
    }

    /// Why the job waits, without its position in the queue. `None` if the job is not queued.
    pub fn wait(&mut self, job: &Job) -> Option<Wait> {
        if !job.is_queued() {
            return None;
        }
        let run = self.state.run(job.run)?;
        let wait = self.state.request_wait(job).or_else(|| self.state.wait_of_run(run));
        if let Some(wait) = wait.or_else(|| self.state.group_wait(job)) {
            return Some(wait);
        }
        let lane = Lane { bounded: None, ..Lane::of(job) };
        let Self { state, connected, declined, reserved_slots: kept_back, .. } = *self;
        let project = &run.definition.request.project;
        let wait = self.lanes.entry((lane, project.clone())).or_insert_with_key(|(lane, _)| {
            state.unplaceable_reason(lane).unwrap_or_else(|| {
                state.capacity_wait(lane, project, connected, declined, kept_back)
            })
        });
        if !wait.is_unplaceable() && state.is_at_max_parallel(job) {
            return Some(Wait::MaxParallel { max: job.definition.max_parallel });
        }
        if !wait.is_unplaceable() && state.is_at_slot_limit(run) {
            return Some(Wait::Slots {
                max: state.project(project).map_or(0, |it| it.limits.slots),
            });
        }
        if let Wait::InQueue { .. } | Wait::Declined { .. } = wait
            && let LostAttempts { at, waits: true } =
                LostAttempts::of(state, job, state.now(), connected)
        {
            let names = at.iter().filter_map(|id| Some(state.agent(*id)?.definition.name.clone()));
            return Some(Wait::NeedsOtherAgent { agents: names.collect() });
        }
        if let Wait::InQueue { .. } = wait
            && crate::placement::on_demand::is_awaited(state, job, state.now(), connected)
        {
            return Some(Wait::OnDemand);
        }
        Some(wait.clone())
    }

    /// Why the job waits, including its position in the queue. Scans the queue.
    pub fn explain(&mut self, job: &Job) -> Option<Wait> {
        let mut wait = self.wait(job)?;
        if let Wait::Full { ahead, next, .. } = &mut wait {
            (*ahead, *next) = self.state.queue_position(job);
        } else if let Wait::InQueue { ahead } = &mut wait {
            (*ahead, _) = self.state.queue_position(job);
        }
        Some(wait)
    }
}

impl State {
    /// Up to `max` queued jobs that no known agent could ever run, grouped by their requirements,
    /// with the reason for each group.
    pub fn unplaceable(&self, max: usize) -> Vec<(Wait, Vec<JobId>)> {
        let mut found = Vec::new();
        let mut left = if self.is_paused() { 0 } else { max };
        for (lane, projects) in &self.index.queue {
            if left == 0 {
                break;
            }
            if let Some(wait) = self.unplaceable_reason(lane) {
                let places = projects.values().flatten();
                let jobs: Vec<JobId> = places.take(left).map(|place| place.job).collect();
                left -= jobs.len();
                found.push((wait, jobs));
            }
        }
        found
    }

    /// Fails jobs that timed out waiting for a matching agent. Skips jobs that a known agent could
    /// run by now.
    pub(crate) fn fail_unplaceable(
        &mut self,
        ctx: &mut ApplyContext,
        jobs: &[JobId],
    ) -> Result<(), Rejection> {
        at_most("number of jobs to time out", jobs.len(), JOBS_PER_PROPOSAL_MAX)?;
        for &id in jobs {
            let Some(job) = self.job(id) else { continue };
            let started = self.run(job.run).is_some_and(Run::is_started);
            if !started || !job.is_queued() || job.waits {
                continue;
            }
            if let Some(wait) = self.unplaceable_reason(&Lane::of(job)) {
                let why = self.messages().queue_timeout(wait.stored_reason(self.messages()));
                self.finish_job(ctx, id, Outcome::failure(FailureClass::Config, &why));
            }
        }
        Ok(())
    }

    fn wait_of_run(&self, run: &Run) -> Option<Wait> {
        if self.is_paused() {
            return Some(Wait::Paused);
        }
        if !run.sealed {
            return Some(Wait::Submitting);
        }
        run.waits.then(|| self.wait_for_group(Member::Run { run: run.id })).flatten()
    }

    fn request_wait(&self, job: &Job) -> Option<Wait> {
        let (project, request) = self.request_of(job.id).filter(|_| job.waits)?;
        let environment = request.environment.clone();
        let lacks = match self.evaluate_rules(self.now(), project, request) {
            Err(Unmet::NotYet(lacks)) => lacks,
            Err(Unmet::Never(why)) => vec![why],
            Ok(()) if request.stage == RequestStage::AwaitingRules => {
                vec!["all rules are met".to_owned()]
            }
            Ok(()) => {
                let holder = self.holder_of_target(project, request)?;
                return Some(Wait::Target {
                    environment,
                    holder: holder.ballot.number,
                    run: self.job(holder.job)?.run,
                });
            }
        };
        Some(Wait::Request { number: request.ballot.number, environment, lacks })
    }

    fn group_wait(&self, job: &Job) -> Option<Wait> {
        job.waits.then(|| self.wait_for_group(Member::Job { job: job.id })).flatten()
    }

    fn wait_for_group(&self, who: Member) -> Option<Wait> {
        let (key, _) = self.group_of(who)?;
        let group = self.group(&key)?;
        let of = match group.holder {
            Member::Run { run } => self.run(run).map(|run| run.definition.name.clone()),
            Member::Job { job } => {
                let job = self.job(job);
                job.map(|job| format!("{} of {}", job.definition.name, job.run))
            }
        };
        let ahead = group.pending.iter().position(|member| *member == who).unwrap_or(0);
        Some(Wait::Group { who, group: key.1, holder: group.holder, of, ahead })
    }

    /// Why no known agent, connected or not, could ever run jobs with these requirements. `None` if
    /// some agent could.
    fn unplaceable_reason(&self, lane: &Lane) -> Option<Wait> {
        if self.known_agents().any(|agent| could_run(agent, lane)) {
            return None;
        }
        if self.known_agents().next().is_none() {
            return Some(Wait::NoAgent);
        }
        let known: BTreeSet<&String> =
            self.known_agents().flat_map(|agent| &agent.definition.labels).collect();
        if let Some(label) = lane.labels.iter().find(|label| !known.contains(label)) {
            let is_foreign =
                |label: &str| self.is_at(LEVEL_0_2) && label.starts_with(UNTRUSTED_LABEL_PREFIX);
            let alike = known.into_iter().filter(|other| is_foreign(other) == is_foreign(label));
            // Collect more labels than the message shows, because internal labels are filtered out
            // later.
            let known = alike.take(4 * LISTED_MAX).cloned().collect();
            return Some(Wait::NoLabel { label: label.clone(), known });
        }
        let labelled = || self.known_agents().filter(|agent| has_labels(agent, lane));
        if labelled().next().is_none() {
            return Some(Wait::NoLabels { labels: lane.labels.clone() });
        }
        let able: Vec<&Agent> = labelled().filter(|agent| has_kind(agent, lane)).collect();
        let largest = able.iter().map(|agent| agent.definition.resources);
        match (largest.max(), lane.provisioning) {
            (None, Some(kind)) => Some(Wait::NoKind { kind }),
            (largest, _) => Some(Wait::NoResources {
                wanted: lane.resources,
                largest: largest.unwrap_or_default(),
            }),
        }
    }

    /// The wait reason for the project's jobs with these requirements, based on the state of the
    /// agents that could run them.
    fn capacity_wait(
        &self,
        lane: &Lane,
        project: &ProjectName,
        connected: &BTreeSet<(AgentId, Incarnation)>,
        declined: Option<&BTreeMap<AgentId, String>>,
        kept_back: u32,
    ) -> Wait {
        let least = missing_tools::fewest_missing(self, lane, project);
        let (able, restricted): (Vec<&Agent>, Vec<&Agent>) = self
            .known_agents()
            .filter(|agent| {
                missing_tools::count_missing(&lane.labels, &agent.definition.labels) <= least
            })
            .filter(|agent| could_run(agent, lane))
            .partition(|agent| agent.serves(project));
        let names = |agents: &[&Agent]| {
            agents.iter().take(LISTED_MAX).map(|agent| agent.definition.name.clone()).collect()
        };
        let has_left = |agent: &&Agent| agent.retired || agent.shutdown_at > Timestamp::default();
        if able.iter().all(has_left) {
            return match able.is_empty() || !restricted.iter().all(has_left) {
                true => Wait::OtherProject { agents: names(&restricted) },
                false => Wait::Left { agents: names(&able) },
            };
        }
        // An agent that has left may come back, so treat it like a disconnected agent.
        let taking: Vec<&Agent> =
            able.iter().copied().filter(|agent| agent.retired || agent.takes_work()).collect();
        if taking.iter().all(|agent| agent.retired) {
            let there = Vec::from_iter(able.into_iter().filter(|agent| !agent.retired));
            let rest = there.iter().all(|agent| {
                self.free_slots(agent) == agent.definition.slots
                    && agent.shutdown_at == Timestamp::default()
            });
            return Wait::NotAccepting { agents: names(&there), rest };
        }
        let is_here =
            |agent: &&Agent| !agent.retired && connected.contains(&(agent.id, agent.incarnation));
        let here: Vec<&Agent> = taking.iter().copied().filter(is_here).collect();
        if here.is_empty() {
            return Wait::NotConnected { agents: names(&taking) };
        }
        let has_room = |agent: &&Agent| {
            self.free_slots(agent) > kept_back && lane.resources.fits(self.free_resources(agent))
        };
        let room: Vec<&Agent> = here.iter().copied().filter(has_room).collect();
        let why = |agent: &&Agent| declined.and_then(|declined| declined.get(&agent.id));
        if room.iter().any(|agent| why(agent).is_none()) {
            return Wait::InQueue { ahead: 0 };
        }
        if !room.is_empty() {
            let said = |agent: &&Agent| Some((agent.definition.name.clone(), why(agent)?.clone()));
            return Wait::Declined {
                agents: room.iter().filter_map(said).take(LISTED_MAX).collect(),
            };
        }
        Wait::Full { agents: here.len(), ahead: 0, next: None }
    }

    fn known_agents(&self) -> impl Iterator<Item = &Agent> {
        self.agents().filter(|agent| !agent.removed)
    }

    /// Returns how many of the project's queued jobs are ahead of this job and compete for the same
    /// agents, and the first of those jobs. Other projects' jobs are not counted, because projects
    /// take turns.
    fn queue_position(&self, job: &Job) -> (usize, Option<JobId>) {
        let place = QueuePosition::of(job);
        let Some(run) = self.run(job.run) else { return (0, None) };
        let project = &run.definition.request.project;
        let mut ahead = 0;
        let mut first: Option<QueuePosition> = None;
        let own = Lane::of(job);
        let able: Vec<&Agent> =
            self.known_agents().filter(|agent| could_run(agent, &own)).collect();
        let shares = |lane: &Lane| able.iter().any(|agent| could_run(agent, lane));
        let lanes = self
            .index
            .queue
            .iter()
            .filter(|(lane, projects)| projects.contains_key(project) && shares(lane));
        for places in lanes.filter_map(|(_, projects)| projects.get(project)) {
            let before = places.range((Bound::Unbounded, Bound::Excluded(place)));
            for other in before.take(AHEAD_MAX - ahead) {
                ahead += 1;
                first = Some(first.map_or(*other, |first| first.min(*other)));
            }
        }
        (ahead, first.map(|place| place.job))
    }
}

fn has_labels(agent: &Agent, lane: &Lane) -> bool {
    lane.labels.iter().all(|label| agent.definition.labels.contains(label))
}

fn has_kind(agent: &Agent, lane: &Lane) -> bool {
    lane.provisioning.is_none_or(|kind| kind == agent.definition.provisioning)
}
