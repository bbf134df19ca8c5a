//! Resource limits of jobs, and their enforcement.
//!
//! Each slot has a cgroup if the machine lets the agent create one. The agent uses cgroup v2 if v2
//! offers all required controllers, and cgroup v1 otherwise. Without cgroups, as in a Kubernetes
//! pod, `memory_guard` limits memory, `affinity` limits CPU, and `RLIMIT_NPROC` limits the number
//! of processes of the slot's user.
//!
//! # Design
//!
//! - The slot's supervisor joins the cgroup once, and its children inherit it. Moving each step
//!   into the cgroup would cost more than a short step. Steps get a higher OOM score than the
//!   supervisor, so the kernel kills the supervisor last.
//! - The agent writes the limits before each job. Requested CPU and memory are upper bounds.
//! - A job that requests no CPU may use all idle CPU. Competing slots get equal shares.
//! - A job that requests no memory may use all free memory. With or without cgroups,
//!   `memory_guard` decides which job is killed when none is left.
//! - The cgroup's OOM counter distinguishes an out-of-memory kill from other failures.

mod affinity;
mod cgroups;
mod kill_detector;
mod memory_guard;

use steading_model::Resources;

use crate::process::OutOfMemory;
use affinity::{Cpus, Restriction};
pub(crate) use cgroups::GROUP_FLAG;
pub use cgroups::{Cgroups, SUB_COMMAND, SlotCgroup};
pub(crate) use kill_detector::KillDetector;
pub use memory_guard::GuardedSlot;
pub(crate) use memory_guard::Watch;
use memory_guard::{MemoryGuard, Registration, Reservation};

/// Default limit on the processes and threads of one job.
pub const PROCESSES_DEFAULT: u32 = 4_096;

/// The configurable resource limits of an agent's jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setting {
    /// Maximum number of processes and threads per job.
    pub processes: u32,
}

impl Default for Setting {
    fn default() -> Self {
        Self { processes: PROCESSES_DEFAULT }
    }
}

/// The resource limits of one job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobLimits {
    /// 0 means unlimited.
    pub memory_mib: u32,
    /// 0 means unlimited.
    pub cpu_milli: u32,
    pub processes: u32,
}

impl JobLimits {
    /// Computes the limits of each container of a job that requests `asked`. Containers of the
    /// host's engine are out of the memory guard's reach, so they always get a memory limit.
    pub fn new(setting: Setting, asked: Resources, machine: Resources) -> Self {
        let margin_mib = memory_guard::margin(bytes(machine.memory_mib)) >> 20;
        let most = machine.memory_mib - margin_mib as u32;
        Self {
            memory_mib: if asked.memory_mib > 0 { asked.memory_mib } else { most },
            cpu_milli: asked.cpu_milli,
            processes: setting.processes,
        }
    }
}

/// The restrictions on a supervisor and all its descendants.
#[derive(Clone, Debug, Default)]
pub struct Confinement {
    /// Whether the processes are prevented from gaining privileges.
    pub restrict: bool,
    /// The cgroup that the supervisor joins.
    pub group: Option<SlotCgroup>,
    /// Set if the memory guard watches the processes.
    pub guarded: Option<GuardedSlot>,
    /// The `RLIMIT_NPROC` of the job's user. Setting it also disables core dumps. With `None`, the
    /// agent's limits are inherited.
    pub processes: Option<u32>,
    /// The UID dedicated to this supervisor's jobs. All processes of this user are killed together
    /// with the supervisor.
    pub user: Option<u32>,
}

/// Applies resource limits to the slots of a running agent.
#[derive(Debug, Default)]
pub(crate) struct Limits {
    setting: Option<Setting>,
    machine: Resources,
    groups: Option<Cgroups>,
    /// Why cgroups cannot enforce all limits.
    unavailable: Option<String>,
    memory_guard: Option<MemoryGuard>,
    /// Set if cgroups cannot limit CPU.
    cpus: Option<Cpus>,
}

/// The resources of one job. Dropping this value frees them for other jobs.
#[derive(Debug, Default)]
pub(crate) struct Allocation {
    /// The limits of the job's containers, if the agent enforces any.
    pub(crate) container_limits: Option<JobLimits>,
    registration: Option<Registration>,
    cpus: Option<Cpus>,
    restriction: Option<Restriction>,
}

impl Limits {
    /// Creates cgroups if possible, and starts the memory guard. This function blocks.
    pub(crate) fn init(setting: Option<Setting>, machine: Resources, program: &[String]) -> Self {
        if setting.is_none() {
            return Self::default();
        }
        let groups = Cgroups::create(program);
        let unavailable = match &groups {
            Ok(groups) => groups.missing().map(|it| format!("missing cgroup controllers: {it}")),
            Err(why) => Some(format!("cannot create cgroups: {why}")),
        };
        let groups = groups.ok();
        let with = |controller| groups.as_ref().filter(|groups| groups.has(controller));
        let (budget, all_jobs) =
            (bytes(machine.memory_mib), with("memory").map(Cgroups::all_slots));
        if let Some(all_jobs) = &all_jobs {
            // The kernel enforces this limit if a job outruns the guard.
            let memory_mib = u32::try_from((budget + memory_guard::margin(budget)) >> 20);
            let backstop =
                JobLimits { memory_mib: memory_mib.unwrap_or(0), ..JobLimits::default() };
            if let Err(error) = all_jobs.set(backstop) {
                tracing::warn!(%error, "cannot limit the memory of all jobs together");
            }
        }
        // As everywhere, 0 means unlimited.
        let budget = if budget == 0 { u64::MAX } else { budget };
        let memory_guard = MemoryGuard::start(budget, all_jobs)
            .inspect_err(|error| tracing::error!(%error, "cannot start the memory guard"))
            .ok();
        let cpus = with("cpu").is_none().then(Cpus::of_this_process).and_then(|cpus| {
            cpus.inspect_err(|error| tracing::error!(%error, "cannot read the CPU affinity")).ok()
        });
        Self { setting, machine, groups, unavailable, memory_guard, cpus }
    }

    /// Returns the reason if cgroups cannot enforce all configured limits.
    pub(crate) fn check_enforced(&self) -> Result<(), String> {
        self.unavailable.clone().map_or(Ok(()), Err)
    }

    /// Returns the slot's access to the memory guard, if the guard runs.
    pub(crate) fn guarded(&self, slot: u32) -> Option<GuardedSlot> {
        self.memory_guard.as_ref().map(|guard| guard.slot(slot))
    }

    /// Returns the slot's cgroup, if cgroups are available.
    pub(crate) fn group(&self, slot: u32) -> Option<SlotCgroup> {
        self.groups.as_ref().and_then(|groups| groups.slot(slot))
    }

    /// Returns the restrictions for the supervisor of a slot whose steps run as `user`, or as the
    /// agent's user if `None`.
    pub(crate) fn confinement(&self, slot: u32, user: Option<u32>) -> Confinement {
        Confinement {
            restrict: user.is_some(),
            group: self.group(slot),
            guarded: self.guarded(slot),
            // `RLIMIT_NPROC` counts all processes of a user, so it works only with a dedicated
            // user.
            processes: self.setting.filter(|_| user.is_some()).map(|setting| setting.processes),
            user,
        }
    }

    /// Applies the limits for the slot's next job. `reserved_mib` is the memory that the farm has
    /// reserved for the job after an eviction, or 0.
    pub(crate) fn allocate(&self, slot: u32, asked: Resources, reserved_mib: u32) -> Allocation {
        let Some(setting) = self.setting else { return Allocation::default() };
        let limits = JobLimits::new(setting, asked, self.machine);
        let group = self.group(slot);
        if let Some(group) = &group
            && let Err(error) = group.set(JobLimits { memory_mib: asked.memory_mib, ..limits })
        {
            tracing::error!(%error, slot, "cannot set the job's resource limits");
        }
        let reservation = match (asked.memory_mib, reserved_mib) {
            (0, 0) => Reservation::None,
            (0, mib) => Reservation::Estimated(bytes(mib)),
            (mib, _) => Reservation::Requested(bytes(mib)),
        };
        let group = group.filter(|_| self.groups.as_ref().is_some_and(|all| all.has("memory")));
        let guard = self.memory_guard.as_ref();
        Allocation {
            container_limits: Some(limits),
            registration: guard.map(|guard| guard.register(slot, reservation, group)),
            cpus: self.cpus.clone(),
            restriction: None,
        }
    }

    /// Removes the cgroups. Call this after all their processes have exited.
    pub(crate) fn remove_cgroups(&self) {
        if let Some(groups) = &self.groups {
            groups.remove();
        }
    }
}

impl Allocation {
    /// Applies the CPU limit to the job's supervisor, unless a cgroup enforces the limit.
    pub(crate) fn restrict_cpus(&mut self, supervisor: Option<u32>) {
        if let (Some(cpus), Some(supervisor), Some(limits)) =
            (&self.cpus, supervisor, self.container_limits)
        {
            self.restriction = cpus.restrict(supervisor, limits.cpu_milli);
        }
    }

    /// Whether the job may start, given that a job without a reservation needs `share_mib`.
    pub(crate) fn fits_beside_earlier_jobs(&self, share_mib: u32) -> bool {
        self.registration.as_ref().is_none_or(|job| job.fits_beside_earlier_jobs(bytes(share_mib)))
    }

    /// Waits until [`Self::fits_beside_earlier_jobs`] holds.
    pub(crate) async fn wait_for_earlier_jobs(&self, share_mib: u32) {
        if let Some(job) = &self.registration {
            job.wait_for_earlier_jobs(bytes(share_mib)).await;
        }
    }

    /// Describes the last kill of the job's processes, other than by the limit of its own cgroup.
    pub(crate) fn last_kill(&self) -> Option<OutOfMemory> {
        self.registration.as_ref()?.last_kill()
    }
}

fn bytes(mib: u32) -> u64 {
    u64::from(mib) << 20
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_gets_its_jobs_request_or_most_of_the_machine() {
        let setting = Setting { processes: 7 };
        let machine = Resources { cpu_milli: 4_000, memory_mib: 8_000 };
        let limits = |cpu_milli, memory_mib| {
            let limits = JobLimits::new(setting, Resources { cpu_milli, memory_mib }, machine);
            (limits.cpu_milli, limits.memory_mib, limits.processes)
        };
        assert_eq!(limits(0, 0), (0, 7_488, 7));
        assert_eq!(limits(500, 100), (500, 100, 7));
    }
}
