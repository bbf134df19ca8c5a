//! All that a job has in the engine goes by one name, which is its project's for `docker compose`,
//! too. Nothing of a job that lives is left over; what is left of one that does not, an agent of a farm
//! sweeps up at once, and else the next job that wants a container.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use steading_base::random;
use tokio::time::Instant;

use super::client::Heard;

/// How long what an engine cannot remove is left alone.
const REST: Duration = Duration::from_secs(600);

/// Those of the jobs that live.
#[derive(Debug, Default)]
pub(super) struct Projects {
    live: Mutex<BTreeSet<String>>,
    /// How many have left something.
    pub(super) left: AtomicU64,
    pub(super) more_left: tokio::sync::Notify,
    /// One more than there were of them at the last look.
    pub(super) swept: tokio::sync::Mutex<u64>,
    /// When to look again, if something stayed.
    pub(super) again: Mutex<Option<Instant>>,
}

/// That of one job, which lives as long as somebody has this.
#[derive(Debug)]
pub(super) struct Project {
    pub(super) name: String,
    /// How much its containers may say that nobody has used yet.
    pub(super) heard: Heard,
    all: Arc<Projects>,
    /// The engine has nothing of it any more.
    pub(super) is_gone: AtomicBool,
    /// The job has asked for a container.
    pub(super) has_asked: AtomicBool,
}

impl Projects {
    pub(super) fn begin(self: &Arc<Self>, folder: &str) -> Project {
        let name = format!("{}{:08x}", beginning(folder), random() as u32);
        self.live.lock().insert(name.clone());
        Project {
            name,
            heard: Heard::default(),
            all: Arc::clone(self),
            is_gone: AtomicBool::new(false),
            has_asked: AtomicBool::new(false),
        }
    }

    /// A sweep has ended, or a part of it.
    pub(super) fn swept(&self, is_gone: bool) {
        if !is_gone {
            *self.again.lock() = Some(Instant::now() + REST);
        }
    }

    pub(super) fn is_live(&self, name: &str) -> bool {
        self.live.lock().contains(name)
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        self.all.live.lock().remove(&self.name);
        if !self.is_gone.load(Ordering::Relaxed) {
            self.all.left.fetch_add(1, Ordering::Relaxed);
            if self.has_asked.load(Ordering::Relaxed) {
                self.all.more_left.notify_one();
            }
        }
    }
}

/// How the names of all jobs begin that had this folder.
pub(super) fn beginning(folder: &str) -> String {
    format!("job-{folder}-")
}
