//! Ends an attempt at an eviction if the farm will retry the job.
//!
//! As after the loss of an agent, no further step runs. A `failure()` step would otherwise report a
//! failure that the retry may undo, and its side effects would prevent that retry.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use super::Job;
use super::outcome::StepEnd;
use crate::process::OutOfMemory;

/// The eviction state of an attempt, which its background steps share.
#[derive(Clone, Debug, Default)]
pub struct Eviction {
    is_retry_expected: Arc<AtomicBool>,
    /// The failure message of the evicted step, if the eviction ends the attempt.
    message: Arc<OnceLock<String>>,
}

impl Eviction {
    /// Records that the farm retries the job after an eviction, unless it has had side effects.
    pub(crate) fn expect_retry(&self) {
        self.is_retry_expected.store(true, Ordering::SeqCst);
    }
}

impl Job<'_> {
    /// Ends the attempt if the failed step `name` was evicted and is the job's first failure.
    pub(super) fn end_if_evicted(&self, name: &str, end: &StepEnd) {
        let kill = end.exit.and_then(|exit| exit.out_of_memory);
        let eviction = &self.signals.eviction;
        if matches!(kill, Some(OutOfMemory::Evicted { .. }))
            && end.class == Some(steading_model::FailureClass::Oom)
            && self.failed_class.is_none()
            && eviction.is_retry_expected.load(Ordering::SeqCst)
        {
            eviction.message.get_or_init(|| super::step_failure_message(name, &end.message));
        }
    }

    /// Returns the failure message if the attempt was evicted and the job will be retried.
    pub(super) fn retried_eviction(&self) -> Option<&String> {
        let is_final = self.signals.unrepeatable.is_cancelled()
            || self.signals.cancel.is_cancelled()
            || self.clock.timed_out;
        self.signals.eviction.message.get().filter(|_| !is_final)
    }
}
