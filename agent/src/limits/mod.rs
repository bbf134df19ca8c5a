//! Resource limits of jobs, and their enforcement.
//!
//! Each slot has a cgroup if the machine lets the agent create one. The agent uses cgroup v2 if v2
//! offers all required controllers, and cgroup v1 otherwise. Without cgroups, `RLIMIT_NPROC` limits
//! the number of processes of the slot's user, and the agent logs once which resources are
//! unlimited.
//!
//! # Design
//!
//! - The slot's supervisor joins the cgroup once, and its children inherit it. Moving each step
//!   into the cgroup would cost more than a short step. Steps get a higher OOM score than the
//!   supervisor, so the kernel kills the supervisor last.
//! - The agent writes the limits before each job. Requested CPU and memory are upper bounds.
//! - A job that requests no CPU may use all idle CPU. Competing slots get equal shares.
//! - A job that requests no memory is limited to the slot's share of the machine. Otherwise one
//!   job's memory use could get another job killed.
//! - The cgroup's OOM counter distinguishes an out-of-memory kill from other failures.

mod groups;

use steading_model::Resources;

pub(crate) use groups::GROUP_FLAG;
pub use groups::{Groups, SUB_COMMAND, SlotGroup};

/// Processes of one job, threads too, unless told otherwise.
pub const PROCESSES_DEFAULT: u32 = 4_096;

/// What the jobs of an agent are held to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setting {
    /// Processes and threads of one job.
    pub processes: u32,
}

impl Default for Setting {
    fn default() -> Self {
        Self { processes: PROCESSES_DEFAULT }
    }
}

/// What one job may use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Share {
    /// 0: as much as there is.
    pub memory_mib: u32,
    /// 0: as much as there is.
    pub cpu_milli: u32,
    pub processes: u32,
}

impl Share {
    /// Of a job that asks for so much, on one of so many slots of a machine that has
    /// `machine`.
    pub fn new(setting: Setting, asked: Resources, machine: Resources, slots: u32) -> Self {
        let part = machine.memory_mib / slots.max(1);
        Self {
            memory_mib: if asked.memory_mib > 0 { asked.memory_mib } else { part },
            cpu_milli: asked.cpu_milli,
            processes: setting.processes,
        }
    }
}

/// What a supervisor and all that it starts is held by.
#[derive(Clone, Debug, Default)]
pub struct Confinement {
    /// Nothing may gain privileges.
    pub restrict: bool,
    /// The control group that it joins.
    pub group: Option<SlotGroup>,
    /// Most processes of the user that its processes run as; also, they leave no core
    /// files. None: as the agent itself.
    pub processes: Option<u32>,
    /// The user that nobody but its processes runs as: all of that user's are killed with it.
    pub user: Option<u32>,
}

/// The limits of a running agent.
#[derive(Debug)]
pub(crate) struct Limits {
    setting: Option<Setting>,
    groups: Option<Groups>,
}

impl Limits {
    /// Makes groups where that can be done, and says what is not limited. `own_user`: jobs run
    /// as the agent's own user. Blocks.
    pub(crate) fn take(setting: Option<Setting>, own_user: bool, program: &[String]) -> Self {
        let groups = setting.and_then(|_| match Groups::take(program) {
            Ok(groups) => Some(groups),
            Err(why) => {
                let processes = if own_user { "not limited" } else { "limited per user" };
                tracing::warn!(
                    why,
                    processes,
                    "memory and CPU limits for jobs are not enforced: the agent cannot create \
                     cgroups"
                );
                None
            }
        });
        if let Some(missing) = groups.as_ref().and_then(Groups::missing) {
            tracing::warn!(
                missing,
                "some job limits are not enforced: this machine is missing cgroup controllers"
            );
        }
        Self { setting, groups }
    }

    /// The group of a slot.
    pub(crate) fn group(&self, slot: u32) -> Option<SlotGroup> {
        self.groups.as_ref().and_then(|groups| groups.slot(slot))
    }

    /// What holds the supervisor of a slot whose steps run as `user`; none: as the agent's own.
    pub(crate) fn confinement(&self, slot: u32, user: Option<u32>) -> Confinement {
        Confinement {
            restrict: user.is_some(),
            group: self.group(slot),
            // The number counts for all processes of a user, so one that others have too
            // cannot be held to it.
            processes: self.setting.filter(|_| user.is_some()).map(|setting| setting.processes),
            user,
        }
    }

    /// Holds the next job of a slot to its share.
    pub(crate) fn set(
        &self,
        slot: u32,
        asked: Resources,
        machine: Resources,
        slots: u32,
    ) -> Option<Share> {
        let share = Share::new(self.setting?, asked, machine, slots);
        if let Some(group) = self.group(slot)
            && let Err(error) = group.set(share)
        {
            tracing::error!(%error, slot, "cannot set the job's resource limits");
        }
        Some(share)
    }

    /// Removes the groups. Nothing runs in them any more.
    pub(crate) fn leave(&self) {
        if let Some(groups) = &self.groups {
            groups.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_gets_what_it_asks_for_and_else_its_slots_part() {
        let setting = Setting { processes: 7 };
        let machine = Resources { cpu_milli: 4_000, memory_mib: 8_000 };
        let share = |cpu_milli, memory_mib| {
            let share = Share::new(setting, Resources { cpu_milli, memory_mib }, machine, 4);
            (share.cpu_milli, share.memory_mib, share.processes)
        };
        assert_eq!(share(0, 0), (0, 2_000, 7));
        assert_eq!(share(500, 100), (500, 100, 7));
        assert_eq!(share(0, 6_000), (0, 6_000, 7));
    }
}
