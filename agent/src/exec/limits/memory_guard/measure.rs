//! Reads the kernel's counters of the memory that jobs share.

use std::fs;
use std::path::PathBuf;

use super::policy::Usage;
use crate::exec::limits::cgroups::{CgroupDirs, SlotCgroup, count, parse_limit, unreclaimable};

/// The amounts of memory that bound an agent's jobs together.
#[derive(Debug)]
pub(super) struct Gauges {
    /// The agent's configured memory, in bytes.
    budget: u64,
    /// The cgroup that contains all jobs and nothing else.
    all_jobs: Option<SlotCgroup>,
    enclosing: Option<AgentCgroup>,
    /// Whether the enclosing cgroup survives reaching its limit.
    may_swap: bool,
    /// Whether jobs can exhaust the budget before any other amount.
    is_budget_smallest: bool,
}

/// A memory cgroup that the agent runs in, such as its container's cgroup.
#[derive(Debug)]
struct AgentCgroup {
    dir: PathBuf,
    is_v2: bool,
}

impl Gauges {
    pub(super) fn new(budget: u64, all_jobs: Option<SlotCgroup>) -> Self {
        let enclosing = AgentCgroup::with_limit();
        let may_swap = enclosing.as_ref().is_some_and(AgentCgroup::may_swap);
        let gauges = Self { budget, all_jobs, enclosing, may_swap, is_budget_smallest: false };
        let is_budget_smallest = gauges.kernel_limits().all(|usage| budget < usage.threshold);
        Self { is_budget_smallest, ..gauges }
    }

    pub(super) const fn budget(&self) -> u64 {
        self.budget
    }

    /// Returns the budget if it matters and no counter shows its usage.
    pub(super) fn unmeasured_budget(&self) -> Option<u64> {
        (self.is_budget_smallest && self.all_jobs.is_none()).then_some(self.budget)
    }

    /// Returns the usage of the amount that has the least headroom.
    pub(super) fn tightest(&self) -> Option<Usage> {
        self.all().min_by_key(|usage| i128::from(usage.threshold) - i128::from(usage.used))
    }

    /// Returns the usage of the smallest amount.
    pub(super) fn smallest(&self) -> Option<Usage> {
        let even_with_swap = self.enclosing.as_ref().and_then(AgentCgroup::usage);
        self.all().chain(even_with_swap).min_by_key(|usage| usage.threshold)
    }

    /// Returns the number of the kernel's OOM kills among the jobs, if they have no cgroups of
    /// their own to count them.
    pub(super) fn shared_kernel_kills(&self) -> u64 {
        let shared = self.enclosing.as_ref().filter(|_| self.all_jobs.is_none());
        shared.map_or(0, AgentCgroup::oom_kills)
    }

    fn all(&self) -> impl Iterator<Item = Usage> {
        let jobs = self.all_jobs.as_ref().filter(|_| self.is_budget_smallest);
        let budget = jobs.map(|jobs| Usage::of_budget(jobs.used_bytes(), self.budget));
        self.kernel_limits().chain(budget)
    }

    fn kernel_limits(&self) -> impl Iterator<Item = Usage> + use<> {
        let enclosing = self.enclosing.as_ref().filter(|_| !self.may_swap);
        let host = host_usage(&fs::read_to_string("/proc/meminfo").unwrap_or_default());
        // The agent's own usage matters only under pressure.
        let host = host.map(|usage| match usage.headroom() {
            Some(_) => usage,
            None => Usage { agent: Some(agent_bytes()), ..usage },
        });
        enclosing.and_then(AgentCgroup::usage).into_iter().chain(host)
    }
}

impl AgentCgroup {
    /// Returns the cgroup with the lowest memory limit among the agent's own and its ancestors.
    fn with_limit() -> Option<Self> {
        let CgroupDirs { mut separate, unified } = CgroupDirs::of_this_process().ok()?;
        let (own, is_v2) = match separate.remove("memory") {
            Some(dir) => (dir, false),
            None => (unified?, true),
        };
        let all = own.ancestors().map(|dir| Self { dir: dir.to_owned(), is_v2 });
        let limited = all.filter_map(|cgroup| Some((cgroup.limit()?, cgroup)));
        limited.min_by_key(|(limit, _)| *limit).map(|(_, cgroup)| cgroup)
    }

    /// Returns the limit in bytes. Kubernetes can change it while the agent runs.
    fn limit(&self) -> Option<u64> {
        parse_limit(&self.read("memory.max", "memory.limit_in_bytes"))
    }

    fn usage(&self) -> Option<Usage> {
        let used = unreclaimable(&self.read("memory.stat", "memory.stat"), self.is_v2);
        Some(Usage::below_kernel_limit(used, self.limit()?))
    }

    /// Whether the kernel can move the cgroup's memory to swap instead of killing a process.
    fn may_swap(&self) -> bool {
        let machine = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        kib_field(&machine, "SwapTotal:").is_some_and(|bytes| bytes > 0) && self.allows_swap()
    }

    fn allows_swap(&self) -> bool {
        let number = |file: PathBuf| fs::read_to_string(file).ok()?.trim().parse::<u64>().ok();
        if self.is_v2 {
            return !self.dir.ancestors().any(|dir| number(dir.join("memory.swap.max")) == Some(0));
        }
        let with_swap = number(self.dir.join("memory.memsw.limit_in_bytes"));
        with_swap.is_none_or(|bytes| Some(bytes) > self.limit())
            && number(self.dir.join("memory.swappiness")) != Some(0)
    }

    /// Returns how many processes the kernel's OOM killer has killed in the cgroup.
    fn oom_kills(&self) -> u64 {
        count(&self.read("memory.events", "memory.oom_control"), "oom_kill ")
    }

    fn read(&self, v2: &str, v1: &str) -> String {
        fs::read_to_string(self.dir.join(if self.is_v2 { v2 } else { v1 })).unwrap_or_default()
    }
}

/// Returns the value in bytes of a line such as `RssAnon: 12 kB`.
pub(super) fn kib_field(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    Some(value.split_ascii_whitespace().next()?.parse::<u64>().ok()? << 10)
}

/// Returns the resident anonymous memory of the agent's process.
fn agent_bytes() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    kib_field(&status, "RssAnon:").unwrap_or(0)
}

/// Parses `/proc/meminfo`. Swap is ignored, because a machine that swaps jobs stalls all of them.
fn host_usage(meminfo: &str) -> Option<Usage> {
    let total = kib_field(meminfo, "MemTotal:")?;
    let used = total.saturating_sub(kib_field(meminfo, "MemAvailable:")?);
    Some(Usage::below_kernel_limit(used, total))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_that_the_host_can_reclaim_counts_as_free() {
        let usage = host_usage("MemTotal: 1048576 kB\nMemFree: 4 kB\nMemAvailable: 786432 kB\n");
        assert_eq!(usage, Some(Usage::below_kernel_limit(256 << 20, 1 << 30)));
    }

    #[test]
    fn swap_is_allowed_unless_the_cgroup_forbids_it() {
        for (file, is_v2, text, allows) in [
            ("memory.swap.max", true, "max\n", true),
            ("memory.swap.max", true, "0\n", false),
            ("memory.memsw.limit_in_bytes", false, "8192\n", true),
            ("memory.memsw.limit_in_bytes", false, "4096\n", false),
            ("memory.swappiness", false, "60\n", true),
            ("memory.swappiness", false, "0\n", false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("memory.limit_in_bytes"), "4096\n").unwrap();
            fs::write(dir.path().join(file), text).unwrap();
            let cgroup = AgentCgroup { dir: dir.path().to_owned(), is_v2 };
            assert_eq!(cgroup.allows_swap(), allows, "{file}: {text}");
        }
    }

    #[test]
    fn cgroup_without_a_limit_has_no_usage() {
        let dir = tempfile::tempdir().unwrap();
        for (file, is_v2, text, limit) in [
            ("memory.max", true, "max\n", None),
            ("memory.max", true, "4096\n", Some(4_096)),
            ("memory.limit_in_bytes", false, "9223372036854771712\n", None),
            ("memory.limit_in_bytes", false, "8192\n", Some(8_192)),
        ] {
            fs::write(dir.path().join(file), text).unwrap();
            let cgroup = AgentCgroup { dir: dir.path().to_owned(), is_v2 };
            assert_eq!(cgroup.usage().map(|usage| usage.limit), limit, "{text}");
        }
    }
}
