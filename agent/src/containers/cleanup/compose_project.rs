//! Gives each job a unique name, which labels its resources in the container engine and is also its
//! `docker compose` project name.
//!
//! Resources whose name belongs to no running job are leftovers. An agent in a farm removes
//! leftovers immediately. In a local run, the next job that needs a container removes them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use steading_base::random;
use tokio::time::Instant;

use crate::containers::engine_api::client::ReadBudget;

/// Delay before retrying to remove resources that the engine could not remove.
const SWEEP_RETRY_DELAY: Duration = Duration::from_secs(600);

/// The projects of the running jobs, and the state of the sweep for leftovers.
#[derive(Debug, Default)]
pub(crate) struct ComposeProjects {
    live: Mutex<BTreeSet<String>>,
    /// Number of finished jobs that may have left resources behind.
    pub(crate) left: AtomicU64,
    pub(crate) more_left: tokio::sync::Notify,
    /// The value of `left` at the last sweep, plus one. Zero means that a sweep is still needed.
    pub(crate) swept: tokio::sync::Mutex<u64>,
    /// When to sweep again, if the last sweep could not remove everything.
    pub(crate) retry_at: Mutex<Option<Instant>>,
}

/// The project of one job. The job counts as running until this value is dropped.
#[derive(Debug)]
pub(crate) struct ComposeProject {
    pub(crate) name: String,
    /// Limits the unconsumed output of the job's containers.
    pub(crate) read_budget: ReadBudget,
    all: Arc<ComposeProjects>,
    /// Set once all of the job's resources have been removed from the engine.
    pub(crate) is_gone: AtomicBool,
    /// Set once the job has used the machine's engine.
    pub(crate) used_engine: AtomicBool,
}

impl ComposeProjects {
    pub(crate) fn begin(self: &Arc<Self>, folder: &str) -> ComposeProject {
        let name = format!("{}{:08x}", name_prefix(folder), random() as u32);
        self.live.lock().insert(name.clone());
        ComposeProject {
            name,
            read_budget: ReadBudget::default(),
            all: Arc::clone(self),
            is_gone: AtomicBool::new(false),
            used_engine: AtomicBool::new(false),
        }
    }

    /// Records the outcome of a sweep or of a part of it, and schedules a retry after a failure.
    pub(crate) fn swept(&self, is_gone: bool) {
        if !is_gone {
            *self.retry_at.lock() = Some(Instant::now() + SWEEP_RETRY_DELAY);
        }
    }

    pub(crate) fn is_live(&self, name: &str) -> bool {
        self.live.lock().contains(name)
    }
}

impl Drop for ComposeProject {
    fn drop(&mut self) {
        self.all.live.lock().remove(&self.name);
        if !self.is_gone.load(Ordering::Relaxed) {
            self.all.left.fetch_add(1, Ordering::Relaxed);
            if self.used_engine.load(Ordering::Relaxed) {
                self.all.more_left.notify_one();
            }
        }
    }
}

/// Returns the prefix of all project names of one agent. `folder` is the ID of the agent's data
/// directory.
pub(crate) fn name_prefix(folder: &str) -> String {
    format!("job-{folder}-")
}
