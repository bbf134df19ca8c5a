//! The agent's metrics and readiness state. Nothing here identifies a job.

use std::sync::Arc;

use metrics::{Unit, counter, describe_counter, describe_gauge, gauge};
use parking_lot::Mutex;
use steading_model::StepCounts;
use tokio_util::sync::CancellationToken;

/// Registers the descriptions of the agent's metrics.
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

/// Tracks whether the agent is ready to accept jobs.
#[derive(Clone, Debug, Default)]
pub struct Health(Arc<Mutex<HealthState>>, CancellationToken);

#[derive(Debug, Default)]
struct HealthState {
    is_connected: bool,
    /// The reason why the agent is not accepting jobs, if any.
    unready_reason: Option<String>,
}

impl Health {
    /// Updates the readiness gauge. Call this before exporting metrics.
    pub fn observe(&self) {
        gauge!("steading_agent_ready").set(f64::from(u8::from(self.is_ready().is_ok())));
    }

    /// Checks whether the agent is accepting jobs.
    ///
    /// # Errors
    ///
    /// The reason why it is not.
    pub fn is_ready(&self) -> Result<(), String> {
        let known = self.0.lock();
        match &known.unready_reason {
            Some(lack) => Err(format!("not accepting jobs: {lack}")),
            None if !known.is_connected => Err("not connected to a coordinator".to_owned()),
            None => Ok(()),
        }
    }

    /// Resolves when an agent that is shutting down has sent its last message to the coordinator.
    /// Its supervisors may still be exiting.
    pub async fn signed_off(&self) {
        self.1.cancelled().await;
    }

    pub(crate) fn sign_off(&self) {
        self.1.cancel();
    }

    pub(crate) fn set_connected(&self, is: bool) {
        self.0.lock().is_connected = is;
    }

    pub(crate) fn set_unready_reason(&self, lack: Option<String>) {
        self.0.lock().unready_reason = lack;
    }
}

/// Counts a job in the `steading_agent_jobs` gauge until this value is dropped.
pub(crate) struct RunningJobGuard;

impl RunningJobGuard {
    pub(crate) fn begin() -> Self {
        gauge!("steading_agent_jobs").increment(1.0);
        Self
    }
}

impl Drop for RunningJobGuard {
    fn drop(&mut self) {
        gauge!("steading_agent_jobs").decrement(1.0);
    }
}

pub(crate) fn record_step_counts(counts: &StepCounts) {
    let cached = counts.cached;
    let cacheable = counts.cacheable_executed;
    let others = counts.executed.saturating_sub(cacheable);
    for (how, number) in [("hit", cached), ("miss", cacheable), ("uncached", others)] {
        counter!("steading_agent_steps_total", "cache" => how).increment(number.into());
    }
}
