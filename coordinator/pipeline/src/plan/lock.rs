//! A concurrency group over the jobs of a call. The protocol stands in the core's `lock.rs`.

use steading_model::Conclusion;

use super::planner::Planner;
use super::{Group, PlannedJob, SoFar, Verdict};
use crate::pipeline::Job;

/// How a call stands with its groups.
pub(super) enum Standing {
    /// It has them all, if it wants any.
    Holds,
    /// It needs this lock before any job of it runs.
    Wants(Box<PlannedJob>),
    Waits,
    /// A lock has ended so, before its turn.
    Refused(Conclusion),
}

impl Planner<'_> {
    /// Of a called pipeline; and whether another one has cancelled it in a group that it holds.
    pub(super) fn standing(&self, caller: &Job, so_far: SoFar<'_>) -> (Standing, bool) {
        let (mut key, mut is_lost) = (self.key(""), false);
        for group in &self.within.locks {
            match so_far.ended.get(&key).and_then(|legs| legs.first()) {
                Some(it) if it.conclusion == Conclusion::Success => is_lost |= it.class.is_some(),
                Some(it) => return (Standing::Refused(it.conclusion), is_lost),
                None if so_far.created.contains(&key) => return (Standing::Waits, is_lost),
                None => return (Standing::Wants(self.lock(caller, key, group).into()), is_lost),
            }
            key.push('/');
        }
        (Standing::Holds, is_lost)
    }

    fn lock(&self, caller: &Job, key: String, group: &Group) -> PlannedJob {
        PlannedJob {
            key,
            name: self.full_name("concurrency"),
            needed: true,
            fail_fast: true,
            concurrency: Some(group.clone()),
            ..self.decided(caller, Verdict::Lock)
        }
    }
}
