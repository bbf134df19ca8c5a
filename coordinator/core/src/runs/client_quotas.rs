//! Limits each client's use of the tables that all clients share.
//!
//! A client may add an entry to a table only if it holds fewer entries than the table has free. A
//! new client therefore always finds free capacity, and a single client can use half of a table.

use steading_model::limits::RUNS_MAX;
use steading_model::{Principal, RunId};

use crate::cluster::feature_level::LEVEL_0_2;
use crate::machine::effect::Rejection;
use crate::machine::index::ClientUsage;
use crate::machine::limits::{JOBS_MAX, REQUEST_IDS_MAX, ROWS_ADMITTED_MAX};
use crate::machine::state::State;

/// Advice that is shown to users when a quota is exceeded.
const RUNS_END: &str = "cancel some runs, or try again when some have finished";
const IDS_EXPIRE: &str = "request ids are retained for a day, so try again later";

impl State {
    /// The number of job, attempt and artifact rows, which dominate memory use.
    pub(crate) fn rows_len(&self) -> usize {
        self.jobs.len() + self.attempts.len() + self.superseded.len() + self.artifacts.len()
    }

    /// Checks that the client's quota allows a new run. Runs in progress are not checked again,
    /// because a rejection would leave them half planned.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::NoRoom`], which identifies the exhausted quota.
    pub fn check_run_quota(&self, client: &Principal) -> Result<(), Rejection> {
        let share = self.client_usage(client);
        check("runs", (share.runs, self.runs.len(), RUNS_MAX), RUNS_END)?;
        if !self.is_at(LEVEL_0_2) {
            return Ok(());
        }
        // Rows of finished runs normally do not count, because retention removes them. They count
        // if retention has fallen behind.
        let there = match self.rows_len() {
            all if all < ROWS_ADMITTED_MAX => self.index.shared.rows,
            all => all,
        };
        check("jobs and artifacts", (share.rows, there, ROWS_ADMITTED_MAX), RUNS_END)
    }

    /// Checks that `more` jobs fit within the farm-wide limit, regardless of the client's quota.
    pub(crate) fn check_job_capacity(&self, run: RunId, more: usize) -> Result<(), Rejection> {
        let there = self.jobs.len();
        if there + more <= JOBS_MAX {
            return Ok(());
        }
        let client = self.run(run).map(|run| &run.definition.request.principal);
        let yours = client.map_or(0, |client| self.client_usage(client).rows);
        Err(no_room("jobs", (yours, there, JOBS_MAX), RUNS_END))
    }

    /// Checks that the client's quota allows one more remembered request ID.
    pub(crate) fn check_request_quota(&self, client: &Principal) -> Result<(), Rejection> {
        // The built-in principal for repository events acts for all projects, and each project has
        // its own limit. Use a fixed amount instead of its real usage, so that it is not limited
        // like a single client.
        let yours = if *client == Principal::event() {
            REQUEST_IDS_MAX / 10
        } else {
            self.client_usage(client).requests
        };
        check("request ids", (yours, self.requests.len(), REQUEST_IDS_MAX), IDS_EXPIRE)
    }

    fn client_usage(&self, client: &Principal) -> ClientUsage {
        let share = self.index.shares.get(client).filter(|_| self.is_at(LEVEL_0_2));
        share.copied().unwrap_or_default()
    }
}

fn check(
    what: &'static str,
    (yours, there, max): (usize, usize, usize),
    remedy: &'static str,
) -> Result<(), Rejection> {
    if yours < max.saturating_sub(there) {
        return Ok(());
    }
    Err(no_room(what, (yours, there, max), remedy))
}

fn no_room(what: &'static str, counts: (usize, usize, usize), remedy: &'static str) -> Rejection {
    let [yours, there, max] = <[usize; 3]>::from(counts).map(|count| count as u64);
    Rejection::NoRoom { what, yours, there, max, remedy }
}
