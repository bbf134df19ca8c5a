//! What all clients share, and how much of it one may take: never more than is left. So there
//! is room for somebody new whatever others do, and who is alone gets half of everything.

use steading_model::limits::RUNS_MAX;
use steading_model::{Principal, RunId};

use crate::effect::Rejection;
use crate::index::Share;
use crate::level::LEVEL_SECOND;
use crate::limits::{JOBS_MAX, REQUEST_IDS_MAX, ROWS_ADMITTED_MAX};
use crate::state::State;

/// What makes room again, for people.
const RUNS_END: &str = "cancel some runs, or try again when some have finished";
const IDS_EXPIRE: &str = "request ids are retained for a day, so try again later";

impl State {
    /// Jobs, and what is remembered of them: what fills the memory.
    pub(crate) fn rows_len(&self) -> usize {
        self.jobs.len() + self.attempts.len() + self.aside.len() + self.artifacts.len()
    }

    /// Whether the client may begin another run. Runs that go on are not asked again: they
    /// would be left half planned.
    ///
    /// # Errors
    ///
    /// [`Rejection::NoRoom`], which says what is full.
    pub fn check_room_for_run(&self, client: &Principal) -> Result<(), Rejection> {
        let share = self.share(client);
        check("runs", (share.runs, self.runs.len(), RUNS_MAX), RUNS_END)?;
        if !self.is_at(LEVEL_SECOND) {
            return Ok(());
        }
        // Those of ended runs give way, if somebody gets round to it.
        let there = match self.rows_len() {
            all if all < ROWS_ADMITTED_MAX => self.index.shared.rows,
            all => all,
        };
        check("jobs and artifacts", (share.rows, there, ROWS_ADMITTED_MAX), RUNS_END)
    }

    /// Whether so many more jobs fit in at all, whosever they are.
    pub(crate) fn check_room_for_jobs(&self, run: RunId, more: usize) -> Result<(), Rejection> {
        let there = self.jobs.len();
        if there + more <= JOBS_MAX {
            return Ok(());
        }
        let client = self.run(run).map(|run| &run.definition.request.principal);
        let yours = client.map_or(0, |client| self.share(client).rows);
        Err(no_room("jobs", (yours, there, JOBS_MAX), RUNS_END))
    }

    /// Whether one more request of the client can be remembered.
    pub(crate) fn check_room_for_request(&self, client: &Principal) -> Result<(), Rejection> {
        // Events are of all projects, and each project has a bound of its own.
        let yours = if *client == Principal::event() {
            REQUEST_IDS_MAX / 10
        } else {
            self.share(client).requests
        };
        check("request ids", (yours, self.requests.len(), REQUEST_IDS_MAX), IDS_EXPIRE)
    }

    fn share(&self, client: &Principal) -> Share {
        let share = self.index.shares.get(client).filter(|_| self.is_at(LEVEL_SECOND));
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
