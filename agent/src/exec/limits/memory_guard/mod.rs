//! Shares an agent's memory among its jobs.
//!
//! A job may use whatever is free. Three amounts bound the jobs together: the agent's configured
//! memory (the *budget*), the limit of the cgroup that the agent runs in, and the host's memory.
//! When one of them is exhausted, the guard kills the job that `policy` chooses.
//!
//! # Design
//!
//! - The guard acts before the kernel. The kernel knows nothing of shares, and in a Kubernetes pod
//!   on cgroup v2 it kills the whole container, including the agent.
//! - The guard polls, because the kernel's notifications need write access to the cgroup. It has
//!   its own threads, so that a busy runtime cannot delay it. They sleep while no job runs.
//! - The `pressure` thread reads only a few counters of the kernel, and reads them less often the
//!   more memory is free.
//! - Without cgroups, no counter shows the memory of a job. The `meter` thread then adds up
//!   processes, but only while a limit applies that no counter covers.

mod job;
mod measure;
mod meter;
mod oom_score;
mod policy;
mod pressure;
mod release;
mod tmpfs;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use nix::unistd::Pid;
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::SlotCgroup;
use crate::process::OutOfMemory;
use job::Job;
use measure::Gauges;
use policy::{Demand, Estimate, Usage, Verdict};
pub(super) use policy::{Reservation, margin};
use release::Release;

/// Owns the guard's threads, which end when this value is dropped.
#[derive(Debug)]
pub(super) struct MemoryGuard(Arc<Shared>);

/// One slot's access to the guard.
#[derive(Clone, Debug)]
pub struct GuardedSlot {
    shared: Arc<Shared>,
    slot: u32,
}

/// Holds a job's reservation until this value is dropped.
#[derive(Debug)]
pub(super) struct Registration(GuardedSlot);

/// Makes the guard watch a supervisor's descendants, until this value is dropped.
#[derive(Debug)]
pub(crate) struct Watch {
    shared: Arc<Shared>,
    supervisor: Pid,
}

/// The numbers of kills up to some moment, from which later kills can be detected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KillCounts {
    recorded: u64,
    by_kernel: u64,
}

#[derive(Debug)]
struct Shared {
    gauges: Gauges,
    state: Mutex<State>,
    /// Wakes the threads.
    changed: Condvar,
    job_ended: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The job in each slot, in the order of their arrival.
    registered: Vec<RegisteredJob>,
    /// The slot of each supervisor that runs a job's processes.
    watched: BTreeMap<Pid, u32>,
    /// The number of kills so far.
    kills: u64,
    /// The number and description of each slot's last kill.
    last_kills: BTreeMap<u32, (u64, OutOfMemory)>,
    /// The memory of killed jobs that the kernel may still be freeing.
    release: Option<Release>,
    is_stopped: bool,
}

#[derive(Debug)]
struct RegisteredJob {
    slot: u32,
    reservation: Reservation,
    cgroup: Option<SlotCgroup>,
}

/// The description of a job that has processes, from which it can be measured without the lock.
#[derive(Clone, Debug)]
struct RunningJob {
    slot: u32,
    reservation: Reservation,
    cgroup: Option<SlotCgroup>,
    supervisors: Vec<Pid>,
}

impl MemoryGuard {
    /// Starts the guard for jobs that share `budget` bytes. `all_jobs` is the memory cgroup that
    /// contains the cgroups of the slots, if there is one.
    pub(super) fn start(budget: u64, all_jobs: Option<SlotCgroup>) -> io::Result<Self> {
        let needs_meter = all_jobs.is_none();
        let guard = Self(Arc::new(Shared {
            gauges: Gauges::new(budget, all_jobs),
            state: Mutex::default(),
            changed: Condvar::new(),
            job_ended: Notify::new(),
        }));
        guard.spawn("memory-guard", pressure::run)?;
        if needs_meter {
            guard.spawn("memory-meter", meter::run)?;
        }
        Ok(guard)
    }

    pub(super) fn slot(&self, slot: u32) -> GuardedSlot {
        GuardedSlot { shared: Arc::clone(&self.0), slot }
    }

    /// Records the slot's next job. `cgroup` is the memory cgroup of its processes, if any.
    pub(super) fn register(
        &self,
        slot: u32,
        reservation: Reservation,
        cgroup: Option<SlotCgroup>,
    ) -> Registration {
        let mut state = self.0.state.lock();
        state.last_kills.remove(&slot);
        state.registered.push(RegisteredJob { slot, reservation, cgroup });
        Registration(self.slot(slot))
    }

    fn spawn(&self, name: &str, run: fn(&Shared)) -> io::Result<()> {
        let shared = Arc::clone(&self.0);
        std::thread::Builder::new().name(name.to_owned()).spawn(move || run(&shared)).map(drop)
    }
}

impl Drop for MemoryGuard {
    fn drop(&mut self) {
        self.0.state.lock().is_stopped = true;
        self.0.changed.notify_all();
    }
}

impl Registration {
    /// Whether the job may start. Jobs without a reservation must each get `share` bytes beside the
    /// retry of an evicted job, so whichever arrives later waits. Only earlier jobs count, so two
    /// jobs never wait for each other.
    pub(super) fn fits_beside_earlier_jobs(&self, share: u64) -> bool {
        let GuardedSlot { shared, slot } = &self.0;
        let state = shared.state.lock();
        let position = state.registered.iter().position(|job| job.slot == *slot);
        let Some(position) = position else { return true };
        let jobs = || state.registered[..=position].iter().map(|job| job.reservation);
        let competes = match state.registered[position].reservation {
            Reservation::None => jobs().any(|job| matches!(job, Reservation::Estimated(_))),
            Reservation::Estimated(_) => jobs().any(|job| job == Reservation::None),
            Reservation::Requested(_) => false,
        };
        let bytes = jobs().map(|job| match job {
            Reservation::None => share,
            Reservation::Requested(bytes) | Reservation::Estimated(bytes) => bytes,
        });
        !competes || bytes.sum::<u64>() <= shared.gauges.budget()
    }

    /// Waits until [`Self::fits_beside_earlier_jobs`] holds.
    pub(super) async fn wait_for_earlier_jobs(&self, share: u64) {
        loop {
            let job_ended = self.0.shared.job_ended.notified();
            if self.fits_beside_earlier_jobs(share) {
                return;
            }
            job_ended.await;
        }
    }

    /// Describes the last time that the job's processes were killed.
    pub(super) fn last_kill(&self) -> Option<OutOfMemory> {
        self.0.shared.state.lock().last_kills.get(&self.0.slot).map(|(_, kill)| *kill)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.shared.state.lock().registered.retain(|job| job.slot != self.0.slot);
        self.0.shared.job_ended.notify_waiters();
    }
}

impl GuardedSlot {
    /// Counts the descendants of the process `supervisor` as part of this slot's job.
    pub(crate) fn watch(&self, supervisor: u32) -> Watch {
        let supervisor = Pid::from_raw(supervisor.cast_signed());
        self.shared.state.lock().watched.insert(supervisor, self.slot);
        self.shared.changed.notify_all();
        Watch { shared: Arc::clone(&self.shared), supervisor }
    }

    pub(crate) fn kill_counts(&self) -> KillCounts {
        let by_kernel = self.shared.gauges.shared_kernel_kills();
        KillCounts { recorded: self.shared.state.lock().kills, by_kernel }
    }

    /// Describes the last kill in this slot, if it happened after `before`.
    pub(crate) fn kill_since(&self, before: KillCounts) -> Option<OutOfMemory> {
        let (number, kill) = *self.shared.state.lock().last_kills.get(&self.slot)?;
        (number > before.recorded).then_some(kill)
    }

    /// Whether the kernel has killed a process after `before` in a cgroup that all slots share.
    pub(crate) fn has_kernel_killed_since(&self, before: KillCounts) -> bool {
        self.shared.gauges.shared_kernel_kills() > before.by_kernel
    }

    /// Records and describes a kill by the kernel in this slot that no limit of the job explains.
    pub(crate) fn record_kernel_kill(&self) -> Option<OutOfMemory> {
        let jobs = self.shared.state.lock().running_jobs();
        let others = jobs.iter().filter(|job| job.slot != self.slot);
        let others = others.map(|job| Job::new(job).measure().max).sum();
        let kill = self.shared.gauges.smallest()?.kernel_kill(others);
        self.shared.state.lock().record_kill(self.slot, kill);
        Some(kill)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.shared.state.lock().watched.remove(&self.supervisor);
    }
}

impl State {
    fn running_jobs(&self) -> Vec<RunningJob> {
        let mut supervisors = BTreeMap::<u32, Vec<Pid>>::new();
        for (supervisor, slot) in &self.watched {
            supervisors.entry(*slot).or_default().push(*supervisor);
        }
        let describe = |(slot, supervisors)| {
            let job = self.registered.iter().find(|job| job.slot == slot);
            let reservation = job.map_or(Reservation::None, |job| job.reservation);
            let cgroup = job.and_then(|job| job.cgroup.clone());
            RunningJob { slot, reservation, cgroup, supervisors }
        };
        supervisors.into_iter().map(describe).collect()
    }

    /// Kills the job that is furthest over its share, and returns a lower bound on the bytes that
    /// this frees. `usage` derives the state of the exhausted memory from the sum of the jobs. The
    /// caller holds the lock, so no slot can pass to another job in the meantime.
    fn relieve(&mut self, usage: impl Fn(u64) -> Usage) -> Option<u64> {
        let release = self.release;
        let usage =
            |total| release.map_or(usage(total), |it| it.subtract_from(usage(total), total));
        let running = self.running_jobs();
        let jobs = Vec::from_iter(running.iter().map(Job::new));
        let judge = |size: fn(&Job) -> Estimate| {
            let demands = Vec::from_iter(running.iter().zip(&jobs).map(|(running, job)| Demand {
                slot: running.slot,
                reservation: running.reservation,
                memory: size(job),
            }));
            let at_least = usage(demands.iter().map(|job| job.memory.min).sum());
            let at_most = usage(demands.iter().map(|job| job.memory.max).sum());
            let verdict = match (at_least.headroom(), at_most.headroom()) {
                (None, _) => at_least.verdict(&demands),
                (Some(_), None) => Verdict::Unclear,
                (Some(_), Some(_)) => Verdict::Spare,
            };
            (verdict, demands)
        };
        let ((verdict, demands), _pauses) = match judge(Job::estimate) {
            (Verdict::Unclear, _) => {
                // Without the pause, a job could reach the limit during the slow measurement.
                let pauses = Vec::from_iter(jobs.iter().map(Job::pause));
                (judge(Job::measure), pauses)
            }
            judged => (judged, Vec::new()),
        };
        let Verdict::Kill { slot, freed, reason } = verdict else { return None };
        let index = running.iter().position(|job| job.slot == slot)?;
        jobs[index].kill();
        let total = demands.iter().map(|job| job.memory.max).sum();
        let killed = Release::new(usage(total), total, demands[index].memory, Instant::now());
        self.release = Some(killed.after(release));
        self.record_kill(slot, reason);
        Some(freed)
    }

    fn record_kill(&mut self, slot: u32, kill: OutOfMemory) {
        tracing::warn!(slot, %kill, "a job's processes were killed");
        self.kills += 1;
        self.last_kills.insert(slot, (self.kills, kill));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn reservation_waits_only_for_earlier_jobs_that_it_would_squeeze() {
        let guard = MemoryGuard::start(1_000, None).unwrap();
        let first = guard.register(0, Reservation::None, None);
        let fitting = guard.register(1, Reservation::Estimated(300), None);
        let large = guard.register(2, Reservation::Estimated(700), None);
        let _later = guard.register(3, Reservation::None, None);
        assert!(fitting.fits_beside_earlier_jobs(250));
        let mut wait = Box::pin(large.wait_for_earlier_jobs(250));
        assert!(wait.as_mut().now_or_never().is_none());
        drop(first);
        assert!(wait.now_or_never().is_some());
    }

    #[test]
    fn later_job_waits_until_a_retry_leaves_it_a_share() {
        let guard = MemoryGuard::start(1_000, None).unwrap();
        let retry = guard.register(0, Reservation::Estimated(700), None);
        let fitting = guard.register(1, Reservation::None, None);
        let squeezed = guard.register(2, Reservation::None, None);
        assert!(retry.fits_beside_earlier_jobs(250) && fitting.fits_beside_earlier_jobs(250));
        assert!(!squeezed.fits_beside_earlier_jobs(250));
        drop(retry);
        assert!(squeezed.fits_beside_earlier_jobs(250));
    }
}
