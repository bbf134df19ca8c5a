//! Agents that lose the jobs which they take: new jobs go elsewhere where they can, and operators are told.
//! They are not shut out, for the cause may be the jobs'.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use steading_core::{Lease, State};
use steading_model::{AgentId, FailureClass, JobId};
use tokio::time::Instant;

/// For so long after a loss other agents are preferred.
const AVOIDED_FOR: Duration = Duration::from_secs(600);
/// So many jobs in a row are told of, for so long after the last one.
const TOLD_FROM: usize = 3;
const TOLD_FOR: Duration = Duration::from_secs(3_600);

/// What this leader has heard of them.
#[derive(Debug, Default)]
pub(crate) struct Losses(Mutex<BTreeMap<AgentId, InARow>>);

#[derive(Debug)]
struct InARow {
    /// [`TOLD_FROM`] at most.
    jobs: BTreeSet<JobId>,
    /// When the last one was lost, and the command that shows its log.
    last: (Instant, String),
}

impl Losses {
    /// The holder of the lease says how its attempt has ended; without a class it has succeeded.
    pub(crate) fn note(&self, state: &State, lease: Lease, class: Option<FailureClass>) {
        let Some((job, agent)) = state.leased_job(lease).and_then(|it| Some((it, it.agent?)))
        else {
            return;
        };
        match class {
            None | Some(FailureClass::User) => self.forget(agent),
            Some(class) if class.is_infrastructure() && class != FailureClass::Preempted => {
                let log = format!("stead logs {} {} --attempt {}", job.run, job.id, job.attempts);
                let mut all = self.0.lock();
                let mut jobs = all.remove(&agent).map(|it| it.jobs).unwrap_or_default();
                jobs.extend((jobs.len() < TOLD_FROM).then_some(job.id));
                all.insert(agent, InARow { jobs, last: (Instant::now(), log) });
            }
            Some(_) => (),
        }
    }

    /// It works, or was started anew.
    pub(crate) fn forget(&self, agent: AgentId) {
        self.0.lock().remove(&agent);
    }

    /// Another leader hears of them from now on.
    pub(crate) fn forget_all(&self) {
        self.0.lock().clear();
    }

    /// Those that get a job only where no other has room for it.
    pub(crate) fn avoided(&self) -> BTreeSet<AgentId> {
        let mut all = self.0.lock();
        all.retain(|_, it| it.last.0.elapsed() < TOLD_FOR);
        all.iter().filter(|(_, it)| it.last.0.elapsed() < AVOIDED_FOR).map(|(id, _)| *id).collect()
    }

    /// What operators are told of the agent, if anything.
    pub(crate) fn told(&self, agent: AgentId) -> Option<String> {
        let all = self.0.lock();
        let InARow { jobs, last: (at, log) } = all.get(&agent)?;
        (jobs.len() == TOLD_FROM && at.elapsed() < TOLD_FOR)
            .then(|| format!("the last {TOLD_FROM} or more; `{log}` says why"))
    }
}
