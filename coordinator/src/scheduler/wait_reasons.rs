//! Records the main reason why each job waited in the queue.
//!
//! The state keeps no history of wait reasons, so the leader samples them once a second. The most
//! frequent reason is sent with the job's offer and ends up in the attempt's result.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use steading_core::{Explainer, Job, State, Wait};
use steading_model::JobId;
use steading_model::limits::{OUTCOME_MESSAGE_BYTES_MAX, truncate_utf8};
use steading_raft::Replica;

use crate::scheduler::sessions::Sessions;
use crate::util::controller::{Controller, Next, Scope};

const PERIOD: Duration = Duration::from_secs(1);
/// Limit on the unfinished jobs that are examined, oldest run first.
const JOBS_MAX: usize = 20_000;

/// Each job's leading wait reason and its lead in samples, following the Boyer-Moore majority vote.
/// Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct WaitReasonSampler(Arc<Mutex<BTreeMap<JobId, Vote>>>);

type Vote = (Arc<str>, u32);

impl WaitReasonSampler {
    /// The job's main wait reason, or an empty string if it was never seen waiting.
    pub(crate) fn of(&self, job: JobId) -> String {
        self.0.lock().get(&job).map(|it| it.0.to_string()).unwrap_or_default()
    }

    fn sample(&self, state: &State, sessions: &Sessions) {
        let (connected, declined) = (sessions.connected(), sessions.declined());
        let mut explainer = Explainer::new(state, &connected)
            .declined(&declined)
            .reserved_slots(sessions.short_jobs.slots);
        let (before, mut all, mut interned) =
            (self.0.lock().clone(), BTreeMap::new(), HashMap::<String, Arc<str>>::new());
        for job in unfinished_jobs(state, JOBS_MAX) {
            let why = explainer
                .wait(job)
                .filter(|it| !matches!(it, Wait::InQueue { .. }))
                .map(|it| it.to_string());
            // Drop the queue position after the `;`, which differs from sample to sample.
            let why = why.map(|why| {
                truncate_utf8(why.split("; ").next().unwrap_or_default(), OUTCOME_MESSAGE_BYTES_MAX)
                    .to_owned()
            });
            let why = why.map(|why| {
                Arc::clone(interned.entry(why).or_insert_with_key(|it| it.as_str().into()))
            });
            let vote = match (before.get(&job.id).cloned(), why) {
                (Some((first, lead)), Some(why)) if first == why => Some((first, lead + 1)),
                (Some((first, lead @ 1..)), Some(_)) => Some((first, lead - 1)),
                (_, Some(why)) => Some((why, 1)),
                (known, None) => known,
            };
            all.extend(vote.map(|vote| (job.id, vote)));
        }
        *self.0.lock() = all;
    }
}

/// Samples wait reasons during one leadership term.
#[derive(Debug)]
pub(crate) struct WaitReasons {
    pub(crate) replica: Replica,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) sampler: WaitReasonSampler,
}

impl Controller for WaitReasons {
    const NAME: &'static str = "wait-reasons";
    const SCOPE: Scope = Scope::Leader;
    const FIRST_DELAY: Duration = PERIOD;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let (state, sampler) = (self.replica.view(), self.sampler.clone());
        if state.open_runs().next().is_some() {
            let sessions = Arc::clone(&self.sessions);
            steading_base::blocking(move || sampler.sample(&state, &sessions)).await?;
        } else {
            sampler.0.lock().clear();
        }
        Ok(Next::After(PERIOD))
    }
}

impl Drop for WaitReasons {
    fn drop(&mut self) {
        self.sampler.0.lock().clear();
    }
}

/// The first `max` unfinished jobs, oldest run first.
fn unfinished_jobs(state: &State, max: usize) -> impl Iterator<Item = &Job> {
    let jobs = state.open_runs().flat_map(|run| state.jobs_of(run.id));
    jobs.filter(|it| it.outcome().is_none()).take(max)
}

#[cfg(all(test, feature = "testkit"))]
mod tests {
    use steading_core::testkit::Stage;

    use super::*;

    #[test]
    fn finished_jobs_of_open_runs_do_not_hide_later_jobs() {
        let mut stage = Stage::default();
        stage.execute("0s admit R1 a(skipped) b(skipped) c\n0s admit R2 d e");
        let jobs = unfinished_jobs(&stage.state, 2).map(|job| job.id.counter());
        assert_eq!(Vec::from_iter(jobs), [3, 4]);
    }
}
