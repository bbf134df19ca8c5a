//! Finds out whether a command lost a process for lack of memory.

use super::SlotCgroup;
use super::memory_guard::{GuardedSlot, KillCounts};
use crate::process::{Exit, OutOfMemory};

/// The kill counters at the start of a command.
#[derive(Debug)]
pub(crate) struct KillDetector {
    cgroup: Option<(SlotCgroup, u64)>,
    guard: Option<(GuardedSlot, KillCounts)>,
}

impl KillDetector {
    pub(crate) fn new(cgroup: Option<&SlotCgroup>, guard: Option<&GuardedSlot>) -> Self {
        Self {
            cgroup: cgroup.map(|cgroup| (cgroup.clone(), cgroup.oom_kills())),
            guard: guard.map(|guard| (guard.clone(), guard.kill_counts())),
        }
    }

    /// Describes a kill since the start of the command. `is_alone` is false if other commands of
    /// the job ran concurrently, so that the kernel may have killed one of their processes instead.
    pub(crate) fn finish(&self, exit: &Exit, is_alone: bool) -> Option<OutOfMemory> {
        let guard = self.guard.as_ref();
        if let Some(kill) = guard.and_then(|(guard, before)| guard.kill_since(*before)) {
            return Some(kill);
        }
        let is_killed = exit.signal == Some(9) || exit.code == Some(137);
        if let Some((cgroup, before)) = &self.cgroup
            && (is_alone || is_killed)
            && cgroup.oom_kills() > *before
        {
            let limit_mib = cgroup.memory_mib();
            let unlimited = guard.filter(|_| limit_mib == 0);
            let shared = unlimited.and_then(|(guard, _)| guard.record_kernel_kill());
            return shared.or(Some(OutOfMemory::JobLimit { limit_mib }));
        }
        // Without cgroups, the kernel counts the kills of all jobs together.
        let (guard, before) = guard?;
        (is_killed && guard.has_kernel_killed_since(*before)).then(|| guard.record_kernel_kill())?
    }
}
