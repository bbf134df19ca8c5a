//! Enforces `resources.cpu` without cgroups, by restricting a job to some of the agent's CPUs.
//!
//! The request is rounded up to whole CPUs. Unlike stopping and resuming the job periodically, this
//! costs nothing and does not disturb shells or debuggers. It is no security boundary, because a
//! process can widen its own affinity.

use std::fs;
use std::sync::Arc;

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use parking_lot::Mutex;
use steading_base::random;

use crate::exec::process_tree::{descendants, parent_of};

/// The CPUs that the agent may use, each with the number of jobs that are restricted to it.
#[derive(Clone, Debug)]
pub(super) struct Cpus(Arc<Mutex<Vec<(usize, u32)>>>);

/// Restricts a supervisor and its descendants until this value is dropped.
#[derive(Debug)]
pub(super) struct Restriction {
    cpus: Cpus,
    chosen: Vec<usize>,
    supervisor: Pid,
}

impl Cpus {
    pub(super) fn of_this_process() -> nix::Result<Self> {
        let allowed = sched_getaffinity(Pid::this())?;
        let all = (0..CpuSet::count()).filter(|cpu| allowed.is_set(*cpu) == Ok(true));
        let mut all = Vec::from_iter(all.map(|cpu| (cpu, 0)));
        // Pods on one node see the same CPUs, and must not all prefer the first ones.
        let offset = random() as usize % all.len().max(1);
        all.rotate_left(offset);
        Ok(Self(Arc::new(Mutex::new(all))))
    }

    /// Restricts a supervisor to the least used CPUs. Returns `None` if it may use all of them.
    pub(super) fn restrict(&self, supervisor: u32, cpu_milli: u32) -> Option<Restriction> {
        let chosen = self.take(cpu_milli)?;
        let supervisor = Pid::from_raw(supervisor.cast_signed());
        set_affinity(supervisor, &chosen);
        Some(Restriction { cpus: self.clone(), chosen, supervisor })
    }

    fn take(&self, cpu_milli: u32) -> Option<Vec<usize>> {
        let (mut all, count) = (self.0.lock(), cpu_milli.div_ceil(1_000) as usize);
        if count == 0 || count >= all.len() {
            return None;
        }
        all.sort_by_key(|(_, jobs)| *jobs);
        all[..count].iter_mut().for_each(|(_, jobs)| *jobs += 1);
        Some(all[..count].iter().map(|(cpu, _)| *cpu).collect())
    }
}

impl Drop for Restriction {
    fn drop(&mut self) {
        let mut all = self.cpus.0.lock();
        let chosen = all.iter_mut().filter(|(cpu, _)| self.chosen.contains(cpu));
        chosen.for_each(|(_, jobs)| *jobs -= 1);
        // If the supervisor has exited, its ID may belong to an unrelated process.
        if parent_of(self.supervisor) == Some(Pid::this()) {
            set_affinity(self.supervisor, &Vec::from_iter(all.iter().map(|(cpu, _)| *cpu)));
        }
    }
}

/// Sets the affinity of every thread of `root` and its descendants. Threads that exit are skipped.
fn set_affinity(root: Pid, cpus: &[usize]) {
    let mut set = CpuSet::new();
    for &cpu in cpus {
        let _ = set.set(cpu);
    }
    for process in [root].into_iter().chain(descendants(root)) {
        let threads = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
        for thread in threads.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
            let _ = sched_setaffinity(Pid::from_raw(thread), &set);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_get_whole_cpus_that_the_fewest_other_jobs_use() {
        let cpus = Cpus(Arc::new(Mutex::new(vec![(4, 0), (5, 0), (6, 0), (7, 0)])));
        let taken = [500, 1_001, 0, 4_000, 2_000].map(|cpu_milli| cpus.take(cpu_milli));
        assert_eq!(taken, [Some(vec![4]), Some(vec![5, 6]), None, None, Some(vec![7, 5])]);
    }
}
