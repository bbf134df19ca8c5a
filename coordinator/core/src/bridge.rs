//! Bridges: runs that stand for runners of a forge's CI, one job each.
//!
//! What the forge wants is never in the state: a leader asks it. Here is what two leaders must agree on:
//! how many were hired, which of them have begun a job that nobody may repeat, and what is still to be
//! cleared up at the forge.

use std::sync::Arc;

use steading_model::codec::Encode as _;
use steading_model::limits::{BRIDGE_RUNS_MAX, JOBS_PER_PROPOSAL_MAX, NAME_BYTES_MAX, head};
use steading_model::{JobId, ProjectName, Role, RunId, SpiffeId};

use crate::effect::Rejection;
use crate::hiring::{Bridge, ForgeJob, ForgeRunner, Hire, NewBridge, Title};
use crate::level::LEVEL_FOURTH;
use crate::limits::{at_most, one_more, one_more_kept};
use crate::proposal::{Lease, NewJob, NewRun};
use crate::rows::Job;
use crate::state::{State, Turn};

const BRIDGES_MAX: usize = if cfg!(test) { 3 } else { 100 };

/// Hires of all bridges, those that wait for their forge with them.
const HIRES_MAX: usize = if cfg!(test) { 12 } else { 50_000 };

/// Largest bridge with its key and sessions, and largest hire, encoded, bytes.
const BRIDGE_BYTES_MAX: usize = 32 << 10;
const HIRE_BYTES_MAX: usize = 8 << 10;

impl State {
    /// By name, those that are being removed with them.
    pub fn bridges(&self) -> impl Iterator<Item = (&str, &Bridge)> {
        self.bridges.iter().map(|(name, row)| (name.as_str(), row.as_ref()))
    }

    pub fn bridge(&self, name: &str) -> Option<&Bridge> {
        self.bridges.get(&name.to_owned()).map(Arc::as_ref)
    }

    pub fn hire(&self, run: RunId) -> Option<&Hire> {
        self.hires.get(&run).map(Arc::as_ref)
    }

    /// Oldest first, each with its run's job while that is known.
    pub fn hires_of<'a>(
        &'a self,
        bridge: &'a str,
    ) -> impl Iterator<Item = (RunId, &'a Hire, Option<&'a Job>)> {
        let its = self.hires.iter().filter(move |(_, hire)| hire.bridge == bridge);
        its.map(|(run, hire)| (*run, hire.as_ref(), self.jobs_of(*run).next()))
    }

    /// Whether the lease outlasts its agent's silence: its job goes on without any coordinator, and nobody
    /// else would get it. The forge says when it has ended.
    pub fn lease_waits(&self, lease: Lease) -> bool {
        let Some(job) = self.leased_job(lease) else { return false };
        let agent = job.agent.and_then(|agent| self.agent(agent));
        self.hire(job.run).is_some_and(|hire| hire.begun && !hire.spot)
            && agent.is_some_and(|agent| !agent.removed)
            && !self.is_cancelling(lease)
    }

    /// Whether another attempt is of any use, and allowed: a forge's own runner cannot take up a job.
    pub(crate) fn may_begin_again(&self, job: JobId) -> bool {
        let hire = self.job(job).and_then(|job| self.hire(job.run));
        hire.is_none_or(|hire| !hire.begun || (hire.spot && !hire.registration.is_empty()))
    }

    /// In a state from a backup: a task that must not run twice may have begun since.
    pub(crate) fn doubt_hires(&mut self) {
        let tasks = self.hires.iter().filter(|(_, it)| !it.spot && !it.registration.is_empty());
        for (run, hire) in tasks.map(|(run, it)| (*run, Hire::clone(it))).collect::<Vec<_>>() {
            self.hires.put(&run, Hire { begun: true, ..hire });
        }
    }

    /// `bridge`, `runner`: none leaves it as it is.
    pub(crate) fn set_bridge(
        &mut self,
        turn: &Turn,
        name: &str,
        bridge: Option<NewBridge>,
        runner: Option<ForgeRunner>,
    ) -> Result<(), Rejection> {
        self.check_level(LEVEL_FOURTH)?;
        SpiffeId::new("cluster", Role::Client, name).map_err(|_| Rejection::MemberName)?;
        let mut row = match (self.bridge(name).cloned(), bridge) {
            (None, None) => return Err(Rejection::BridgeUnknown),
            (Some(row), None) => row,
            (Some(row), Some(new)) => {
                let old = &row.definition;
                // Runners that it has hired stay on the agents where they are.
                if (old.forge, &old.url, &old.project) != (new.forge, &new.url, &new.project)
                    || old.foreign != new.foreign
                {
                    return Err(Rejection::BridgeDiffers);
                }
                Bridge { definition: Arc::new(new), removed: false, ..row }
            }
            (None, Some(new)) => {
                one_more_kept("bridges", self.bridges.len(), BRIDGES_MAX)?;
                let (definition, sessions) = (Arc::new(new), Default::default());
                Bridge { definition, runner: None, hired: 0, sessions, removed: false }
            }
        };
        let new = Arc::clone(&row.definition);
        self.configure(&new.project)?;
        at_most("number of concurrent runners", new.most as usize, BRIDGE_RUNS_MAX as usize)?;
        for (other, it) in self.bridges().filter(|(other, _)| *other != name) {
            let mut labels = it.definition.labels.keys().chain(it.sessions.keys());
            let taken = labels.find(|label| new.labels.contains_key(*label));
            if let Some(label) = taken.filter(|_| it.definition.url.eq_ignore_ascii_case(&new.url))
            {
                return Err(Rejection::LabelTaken { label: label.clone(), bridge: other.into() });
            }
        }
        // The same files again are no newer.
        let known = row.runner.as_ref().map(|known| known.root);
        if let Some(runner) = runner.filter(|runner| known != Some(runner.root)) {
            row.runner = Some(ForgeRunner { since: turn.now, ..runner });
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

    /// `session`: none forgets it.
    pub(crate) fn note_session(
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

    /// Admits `count` runs of one job each, all alike.
    pub(crate) fn hire_runs(
        &mut self,
        turn: &mut Turn,
        (hire, hired, count): (&Hire, u64, u32),
        run: &NewRun,
        job: &NewJob,
    ) -> Result<(), Rejection> {
        let mut row = self.known_bridge(&hire.bridge)?.clone();
        if row.hired != hired {
            return Err(Rejection::HiredMeanwhile);
        }
        at_most("number of runners to provision", count as usize, JOBS_PER_PROPOSAL_MAX)?;
        at_most("size in bytes of the runner job", hire.to_bytes().len(), HIRE_BYTES_MAX)?;
        if hire.registration.is_empty() {
            if row.removed {
                return Err(Rejection::BridgeUnknown);
            }
            let open = |job: &Option<&Job>| job.is_some_and(|job| job.outcome().is_none());
            let open = self.hires_of(&hire.bridge).filter(|(.., job)| open(job)).count();
            let most = row.definition.most as usize;
            at_most("number of concurrent runners", open + count as usize, most)?;
        } else {
            // The forge has given this job away already: it is taken, whatever has changed since.
            row.sessions.remove(&hire.label);
        }
        row.hired += u64::from(count);
        for _ in 0..count {
            one_more(
                "runner jobs whose result has not been reported to the forge",
                self.hires.len(),
                HIRES_MAX,
            )?;
            self.check_new_run(turn, run)?;
            let id = self.begin_run(turn, run.clone(), vec![job.clone()], (true, true))?;
            self.hires.put(&id, hire.clone());
        }
        self.put_bridge(&hire.bridge, row)
    }

    /// Only the first word on whose job it is counts: a later one could be the job's own.
    pub(crate) fn begin_hire(
        &mut self,
        turn: &Turn,
        lease: Lease,
        job: Option<ForgeJob>,
        title: Option<Title>,
    ) -> Result<(), Rejection> {
        let run = self.leased_job(lease).ok_or(Rejection::LeaseStale)?.run;
        let row = self.hire(run).ok_or(Rejection::BridgeUnknown)?.clone();
        if row.begun {
            return Ok(());
        }
        let row = Hire { job: row.job.or(job), begun: true, ..row };
        at_most("size in bytes of the runner job", row.to_bytes().len(), HIRE_BYTES_MAX)?;
        self.hires.put(&run, row);
        if let Some(Title { name, link }) = title {
            let [name, file] = [name, link].map(|text| head(&text, NAME_BYTES_MAX).to_owned());
            self.edit_run(turn, run, |run| {
                let definition = NewRun { name, file, ..NewRun::clone(&run.definition) };
                run.definition = Arc::new(definition);
            });
        }
        Ok(())
    }

    /// Those whose runs go on are passed over.
    pub(crate) fn settle_hires(&mut self, runs: &[RunId]) -> Result<(), Rejection> {
        self.check_level(LEVEL_FOURTH)?;
        at_most("number of runner jobs to report", runs.len(), JOBS_PER_PROPOSAL_MAX)?;
        for run in runs {
            let is_over = self.run(*run).is_none_or(|run| run.has_ended());
            if let Some(hire) = self.hire(*run).filter(|_| is_over) {
                let name = hire.bridge.clone();
                self.hires.set(run, None);
                if let Some(row) = self.bridge(&name).filter(|row| row.removed).cloned() {
                    self.put_bridge(&name, row)?;
                }
            }
        }
        Ok(())
    }

    fn known_bridge(&self, name: &str) -> Result<&Bridge, Rejection> {
        self.check_level(LEVEL_FOURTH)?;
        self.bridge(name).ok_or(Rejection::BridgeUnknown)
    }

    fn put_bridge(&mut self, name: &str, row: Bridge) -> Result<(), Rejection> {
        at_most(
            "size in bytes of the bridge's settings and key",
            row.to_bytes().len(),
            BRIDGE_BYTES_MAX,
        )?;
        let goes = row.removed && row.sessions.is_empty() && self.hires_of(name).next().is_none();
        self.bridges.set(&name.to_owned(), (!goes).then(|| Arc::new(row)));
        Ok(())
    }
}
