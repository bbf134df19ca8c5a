//! Applies a concurrency group to all jobs of a reusable workflow call.
//!
//! The planner creates a lock pseudo-job that holds the group for the call. The state machine in
//! `steading-core` documents the protocol.

use steading_model::Conclusion;

use crate::workflow_planner::Planner;
use crate::{Group, PlannedJob, RunProgress, Verdict};
use steading_workflow::Job;

/// Whether a reusable workflow call holds its concurrency groups. A placeholder job, called a lock,
/// holds each group for the call.
pub(crate) enum LockState {
    /// The call holds all of its locks, or needs none.
    Held,
    /// This placeholder job must be created and must acquire its concurrency group before any job
    /// of the call runs.
    Required(Box<PlannedJob>),
    Waiting,
    /// A placeholder job ended with this conclusion before it acquired its concurrency group.
    Refused(Conclusion),
}

impl Planner<'_> {
    /// Returns whether a called workflow holds its concurrency groups. The flag is true if another
    /// run or job cancelled the call after the call had acquired a group.
    pub(crate) fn lock_state(&self, caller: &Job, so_far: RunProgress<'_>) -> (LockState, bool) {
        let (mut key, mut is_lost) = (self.key(""), false);
        for group in &self.scope.locks {
            match so_far.ended.get(&key).and_then(|legs| legs.first()) {
                Some(it) if it.conclusion == Conclusion::Success => is_lost |= it.class.is_some(),
                Some(it) => return (LockState::Refused(it.conclusion), is_lost),
                None if so_far.created.contains(&key) => return (LockState::Waiting, is_lost),
                None => {
                    return (LockState::Required(self.lock(caller, key, group).into()), is_lost);
                }
            }
            key.push('/');
        }
        (LockState::Held, is_lost)
    }

    fn lock(&self, caller: &Job, key: String, group: &Group) -> PlannedJob {
        PlannedJob {
            key,
            name: self.full_name("concurrency"),
            needed: true,
            fail_fast: true,
            concurrency: Some(group.clone()),
            ..self.planned_job(caller, Verdict::Lock)
        }
    }
}
