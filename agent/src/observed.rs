//! What an agent shows of itself to those who watch farms: nothing that names a job.

use std::sync::Arc;

use metrics::{Unit, counter, describe_counter, describe_gauge, gauge};
use parking_lot::Mutex;
use steading_model::StepCounts;
use tokio_util::sync::CancellationToken;

/// What is shown, for whoever reads it.
pub fn describe() {
    for (name, what) in [
        (
            "steading_agent_ready",
            "Whether this agent is connected to a coordinator and accepting jobs.",
        ),
        ("steading_agent_jobs", "Number of jobs running on this agent."),
        ("steading_agent_slots", "Maximum number of jobs that this agent can run at once."),
    ] {
        describe_gauge!(name, Unit::Count, what);
    }
    describe_counter!(
        "steading_agent_steps_total",
        "Steps of finished jobs, by cache result (hit, miss or uncached)."
    );
    let fetched =
        "Bytes of blobs fetched into this agent's store, by source (peer or coordinator).";
    describe_counter!("steading_agent_fetched_bytes_total", Unit::Bytes, fetched);
}

/// Whether the agent takes jobs.
#[derive(Clone, Debug, Default)]
pub struct Health(Arc<Mutex<Known>>, CancellationToken);

#[derive(Debug, Default)]
struct Known {
    is_connected: bool,
    /// Why it takes none.
    lack: Option<String>,
}

impl Health {
    /// Looks at what can be counted only now.
    pub fn observe(&self) {
        gauge!("steading_agent_ready").set(f64::from(u8::from(self.is_ready().is_ok())));
    }

    /// Whether it takes jobs.
    ///
    /// # Errors
    ///
    /// Why not.
    pub fn is_ready(&self) -> Result<(), String> {
        let known = self.0.lock();
        match &known.lack {
            Some(lack) => Err(format!("not accepting jobs: {lack}")),
            None if !known.is_connected => Err("not connected to a coordinator".to_owned()),
            None => Ok(()),
        }
    }

    /// Resolves when an agent that ends has no more to tell its coordinator. Its supervisors may
    /// still be ending.
    pub async fn signed_off(&self) {
        self.1.cancelled().await;
    }

    pub(crate) fn sign_off(&self) {
        self.1.cancel();
    }

    pub(crate) fn is_connected(&self, is: bool) {
        self.0.lock().is_connected = is;
    }

    pub(crate) fn lacks(&self, lack: Option<String>) {
        self.0.lock().lack = lack;
    }
}

/// A job that runs, for as long as this is there.
pub(crate) struct Running;

impl Running {
    pub(crate) fn begin() -> Self {
        gauge!("steading_agent_jobs").increment(1.0);
        Self
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        gauge!("steading_agent_jobs").decrement(1.0);
    }
}

pub(crate) fn steps_ended(counts: &StepCounts) {
    let cached = counts.cached;
    let cacheable = counts.cacheable_executed;
    let others = counts.executed.saturating_sub(cacheable);
    for (how, number) in [("hit", cached), ("miss", cacheable), ("uncached", others)] {
        counter!("steading_agent_steps_total", "cache" => how).increment(number.into());
    }
}
