//! Write methods for the indexed tables. Each method updates the index together with the row.

use std::sync::Arc;

use steading_model::{AgentId, JobId, RunId};

use crate::machine::rows::{Agent, AppliedRequest, Claim, ClaimKey, Job, RequestKey, Run, Waiter};
use crate::machine::state::{ApplyContext, State};

impl State {
    pub(crate) fn reindex_run(&mut self, id: RunId, old: Option<&Run>, new: Option<&Run>) {
        self.index.run(old, new);
        let was = old.is_some_and(Run::is_started);
        let is = new.is_some_and(Run::is_started);
        if let Some(run) = new.or(old).filter(|_| was != is) {
            let ids: Vec<JobId> = self.job_ids(id).collect();
            for job in ids.iter().filter_map(|job| self.jobs.get(job)) {
                if job.is_queued() && !job.waits {
                    self.index.set_queued(job, run, is);
                }
            }
        }
    }

    pub(crate) fn set_run(&mut self, ctx: &ApplyContext, id: RunId, row: Option<Run>) {
        let new = row.map(|row| Arc::new(Run { version: ctx.version, ..row }));
        let old = self.runs.set(&id, new.clone());
        self.reindex_run(id, old.as_deref(), new.as_deref());
    }

    /// Edits a run's row. Does nothing if the run does not exist.
    pub(crate) fn edit_run(&mut self, ctx: &ApplyContext, id: RunId, edit: impl FnOnce(&mut Run)) {
        if let Some(run) = self.runs.get(&id) {
            let mut row = Run::clone(run);
            edit(&mut row);
            self.set_run(ctx, id, Some(row));
        }
    }

    pub(crate) fn set_job(&mut self, ctx: &ApplyContext, id: JobId, row: Option<Job>) {
        let new = row.map(|row| Arc::new(Job { version: ctx.version, ..row }));
        let old = self.jobs.set(&id, new.clone());
        let run = new.as_ref().or(old.as_ref()).and_then(|job| self.runs.get(&job.run));
        self.index.job(old.as_deref(), new.as_deref(), run.map(Arc::as_ref));
    }

    /// Edits a job's row. Does nothing if the job does not exist.
    pub(crate) fn edit_job(&mut self, ctx: &ApplyContext, id: JobId, edit: impl FnOnce(&mut Job)) {
        if let Some(job) = self.jobs.get(&id) {
            let mut row = Job::clone(job);
            edit(&mut row);
            self.set_job(ctx, id, Some(row));
        }
    }

    pub(crate) fn set_agent(&mut self, id: AgentId, row: Option<Agent>) {
        let new = row.map(Arc::new);
        let old = self.agents.set(&id, new.clone());
        self.index.agent(old.as_deref(), new.as_deref());
    }

    pub(crate) fn set_claim(&mut self, key: &ClaimKey, row: Option<Claim>) {
        let new = row.map(Arc::new);
        let old = self.claims.set(key, new.clone());
        self.index.claim(key, old.as_deref(), new.as_deref());
    }

    pub(crate) fn set_waiter(&mut self, key: &(ClaimKey, u64), row: Option<Waiter>) {
        let new = row.map(Arc::new);
        let old = self.waiters.set(key, new.clone());
        self.index.waiter(key, old.as_deref(), new.as_deref());
    }

    pub(crate) fn set_request(&mut self, key: &RequestKey, row: Option<AppliedRequest>) {
        let new = row.map(Arc::new);
        let old = self.requests.set(key, new.clone());
        self.index.request(key, old.as_deref(), new.as_deref());
    }
}
