//! Bridges, which provide ephemeral runners to a forge's CI system. Each runner is a run with one
//! job.
//!
//! The state does not track the forge's demand for runners, because the leader can query the forge.
//! It holds only what successive leaders must agree on: how many runners were provisioned, which
//! runners have started a job that must not be repeated, and what still needs cleaning up on the
//! forge.

use std::sync::Arc;

use steading_model::codec::Encode as _;
use steading_model::limits::{
    BRIDGE_RUNS_MAX, JOBS_PER_PROPOSAL_MAX, NAME_BYTES_MAX, truncate_utf8,
};
use steading_model::{JobId, ProjectName, Role, RunId, SpiffeId};

use crate::forge::bridge_rows::{
    Bridge, EphemeralRunner, ForgeJob, ForgeRunner, NewBridge, RunnerTitle,
};
use crate::machine::effect::Rejection;
use crate::machine::limits::{at_most, check_capacity, check_permanent_capacity};
use crate::machine::proposal::{Lease, NewJob, NewRun};
use crate::machine::rows::Job;
use crate::machine::state::{ApplyContext, State};

const BRIDGES_MAX: usize = if cfg!(test) { 3 } else { 100 };

/// Maximum number of ephemeral runners across all bridges, including finished runners that await
/// cleanup on their forge.
const EPHEMERAL_RUNNERS_MAX: usize = if cfg!(test) { 12 } else { 50_000 };

/// Maximum encoded sizes, in bytes, of a bridge (including its key and sessions) and of an
/// ephemeral runner.
const BRIDGE_BYTES_MAX: usize = 32 << 10;
const EPHEMERAL_RUNNER_BYTES_MAX: usize = 8 << 10;

impl State {
    /// All bridges, sorted by name, including bridges that are being removed.
    pub fn bridges(&self) -> impl Iterator<Item = (&str, &Bridge)> {
        self.bridges.iter().map(|(name, row)| (name.as_str(), row.as_ref()))
    }

    pub fn bridge(&self, name: &str) -> Option<&Bridge> {
        self.bridges.get(&name.to_owned()).map(Arc::as_ref)
    }

    pub fn ephemeral_runner(&self, run: RunId) -> Option<&EphemeralRunner> {
        self.ephemeral_runners.get(&run).map(Arc::as_ref)
    }

    /// The bridge's ephemeral runners, oldest first, each with its job if the run still exists.
    pub fn ephemeral_runners_of<'a>(
        &'a self,
        bridge: &'a str,
    ) -> impl Iterator<Item = (RunId, &'a EphemeralRunner, Option<&'a Job>)> {
        let its = self.ephemeral_runners.iter().filter(move |(_, hire)| hire.bridge == bridge);
        its.map(|(run, hire)| (*run, hire.as_ref(), self.jobs_of(*run).next()))
    }

    /// Whether the lease stays valid when its agent stops sending heartbeats.
    ///
    /// A forge job keeps running without a coordinator and cannot move to another agent. The forge
    /// reports when the job has ended.
    pub fn lease_survives_disconnect(&self, lease: Lease) -> bool {
        let Some(job) = self.leased_job(lease) else { return false };
        let agent = job.agent.and_then(|agent| self.agent(agent));
        self.ephemeral_runner(job.run).is_some_and(|hire| hire.begun && !hire.spot)
            && agent.is_some_and(|agent| !agent.removed)
            && !self.is_cancelling(lease)
    }

    /// Whether an ephemeral runner's job may get another attempt. Once the forge's job has started,
    /// two conditions apply. Its label must allow spot machines. The farm must also execute the job
    /// itself, because the forge's own runner software cannot resume a job.
    pub(crate) fn may_restart_runner_job(&self, job: JobId) -> bool {
        let hire = self.job(job).and_then(|job| self.ephemeral_runner(job.run));
        hire.is_none_or(|hire| !hire.begun || (hire.spot && !hire.registration.is_empty()))
    }

    /// After a restore, marks non-repeatable forge jobs as started, because they may have started
    /// since the backup.
    pub(crate) fn mark_runners_started(&mut self) {
        let tasks =
            self.ephemeral_runners.iter().filter(|(_, it)| !it.spot && !it.registration.is_empty());
        for (run, hire) in
            tasks.map(|(run, it)| (*run, EphemeralRunner::clone(it))).collect::<Vec<_>>()
        {
            self.ephemeral_runners.put(&run, EphemeralRunner { begun: true, ..hire });
        }
    }

    /// Creates or updates a bridge. `None` for `bridge` or `runner` keeps the current value.
    pub(crate) fn set_bridge(
        &mut self,
        ctx: &ApplyContext,
        name: &str,
        bridge: Option<NewBridge>,
        runner: Option<ForgeRunner>,
    ) -> Result<(), Rejection> {
        SpiffeId::new("cluster", Role::Client, name).map_err(|_| Rejection::MemberName)?;
        let mut row = match (self.bridge(name).cloned(), bridge) {
            (None, None) => return Err(Rejection::BridgeUnknown),
            (Some(row), None) => row,
            (Some(row), Some(new)) => {
                let old = &row.definition;
                // These settings cannot change, because existing runners stay on their current
                // agents.
                if (old.forge, &old.url, &old.project) != (new.forge, &new.url, &new.project)
                    || old.foreign != new.foreign
                {
                    return Err(Rejection::BridgeDiffers);
                }
                Bridge { definition: Arc::new(new), removed: false, ..row }
            }
            (None, Some(new)) => {
                check_permanent_capacity("bridges", self.bridges.len(), BRIDGES_MAX)?;
                let (definition, sessions) = (Arc::new(new), Default::default());
                Bridge { definition, runner: None, provisioned: 0, sessions, removed: false }
            }
        };
        let new = Arc::clone(&row.definition);
        self.mark_configured(&new.project)?;
        at_most(
            "number of concurrent runners",
            new.max_runners as usize,
            BRIDGE_RUNS_MAX as usize,
        )?;
        for (other, it) in self.bridges().filter(|(other, _)| *other != name) {
            let mut labels = it.definition.labels.keys().chain(it.sessions.keys());
            let taken = labels.find(|label| new.labels.contains_key(*label));
            if let Some(label) = taken.filter(|_| it.definition.url.eq_ignore_ascii_case(&new.url))
            {
                return Err(Rejection::LabelTaken { label: label.clone(), bridge: other.into() });
            }
        }
        // Uploading the same runner files again does not update their timestamp.
        let known = row.runner.as_ref().map(|known| known.root);
        if let Some(runner) = runner.filter(|runner| known != Some(runner.root)) {
            row.runner = Some(ForgeRunner { since: ctx.now, ..runner });
        }
        self.put_bridge(name, row)
    }

    pub(crate) fn remove_bridge(&mut self, name: &str) -> Result<(), Rejection> {
        let row = self.known_bridge(name)?.clone();
        self.put_bridge(name, Bridge { removed: true, ..row })
    }

    pub(crate) fn remove_bridges_of(&mut self, project: &ProjectName) -> Result<(), Rejection> {
        let its = self.bridges().filter(|(_, it)| it.definition.project.name == *project);
        let its: Vec<String> = its.map(|(name, _)| name.to_owned()).collect();
        its.iter().try_for_each(|name| self.remove_bridge(name))
    }

    /// Stores the forge session for a label, or removes it if `session` is `None`.
    pub(crate) fn set_bridge_session(
        &mut self,
        name: &str,
        label: String,
        session: Option<Vec<u8>>,
    ) -> Result<(), Rejection> {
        let mut row = self.known_bridge(name)?.clone();
        row.sessions.remove(&label);
        row.sessions.extend(session.map(|session| (label, session)));
        self.put_bridge(name, row)
    }

    /// Admits `count` identical runs, each with one runner job.
    pub(crate) fn provision_runners(
        &mut self,
        ctx: &mut ApplyContext,
        (hire, hired, count): (&EphemeralRunner, u64, u32),
        run: &NewRun,
        job: &NewJob,
    ) -> Result<(), Rejection> {
        let mut row = self.known_bridge(&hire.bridge)?.clone();
        if row.provisioned != hired {
            return Err(Rejection::ProvisionedCountStale);
        }
        at_most("number of runners to provision", count as usize, JOBS_PER_PROPOSAL_MAX)?;
        at_most(
            "size in bytes of the runner job",
            hire.to_bytes().len(),
            EPHEMERAL_RUNNER_BYTES_MAX,
        )?;
        if hire.registration.is_empty() {
            if row.removed {
                return Err(Rejection::BridgeUnknown);
            }
            let open = |job: &Option<&Job>| job.is_some_and(|job| job.outcome().is_none());
            let open =
                self.ephemeral_runners_of(&hire.bridge).filter(|(.., job)| open(job)).count();
            let most = row.definition.max_runners as usize;
            at_most("number of concurrent runners", open + count as usize, most)?;
        } else {
            // The forge has already assigned this job to the farm, so accept it even if the bridge
            // has since been removed or is full.
            row.sessions.remove(&hire.label);
        }
        row.provisioned += u64::from(count);
        for _ in 0..count {
            check_capacity(
                "runner jobs whose result has not been reported to the forge",
                self.ephemeral_runners.len(),
                EPHEMERAL_RUNNERS_MAX,
            )?;
            self.check_new_run(ctx, run)?;
            let id = self.begin_run(ctx, run.clone(), vec![job.clone()], (true, true))?;
            self.ephemeral_runners.put(&id, hire.clone());
        }
        self.put_bridge(&hire.bridge, row)
    }

    /// Records that a runner has started a forge job. Only the first report counts, because the job
    /// itself could send a later report.
    pub(crate) fn begin_runner_job(
        &mut self,
        ctx: &ApplyContext,
        lease: Lease,
        job: Option<ForgeJob>,
        title: Option<RunnerTitle>,
    ) -> Result<(), Rejection> {
        let run = self.leased_job(lease).ok_or(Rejection::LeaseStale)?.run;
        let row = self.ephemeral_runner(run).ok_or(Rejection::BridgeUnknown)?.clone();
        if row.begun {
            return Ok(());
        }
        let row = EphemeralRunner { job: row.job.or(job), begun: true, ..row };
        at_most(
            "size in bytes of the runner job",
            row.to_bytes().len(),
            EPHEMERAL_RUNNER_BYTES_MAX,
        )?;
        self.ephemeral_runners.put(&run, row);
        if let Some(RunnerTitle { name, link }) = title {
            let [name, file] =
                [name, link].map(|text| truncate_utf8(&text, NAME_BYTES_MAX).to_owned());
            self.edit_run(ctx, run, |run| {
                let definition = NewRun { name, file, ..NewRun::clone(&run.definition) };
                run.definition = Arc::new(definition);
            });
        }
        Ok(())
    }

    /// Removes ephemeral runners that have been cleaned up on the forge. Skips runners whose runs
    /// are still in progress.
    pub(crate) fn settle_runners(&mut self, runs: &[RunId]) -> Result<(), Rejection> {
        at_most("number of runner jobs to report", runs.len(), JOBS_PER_PROPOSAL_MAX)?;
        for run in runs {
            let is_over = self.run(*run).is_none_or(|run| run.has_ended());
            if let Some(hire) = self.ephemeral_runner(*run).filter(|_| is_over) {
                let name = hire.bridge.clone();
                self.ephemeral_runners.set(run, None);
                if let Some(row) = self.bridge(&name).filter(|row| row.removed).cloned() {
                    self.put_bridge(&name, row)?;
                }
            }
        }
        Ok(())
    }

    fn known_bridge(&self, name: &str) -> Result<&Bridge, Rejection> {
        self.bridge(name).ok_or(Rejection::BridgeUnknown)
    }

    fn put_bridge(&mut self, name: &str, row: Bridge) -> Result<(), Rejection> {
        at_most(
            "size in bytes of the bridge's settings and key",
            row.to_bytes().len(),
            BRIDGE_BYTES_MAX,
        )?;
        let goes = row.removed
            && row.sessions.is_empty()
            && self.ephemeral_runners_of(name).next().is_none();
        self.bridges.set(&name.to_owned(), (!goes).then(|| Arc::new(row)));
        Ok(())
    }
}
