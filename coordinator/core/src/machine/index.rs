//! Secondary indexes over the rows.
//!
//! Indexes are never stored. Each index depends only on the rows, and is updated from the old and
//! new value of every row written. Undoing a write and loading the state from disk can therefore
//! use the same update code.

use imbl::{OrdMap, OrdSet};
use steading_model::limits::PRIORITY_STEP_MS;
use steading_model::{
    AgentId, JobId, Principal, ProjectName, Provisioning, Resources, RunId, Spot, Timestamp, Trust,
};

use crate::forge::rows::{Event, EventKey};
use crate::machine::proposal::Lease;
use crate::machine::rows::{
    Agent, AppliedRequest, Claim, ClaimKey, Job, JobStatus, RequestKey, Run, Waiter,
};
use crate::projects::rows::{Limits, Project};

/// The cap on a job's fairness penalty, which delays the job in the queue by one minute for each
/// job ahead of it in the same run. The cap is in jobs, and equals one day.
const AHEAD_MAX: u32 = 1_440;

/// One client's use of the tables that all clients share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClientUsage {
    /// The client's runs in progress.
    pub(crate) runs: usize,
    /// The jobs and artifacts of those runs.
    pub(crate) rows: usize,
    /// The client's remembered request IDs.
    pub(crate) requests: usize,
}

impl ClientUsage {
    /// The usage of one run, which is zero once the run has ended.
    pub(crate) fn of(run: &Run) -> Self {
        if run.has_ended() {
            return Self::default();
        }
        Self { runs: 1, rows: run.rows(), requests: 0 }
    }

    pub(crate) fn replace(&mut self, old: Self, new: Self) {
        self.runs = self.runs + new.runs - old.runs;
        self.rows = self.rows + new.rows - old.rows;
        self.requests = self.requests + new.requests - old.requests;
    }
}

/// A project's current use of the farm.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// All retained runs, whether finished or not.
    pub runs: u32,
    /// The retained runs that have finished.
    pub finished: u32,
    /// The jobs and artifacts of the finished runs.
    pub finished_rows: u32,
    /// Jobs that wait for an agent or a concurrency group. Index 1 counts the jobs of untrusted
    /// runs, and index 0 counts all other jobs.
    pub queued: [u32; 2],
    /// Leased jobs, indexed like `queued`.
    pub leased: [u32; 2],
    /// The project's remembered request IDs.
    pub requests: u32,
}

impl Load {
    fn of(run: &Run) -> Self {
        let (ended, trust_index) =
            (u32::from(run.has_ended()), trust_index(run.definition.trust()));
        let finished_rows = ended * run.rows() as u32;
        let mut load = Self { runs: 1, finished: ended, finished_rows, ..Self::default() };
        (load.queued[trust_index], load.leased[trust_index]) =
            (run.counts.queued(), run.counts.leased);
        load
    }

    fn replace(&mut self, old: Self, new: Self) {
        // Use wrapping arithmetic, because a corrupt on-disk state can contain any values.
        let sum = |all: u32, old, new| all.wrapping_add(new).wrapping_sub(old);
        self.runs = sum(self.runs, old.runs, new.runs);
        self.finished = sum(self.finished, old.finished, new.finished);
        self.finished_rows = sum(self.finished_rows, old.finished_rows, new.finished_rows);
        self.requests = sum(self.requests, old.requests, new.requests);
        for trust_index in 0..2 {
            self.queued[trust_index] =
                sum(self.queued[trust_index], old.queued[trust_index], new.queued[trust_index]);
            self.leased[trust_index] =
                sum(self.leased[trust_index], old.leased[trust_index], new.leased[trust_index]);
        }
    }
}

/// The index for this trust level in the `queued` and `leased` arrays of a [`Load`].
pub(crate) fn trust_index(trust: Trust) -> usize {
    usize::from(trust == Trust::Foreign)
}

/// A group of queued jobs with identical placement requirements. If the first job of a lane cannot
/// be placed, no job of the lane can.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Lane {
    pub(crate) labels: Vec<String>,
    pub(crate) resources: Resources,
    /// The required machine type (spot or on-demand), or `None` if either is acceptable.
    pub(crate) provisioning: Option<Provisioning>,
    /// The run and job key of a matrix with `max-parallel`. The jobs of each such matrix form their
    /// own lane, so that reaching the limit blocks no other jobs.
    pub(crate) bounded: Option<(RunId, String)>,
}

impl Lane {
    pub(crate) fn of(job: &Job) -> Self {
        let definition = &job.definition;
        let bounded = definition.max_parallel > 0;
        Self {
            labels: definition.labels.clone(),
            resources: job.resources(),
            provisioning: match definition.spot {
                Some(Spot::Only) => Some(Provisioning::Spot),
                Some(Spot::Never) => Some(Provisioning::OnDemand),
                Some(Spot::Prefer) | None => None,
            },
            bounded: bounded.then(|| (job.run, definition.key.clone())),
        }
    }
}

/// A job's sort key in the queue. The key is fixed while the job waits. All jobs age at the same
/// rate, so aging needs no updates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueuePosition {
    /// The job's effective queue time, in milliseconds. Each priority step moves this time
    /// [`PRIORITY_STEP_MS`] earlier. Each unfinished job ahead in the same run moves it later by
    /// the same amount. A small run is thus interleaved with a large run, and no job starves.
    pub(crate) effective_ms: i64,
    pub(crate) job: JobId,
}

impl QueuePosition {
    pub(crate) fn of(job: &Job) -> Self {
        let queued = i64::try_from(job.queued.as_ms()).unwrap_or(i64::MAX);
        let steps = i64::from(job.priority) - i64::from(job.fairness_penalty.min(AHEAD_MAX));
        let head_start = steps.saturating_mul(PRIORITY_STEP_MS);
        Self { effective_ms: queued.saturating_sub(head_start), job: job.id }
    }
}

/// The slots and resources that an agent's leases use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) slots: u32,
    /// The sums use 64 bits so that they cannot overflow. Leases normally fit the agent's capacity,
    /// but a corrupt on-disk state may exceed it.
    pub(crate) cpu_milli: u64,
    pub(crate) memory_mib: u64,
}

impl Usage {
    fn add(&mut self, job: &Job) {
        let taken = job.resources();
        self.slots += 1;
        self.cpu_milli += u64::from(taken.cpu_milli);
        self.memory_mib += u64::from(taken.memory_mib);
    }

    fn remove(&mut self, job: &Job) {
        let taken = job.resources();
        self.slots -= 1;
        self.cpu_milli -= u64::from(taken.cpu_milli);
        self.memory_mib -= u64::from(taken.memory_mib);
    }
}

/// Whether a lease executes a cacheable action or waits for another lease to execute it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClaimRole {
    Holds,
    /// The lease waits at this position in the claim's queue.
    Waits(u64),
}

/// Determines which run indexes contain a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RunPhase {
    Unsealed,
    Open,
    Finished,
}

impl RunPhase {
    const fn of(run: &Run) -> Self {
        match (run.has_ended(), run.sealed) {
            (true, _) => Self::Finished,
            (false, true) => Self::Open,
            (false, false) => Self::Unsealed,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Index {
    /// The jobs that are ready for an agent: their runs are fully submitted, and they wait for no
    /// concurrency group. Jobs are grouped by placement requirements and then by project, because
    /// projects take turns.
    pub(crate) queue: OrdMap<Lane, OrdMap<ProjectName, OrdSet<QueuePosition>>>,
    pub(crate) queue_len: usize,
    /// Queued jobs that wait, or will wait, for a concurrency group or an environment.
    pub(crate) waiting: OrdSet<(RunId, JobId)>,
    pub(crate) jobs_by_run: OrdSet<(RunId, JobId)>,
    pub(crate) jobs_by_version: OrdSet<(RunId, u64, JobId)>,
    pub(crate) legs: OrdMap<(RunId, String, u32), JobId>,
    pub(crate) leases: OrdSet<(AgentId, JobId)>,
    pub(crate) usage: OrdMap<AgentId, Usage>,
    /// The number of leases that each agent holds, per project.
    pub(crate) leases_by_project: OrdMap<AgentId, OrdMap<ProjectName, u32>>,
    pub(crate) agents_by_name: OrdMap<String, AgentId>,
    /// Each client's use of the shared tables. Clients with no usage have no entry.
    pub(crate) shares: OrdMap<Principal, ClientUsage>,
    /// The total usage of all clients.
    pub(crate) shared: ClientUsage,
    /// Runs in progress.
    pub(crate) open: OrdSet<RunId>,
    /// Runs whose submission is not complete yet, oldest first.
    pub(crate) unsealed: OrdSet<(Timestamp, RunId)>,
    /// Finished runs, sorted by finish time.
    pub(crate) finished: OrdSet<(Timestamp, RunId)>,
    /// Finished runs, sorted by project and then by finish time.
    pub(crate) finished_of: OrdSet<(ProjectName, Timestamp, RunId)>,
    /// Each project's load. Projects with no load have no entry.
    pub(crate) loads: OrdMap<ProjectName, Load>,
    /// Projects that limit their slots or their retained runs, or that are being removed. The flag
    /// is true for a project that is being removed.
    pub(crate) limited: OrdMap<ProjectName, (Limits, bool)>,
    pub(crate) requests_by_age: OrdSet<(Timestamp, RequestKey)>,
    pub(crate) claims_by_lease: OrdMap<Lease, OrdMap<ClaimKey, ClaimRole>>,
    pub(crate) open_events: OrdSet<EventKey>,
}

impl Index {
    /// Updates the indexes after a run's row changed. [`Index::set_queued`] maintains the queue
    /// entries of the run's jobs.
    pub(crate) fn run(&mut self, old: Option<&Run>, new: Option<&Run>) {
        if let Some(run) = new.or(old) {
            let shares =
                [old, new].map(|run| run.map_or_else(ClientUsage::default, ClientUsage::of));
            self.share(&run.definition.request.principal, shares);
            let loads = [old, new].map(|run| run.map_or_else(Load::default, Load::of));
            self.load(project_of(run), loads);
        }
        if old.map(RunPhase::of) == new.map(RunPhase::of) {
            return;
        }
        if let Some(run) = old {
            match RunPhase::of(run) {
                RunPhase::Unsealed => {
                    self.unsealed.remove(&(run.created, run.id));
                    self.open.remove(&run.id);
                }
                RunPhase::Open => {
                    self.open.remove(&run.id);
                }
                RunPhase::Finished => {
                    self.finished.remove(&(run.finished, run.id));
                    self.finished_of.remove(&(project_of(run).clone(), run.finished, run.id));
                }
            }
        }
        if let Some(run) = new {
            match RunPhase::of(run) {
                RunPhase::Unsealed => {
                    self.unsealed.insert((run.created, run.id));
                    self.open.insert(run.id);
                }
                RunPhase::Open => {
                    self.open.insert(run.id);
                }
                RunPhase::Finished => {
                    self.finished.insert((run.finished, run.id));
                    self.finished_of.insert((project_of(run).clone(), run.finished, run.id));
                }
            }
        }
    }

    /// Updates a client's usage with one row's old and new contribution.
    fn share(&mut self, client: &Principal, [old, new]: [ClientUsage; 2]) {
        if old == new {
            return;
        }
        self.shared.replace(old, new);
        let mut share = self.shares.get(client).copied().unwrap_or_default();
        share.replace(old, new);
        if share == ClientUsage::default() {
            self.shares.remove(client);
        } else {
            self.shares.insert(client.clone(), share);
        }
    }

    /// Updates a project's load with one row's old and new contribution.
    fn load(&mut self, project: &ProjectName, [old, new]: [Load; 2]) {
        if old == new {
            return;
        }
        let load = self.loads.entry(project.clone()).or_default();
        load.replace(old, new);
        if *load == Load::default() {
            self.loads.remove(project);
        }
    }

    /// Updates the indexes after a project's row changed.
    pub(crate) fn project(&mut self, name: &ProjectName, row: Option<&Project>) {
        match row.filter(|it| it.removed || it.limits.slots > 0 || it.limits.kept > 0) {
            Some(row) => self.limited.insert(name.clone(), (row.limits, row.removed)),
            None => self.limited.remove(name),
        };
    }

    /// Updates the indexes after an event's row changed.
    pub(crate) fn event(&mut self, key: EventKey, row: Option<&Event>) {
        match row.is_some_and(Event::is_open) {
            true => self.open_events.insert(key),
            false => self.open_events.remove(&key),
        };
    }

    /// Updates the indexes after a job's row changed. `run` is the job's run.
    pub(crate) fn job(&mut self, old: Option<&Job>, new: Option<&Job>, run: Option<&Run>) {
        if let Some(job) = old {
            self.jobs_by_version.remove(&(job.run, job.version, job.id));
            self.leave(job, run);
        }
        if let Some(job) = new {
            self.jobs_by_version.insert((job.run, job.version, job.id));
            self.enter(job, run);
        }
        match (old, new) {
            (None, Some(job)) => {
                self.jobs_by_run.insert((job.run, job.id));
                self.legs.insert(leg(job), job.id);
            }
            (Some(job), None) => {
                self.jobs_by_run.remove(&(job.run, job.id));
                self.legs.remove(&leg(job));
            }
            (None, None) | (Some(_), Some(_)) => {}
        }
    }

    fn enter(&mut self, job: &Job, run: Option<&Run>) {
        match job.status {
            JobStatus::Queued if job.waits => {
                self.waiting.insert((job.run, job.id));
            }
            JobStatus::Queued => {
                if let Some(run) = run.filter(|run| run.is_started()) {
                    self.set_queued(job, run, true);
                }
            }
            JobStatus::Leased { agent, .. } => {
                self.leases.insert((agent, job.id));
                self.usage.entry(agent).or_default().add(job);
                if let Some(run) = run {
                    let served = self.leases_by_project.entry(agent).or_default();
                    *served.entry(project_of(run).clone()).or_default() += 1;
                }
            }
            JobStatus::Done { .. } => {}
        }
    }

    fn leave(&mut self, job: &Job, run: Option<&Run>) {
        match job.status {
            JobStatus::Queued if job.waits => {
                self.waiting.remove(&(job.run, job.id));
            }
            JobStatus::Queued => {
                if let Some(run) = run.filter(|run| run.is_started()) {
                    self.set_queued(job, run, false);
                }
            }
            JobStatus::Leased { agent, .. } => {
                self.leases.remove(&(agent, job.id));
                if let Some(run) = run {
                    self.decrement_project_leases(agent, project_of(run));
                }
                if let Some(usage) = self.usage.get_mut(&agent) {
                    usage.remove(job);
                    if usage.slots == 0 {
                        self.usage.remove(&agent);
                    }
                }
            }
            JobStatus::Done { .. } => {}
        }
    }

    fn decrement_project_leases(&mut self, agent: AgentId, project: &ProjectName) {
        let Some(served) = self.leases_by_project.get_mut(&agent) else { return };
        if let Some(leases) = served.get_mut(project) {
            *leases -= 1;
            if *leases == 0 {
                served.remove(project);
            }
        }
        if served.is_empty() {
            self.leases_by_project.remove(&agent);
        }
    }

    /// Adds a job to the queue, or removes it.
    pub(crate) fn set_queued(&mut self, job: &Job, run: &Run, queued: bool) {
        let (lane, project) = (Lane::of(job), project_of(run));
        if queued {
            let places = self.queue.entry(lane).or_default().entry(project.clone()).or_default();
            places.insert(QueuePosition::of(job));
            self.queue_len += 1;
            return;
        }
        let Some(projects) = self.queue.get_mut(&lane) else { return };
        if let Some(places) = projects.get_mut(project) {
            if places.remove(&QueuePosition::of(job)).is_some() {
                self.queue_len -= 1;
            }
            if places.is_empty() {
                projects.remove(project);
            }
        }
        if projects.is_empty() {
            self.queue.remove(&lane);
        }
    }

    pub(crate) fn agent(&mut self, old: Option<&Agent>, new: Option<&Agent>) {
        if let Some(agent) = old {
            self.agents_by_name.remove(&agent.definition.name);
        }
        if let Some(agent) = new {
            self.agents_by_name.insert(agent.definition.name.clone(), agent.id);
        }
    }

    pub(crate) fn claim(&mut self, key: &ClaimKey, old: Option<&Claim>, new: Option<&Claim>) {
        self.set_claim_role(key, old.map(|claim| claim.holder), None);
        self.set_claim_role(key, new.map(|claim| claim.holder), Some(ClaimRole::Holds));
    }

    pub(crate) fn waiter(
        &mut self,
        (key, place): &(ClaimKey, u64),
        old: Option<&Waiter>,
        new: Option<&Waiter>,
    ) {
        self.set_claim_role(key, old.map(|waiter| waiter.lease), None);
        self.set_claim_role(key, new.map(|waiter| waiter.lease), Some(ClaimRole::Waits(*place)));
    }

    fn set_claim_role(&mut self, key: &ClaimKey, lease: Option<Lease>, part: Option<ClaimRole>) {
        let Some(lease) = lease else { return };
        if let Some(part) = part {
            self.claims_by_lease.entry(lease).or_default().insert(key.clone(), part);
        } else if let Some(parts) = self.claims_by_lease.get_mut(&lease) {
            parts.remove(key);
            if parts.is_empty() {
                self.claims_by_lease.remove(&lease);
            }
        }
    }

    pub(crate) fn request(
        &mut self,
        key: &RequestKey,
        old: Option<&AppliedRequest>,
        new: Option<&AppliedRequest>,
    ) {
        let share =
            |row: Option<_>| ClientUsage { requests: row.iter().count(), ..ClientUsage::default() };
        self.share(&key.1, [share(old), share(new)]);
        let load = |row: Option<_>| Load { requests: row.is_some().into(), ..Load::default() };
        self.load(&key.0, [load(old), load(new)]);
        if let Some(answered) = old {
            self.requests_by_age.remove(&(answered.at, key.clone()));
        }
        if let Some(answered) = new {
            self.requests_by_age.insert((answered.at, key.clone()));
        }
    }
}

fn project_of(run: &Run) -> &ProjectName {
    &run.definition.request.project
}

fn leg(job: &Job) -> (RunId, String, u32) {
    (job.run, job.definition.key.clone(), job.definition.leg)
}
