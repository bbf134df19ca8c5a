//! Simulated clients that submit, watch, cancel and retry runs. They also send duplicate and
//! invalid requests.

use std::collections::BTreeMap;

use steading_core::{Effect, Proposal, Rejection, State};
use steading_model::{Conclusion, Digest, JobId, RunId};

use super::workflow_generator;
use crate::checks::invariants::ensure;
use crate::event_queue::{MS, S, Us};
use crate::network::Peer;
use crate::rpc_calls::{Call, CallResult, Purpose};
use crate::world::{Event, World};

/// A deadline that never passes.
const NO_DEADLINE: Us = Us::MAX;

/// A simulated user who submits workflows.
#[derive(Debug, Default)]
pub(crate) struct Client {
    pub(crate) target: usize,
    pub(crate) calls: BTreeMap<u64, Call>,
    submitted: u64,
    runs: Vec<RunId>,
    seen: BTreeMap<RunId, ObservedRun>,
}

/// The latest state of a run that a client has observed on any replica.
#[derive(Debug, Default)]
struct ObservedRun {
    version: u64,
    /// Number of times the run was retried.
    retries: u32,
    conclusion: Option<Conclusion>,
    ended: BTreeMap<JobId, Conclusion>,
}

impl Client {
    /// Whether the client has no pending calls.
    pub(crate) fn is_idle(&self) -> bool {
        self.calls.is_empty()
    }
}

impl ObservedRun {
    /// Applies changes newer than the last observed version, as a watch does. Fails if a conclusion
    /// changed without a retry.
    fn observe(&mut self, state: &State, id: RunId) -> Result<(), String> {
        let Some(run) = state.run(id).filter(|run| run.version > self.version) else {
            return Ok(());
        };
        if run.retries != self.retries {
            // A retry reopens the run, so discard the conclusions observed so far.
            *self = Self { retries: run.retries, ..Self::default() };
        }
        for job in state.jobs_of_changed_since(id, self.version) {
            let ended = job.outcome().map(|outcome| outcome.conclusion);
            let before = self.ended.get(&job.id).copied();
            ensure(before.is_none() || before == ended, || {
                format!("a watcher saw {} end with {before:?}, and then {ended:?}", job.id)
            })?;
            self.ended.extend(ended.map(|conclusion| (job.id, conclusion)));
        }
        let before = self.conclusion;
        ensure(before.is_none() || before == run.conclusion, || {
            format!("a watcher saw {id} end with {before:?}, and then {:?}", run.conclusion)
        })?;
        (self.version, self.conclusion) = (run.version, run.conclusion);
        Ok(())
    }
}

impl World {
    /// Performs the client's next random action and schedules the one after it.
    pub(crate) fn client(&mut self, client: usize) {
        if !self.injecting_faults {
            return self.cancel_unapproved_runs(client);
        }
        let next = 50 * MS + self.dice.below(2 * S);
        self.queue.push(self.now + next, Event::Client { client });
        self.watch(client);
        self.upgrade();
        if self.promote() {
            return;
        }
        match self.dice.below(10) {
            0 | 1 => return self.cancel_some_run(client),
            2 | 3 => return self.retry_some_run(client),
            _ => (),
        }
        let open = self.audit.state.open_runs().count();
        if open < self.plan.open_runs_max && self.clients[client].calls.len() < 4 {
            self.submit(client);
        }
    }

    fn submit(&mut self, client: usize) {
        self.clients[client].submitted += 1;
        let id = format!("c{client}-{}", self.clients[client].submitted);
        let number = self.dice.below(u64::MAX >> 11);
        let mut run = workflow_generator::new_run(number, &id, self.dice.below(3) as i32);
        if self.options.focus == Some(crate::Focus::Calls) {
            run.submission.hash = workflow_generator::WITH_CALLS;
        }
        let run = self.with_random_trust(run);
        let mut planned = workflow_generator::first_plan(&run.submission);
        let good = !self.dice.chance(1, 12);
        if !good && let Some(job) = planned.jobs.first().cloned() {
            // Make the submission invalid with a duplicate job, which is rejected only after the
            // run is partly admitted.
            planned.jobs.push(job);
        }
        let sealed = !good || self.dice.chance(7, 8);
        let jobs = if sealed { planned.jobs } else { Vec::new() };
        let proposal = Proposal::AdmitRun { run, jobs, sealed, complete: planned.complete };
        let who = Peer::Client(client);
        let times = if self.dice.chance(1, 6) { 2 } else { 1 };
        for _ in 0..times {
            let purpose = Purpose::Submit { id: id.clone(), good };
            self.start_call(who, purpose, proposal.clone(), NO_DEADLINE);
            self.clients[client].target = self.dice.below(self.hosts.len() as u64) as usize;
        }
    }

    /// Reads the client's runs from a random replica, which may lag behind the replica read last
    /// time.
    fn watch(&mut self, client: usize) {
        let replica = self.dice.below(self.hosts.len() as u64) as usize;
        let Some(member) = &self.hosts[replica].member else { return };
        let this = &mut self.clients[client];
        let mut looked = Ok(());
        for run in &this.runs {
            let seen = this.seen.entry(*run).or_default();
            looked = looked.and(seen.observe(member.state(), *run));
        }
        this.seen.retain(|run, _| this.runs.contains(run));
        self.ensure(looked);
    }

    fn cancel_some_run(&mut self, client: usize) {
        let runs = &self.clients[client].runs;
        if runs.is_empty() {
            return;
        }
        let run = runs[self.dice.below(runs.len() as u64) as usize];
        self.number += 1;
        let body = Digest { hash: [2; 32], size: run.counter() };
        let request = workflow_generator::request(&format!("x{client}-{}", self.number), body);
        let proposal = Proposal::CancelRun { run, request, reason: "no more".into() };
        self.start_call(Peer::Client(client), Purpose::Cancel, proposal, NO_DEADLINE);
    }

    /// Retries an unsuccessful run. The client builds the proposal as a leader would, from the
    /// workflow and the run's results.
    fn retry_some_run(&mut self, client: usize) {
        let runs = &self.clients[client].runs;
        let ended = |run: &&RunId| {
            let row = self.audit.state.run(**run);
            row.is_some_and(|row| row.conclusion.is_some_and(|it| it != Conclusion::Success))
        };
        let Some(run) = runs.iter().find(ended).copied() else { return };
        let Some(row) = self.audit.state.run(run) else { return };
        let (revision, again) =
            (row.revision, workflow_generator::keys_to_plan_again(&self.audit.state, row));
        let body = Digest { hash: [3; 32], size: run.counter() };
        let request =
            workflow_generator::request(&format!("r{}-{}", run.counter(), row.retries), body);
        let proposal = Proposal::RetryRun { run, request, revision, again, concurrency: None };
        let times = if self.dice.chance(1, 4) { 2 } else { 1 };
        for _ in 0..times {
            self.start_call(Peer::Client(client), Purpose::Retry, proposal.clone(), NO_DEADLINE);
        }
    }

    pub(crate) fn client_answered(&mut self, client: usize, call: Call, answer: CallResult) {
        match (call.purpose, answer) {
            (Purpose::Submit { id, good }, Ok(effects)) => {
                let admitted = effects.iter().find_map(|effect| match effect {
                    Effect::Admitted { run, .. } => Some(*run),
                    _ => None,
                });
                let Some(run) = admitted else {
                    return self.ensure(Err(format!("`{id}` was accepted without an answer")));
                };
                if !good {
                    return self.ensure(Err(format!("`{id}` is wrong and was accepted")));
                }
                let acknowledged = self.audit.acknowledge(&id, run);
                self.ensure(acknowledged);
                self.admitted(client, id, run, &call.proposal);
            }
            (Purpose::Submit { id, good: true }, Err(rejection)) => {
                self.ensure(Err(format!("`{id}` was refused: {rejection}")));
            }
            (Purpose::Retry, Err(rejection)) => {
                let fine = matches!(
                    rejection,
                    // Another request already retried the run, or retention removed it.
                    Rejection::RunInProgress
                        | Rejection::PlanRevision { .. }
                        | Rejection::NothingToRetry
                        | Rejection::RunUnknown
                );
                if !fine {
                    self.ensure(Err(format!("a retry was refused: {rejection}")));
                }
            }
            (Purpose::Append { id }, Err(rejection)) => {
                let fine = matches!(
                    rejection,
                    Rejection::RunSealed | Rejection::RunEnded | Rejection::RunUnknown
                );
                if !fine {
                    self.ensure(Err(format!("the jobs of `{id}` were refused: {rejection}")));
                }
            }
            _ => (),
        }
    }

    fn admitted(&mut self, client: usize, id: String, run: RunId, proposal: &Proposal) {
        let runs = &mut self.clients[client].runs;
        if !runs.contains(&run) {
            runs.push(run);
            if runs.len() > 8 {
                runs.remove(0);
            }
        }
        if let Proposal::AdmitRun { run: new, sealed: false, .. } = proposal {
            let jobs = workflow_generator::first_plan(&new.submission).jobs;
            let append = Proposal::AppendJobs { run, offset: 0, jobs, sealed: true };
            self.start_call(Peer::Client(client), Purpose::Append { id }, append, NO_DEADLINE);
        }
    }
}
