//! Finds, creates and configures cgroups. The agent has one cgroup directory with a child per slot,
//! in each hierarchy (cgroup v1) or in the unified hierarchy (cgroup v2).
//!
//! In cgroup v2, a cgroup that contains processes cannot delegate controllers to its children. If
//! the agent starts in such a cgroup, as it does in a container, it first moves itself into a child
//! cgroup. It moves back if other processes remain in the original cgroup.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::poll::{PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use steading_base::random;

use super::JobLimits;
use crate::util::clock::boottime_ms;

/// The hidden subcommand of a slot's supervisor, which joins the slot's cgroup.
pub const SUB_COMMAND: &str = "__supervisor";

/// Prefix of the supervisor's argument that gives the path of a `cgroup.procs` file to join. The
/// argument may be repeated.
pub(crate) const GROUP_FLAG: &str = "--group=";

/// Name prefix of the agent's cgroup, followed by 16 random hexadecimal digits. A process ID would
/// not be unique, because agents in different containers can have the same ID.
const PREFIX: &str = "steading-";

/// Maximum number of attempts to create and lock a cgroup. An attempt fails if another agent
/// removes the still unlocked cgroup as abandoned.
const MAKE_TRIES_MAX: u32 = 8;

/// Timeout and poll interval for killing the processes of a dead agent, in milliseconds.
const ORPHANS_MS_MAX: u64 = 10_000;
const ORPHANS_POLL_MS: u16 = 10;

/// The child cgroup that the agent moves itself into under cgroup v2.
const OWN: &str = "agent";

/// The required controllers, which have the same names in v1 and v2.
const CONTROLLERS: [&str; 3] = ["memory", "cpu", "pids"];

/// The period of the CPU quota, in microseconds.
const CPU_PERIOD_US: u64 = 100_000;

/// cgroup v1 reports "no limit" as a number of bytes just below 2^63.
const UNLIMITED_BYTES_MIN: u64 = 1 << 62;

/// The cgroups of one agent.
#[derive(Debug)]
pub struct Cgroups {
    /// The agent's top-level cgroup directories.
    own: Hierarchy,
    /// Locks on those directories, which keep other agents from removing them while this process
    /// runs.
    _locks: Vec<File>,
}

/// The cgroup of one slot, or the parent of all slots' cgroups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotCgroup {
    kind: Hierarchy,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Hierarchy {
    /// cgroup v1, with one directory per available controller.
    Separate(BTreeMap<&'static str, PathBuf>),
    Unified(PathBuf),
}

impl Cgroups {
    /// Creates the agent's cgroups and checks that a process can join them. Also kills the
    /// processes of dead agents and removes their cgroups.
    ///
    /// # Errors
    ///
    /// A message for the user that explains why cgroups are unavailable.
    pub fn create(program: &[String]) -> Result<Self, String> {
        let groups = Self::make(&CgroupDirs::of_this_process()?)
            .map_err(|(path, error)| format!("`{}`: {error}", path.display()))?;
        match groups.try_to_join(program) {
            Ok(()) => Ok(groups),
            Err(why) => {
                groups.remove();
                Err(why)
            }
        }
    }

    fn make(places: &CgroupDirs) -> Result<Self, (PathBuf, io::Error)> {
        let unified = places.unified.as_deref().filter(|place| has_all_controllers(place));
        if let Some(place) = unified {
            remove_abandoned(place);
            enable_controllers(place)?;
            let (folder, lock) = make_locked(place)?;
            enable_controllers(&folder)?;
            return Ok(Self { own: Hierarchy::Unified(folder), _locks: vec![lock] });
        }
        let (mut folders, mut locks) = (BTreeMap::new(), Vec::new());
        for (&controller, place) in &places.separate {
            remove_abandoned(place);
            let (folder, lock) = make_locked(place)?;
            folders.insert(controller, folder);
            locks.push(lock);
        }
        if folders.is_empty() {
            let none = io::Error::new(io::ErrorKind::NotFound, "no cgroup controllers are mounted");
            return Err((PathBuf::from("/sys/fs/cgroup"), none));
        }
        Ok(Self { own: Hierarchy::Separate(folders), _locks: locks })
    }

    /// Returns the slot's cgroup, creating it if necessary.
    pub fn slot(&self, index: u32) -> Option<SlotCgroup> {
        let name = index.to_string();
        let kind = match &self.own {
            Hierarchy::Unified(folder) => Hierarchy::Unified(folder.join(name)),
            Hierarchy::Separate(folders) => {
                let below = folders.iter().map(|(of, folder)| (*of, folder.join(&name)));
                Hierarchy::Separate(below.collect())
            }
        };
        for folder in kind.directories() {
            if let Err((path, error)) = create_cgroup(folder) {
                tracing::error!(%error, path = %path.display(), "cannot create the slot's cgroup");
                return None;
            }
        }
        Some(SlotCgroup { kind })
    }

    /// Returns the names of the missing controllers, if any.
    pub fn missing(&self) -> Option<String> {
        let Hierarchy::Separate(folders) = &self.own else {
            return None;
        };
        let missing = CONTROLLERS.into_iter().filter(|name| !folders.contains_key(name));
        let missing = missing.collect::<Vec<_>>().join(", ");
        Some(missing).filter(|missing| !missing.is_empty())
    }

    /// Whether the slots' cgroups have this controller.
    pub(super) fn has(&self, controller: &str) -> bool {
        match &self.own {
            Hierarchy::Separate(folders) => folders.contains_key(controller),
            Hierarchy::Unified(_) => true,
        }
    }

    /// Returns the parent of the slots' cgroups.
    pub(super) fn all_slots(&self) -> SlotCgroup {
        SlotCgroup { kind: self.own.clone() }
    }

    /// Removes the cgroups, except those that still contain processes.
    pub fn remove(&self) {
        self.own.directories().for_each(remove);
    }

    /// Tests the cgroups by starting a supervisor, which joins one and exits because its input is
    /// empty.
    fn try_to_join(&self, program: &[String]) -> Result<(), String> {
        let (Some(group), Some((name, arguments))) = (self.slot(0), program.split_first()) else {
            return Ok(());
        };
        let tried = Command::new(name)
            .args(arguments)
            .arg(SUB_COMMAND)
            .args(group.arguments())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .output()
            .map_err(|error| format!("`{name}`: {error}"))?;
        match tried.status.success() {
            true => Ok(()),
            false => Err(String::from_utf8_lossy(&tried.stderr).trim().to_owned()),
        }
    }
}

impl Hierarchy {
    fn directories(&self) -> impl Iterator<Item = &Path> {
        let (separate, unified) = match self {
            Self::Separate(folders) => (Some(folders.values()), None),
            Self::Unified(folder) => (None, Some(folder)),
        };
        separate.into_iter().flatten().chain(unified).map(PathBuf::as_path)
    }
}

impl SlotCgroup {
    /// Returns the member processes that are visible in this PID namespace.
    pub(crate) fn members(&self) -> Vec<Pid> {
        self.kind.directories().next().map(members).unwrap_or_default()
    }

    /// Returns the files to which a process writes its ID to join this cgroup.
    pub fn member_files(&self) -> impl Iterator<Item = PathBuf> {
        self.kind.directories().map(|folder| folder.join("cgroup.procs"))
    }

    /// Returns the arguments that make a supervisor join this cgroup.
    pub(crate) fn arguments(&self) -> Vec<String> {
        self.member_files().map(|path| format!("{GROUP_FLAG}{}", path.display())).collect()
    }

    /// Writes a job's limits to the cgroup.
    ///
    /// # Errors
    ///
    /// The kernel rejects a limit, for example a memory limit below the current usage.
    pub fn set(&self, share: JobLimits) -> io::Result<()> {
        let bytes = u64::from(share.memory_mib) << 20;
        let quota_us = u64::from(share.cpu_milli) * CPU_PERIOD_US / 1_000;
        match &self.kind {
            Hierarchy::Unified(folder) => {
                // Ignore errors: this file does not exist on every kernel, and it does not matter
                // without swap.
                let _ = fs::write(folder.join("memory.swap.max"), "0");
                fs::write(folder.join("memory.max"), or_max(bytes))?;
                let cpu = format!("{} {CPU_PERIOD_US}", or_max(quota_us));
                fs::write(folder.join("cpu.max"), cpu)?;
                fs::write(folder.join("pids.max"), or_max(share.processes.into()))
            }
            Hierarchy::Separate(folders) => {
                if let Some(folder) = folders.get("memory") {
                    let bytes = if bytes == 0 { "-1".to_owned() } else { bytes.to_string() };
                    // Write the memory-plus-swap limit both before and after the memory limit. It
                    // must never be below the memory limit, so only one order works for an increase
                    // and the other for a decrease. Some kernels lack the file.
                    let with_swap = folder.join("memory.memsw.limit_in_bytes");
                    let _ = fs::write(&with_swap, &bytes);
                    fs::write(folder.join("memory.limit_in_bytes"), &bytes)?;
                    let _ = fs::write(&with_swap, &bytes);
                }
                if let Some(folder) = folders.get("cpu") {
                    fs::write(folder.join("cpu.cfs_period_us"), CPU_PERIOD_US.to_string())?;
                    let quota = match quota_us {
                        0 => "-1".to_owned(),
                        quota => quota.to_string(),
                    };
                    fs::write(folder.join("cpu.cfs_quota_us"), quota)?;
                }
                match folders.get("pids") {
                    Some(folder) => {
                        fs::write(folder.join("pids.max"), or_max(share.processes.into()))
                    }
                    None => Ok(()),
                }
            }
        }
    }

    /// Returns the number of OOM kills in this cgroup, or 0 if the kernel does not report them.
    pub fn oom_kills(&self) -> u64 {
        count(&self.read("memory", "memory.events", "memory.oom_control"), "oom_kill ")
    }

    /// Returns how often the process limit made a fork fail, or 0 if the kernel does not report
    /// this.
    pub fn refused_processes(&self) -> u64 {
        count(&self.read("pids", "pids.events", "pids.events"), "max ")
    }

    /// Returns the process limit, or 0 if there is none.
    pub fn processes(&self) -> u64 {
        self.read("pids", "pids.max", "pids.max").trim().parse().unwrap_or(0)
    }

    /// Returns the memory limit in MiB, or 0 if there is none.
    pub fn memory_mib(&self) -> u64 {
        let text = self.read("memory", "memory.max", "memory.limit_in_bytes");
        parse_limit(&text).map_or(0, |bytes| bytes >> 20)
    }

    /// Returns the memory that the kernel cannot reclaim from this cgroup and its children.
    pub(super) fn used_bytes(&self) -> u64 {
        let stat = self.read("memory", "memory.stat", "memory.stat");
        unreclaimable(&stat, matches!(self.kind, Hierarchy::Unified(_)))
    }

    /// Reads a controller's file, which is named `unified` in v2 and `separate` in v1. Returns an
    /// empty string if the file is missing.
    fn read(&self, controller: &str, unified: &str, separate: &str) -> String {
        let path = match &self.kind {
            Hierarchy::Unified(folder) => Some(folder.join(unified)),
            Hierarchy::Separate(folders) => {
                folders.get(controller).map(|folder| folder.join(separate))
            }
        };
        path.and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default()
    }
}

/// Parses the number on the line that starts with `begin`. Returns 0 if there is no such line.
pub(super) fn count(text: &str, begin: &str) -> u64 {
    let found = text.lines().find_map(|line| line.strip_prefix(begin));
    found.and_then(|count| count.trim().parse().ok()).unwrap_or(0)
}

/// Returns the bytes in `memory.stat` that the kernel cannot reclaim without swap.
pub(super) fn unreclaimable(stat: &str, is_v2: bool) -> u64 {
    let sum = |names: &[&str]| names.iter().map(|name| count(stat, name)).sum::<u64>();
    if !is_v2 {
        return sum(&["total_rss ", "total_shmem "]);
    }
    // Linux reports the total `kernel` since 5.18, and only its parts before.
    let kernel = count(stat, "kernel ").saturating_sub(count(stat, "slab_reclaimable "));
    let parts = sum(&["kernel_stack ", "pagetables ", "slab_unreclaimable "]);
    sum(&["anon ", "shmem ", "sock "]) + kernel.max(parts)
}

/// Parses a memory limit in bytes. Returns `None` if there is no limit.
pub(super) fn parse_limit(text: &str) -> Option<u64> {
    text.trim().parse().ok().filter(|bytes| *bytes < UNLIMITED_BYTES_MIN)
}

fn or_max(number: u64) -> String {
    if number == 0 { "max".to_owned() } else { number.to_string() }
}

/// Whether all required controllers are available in this v2 cgroup.
fn has_all_controllers(place: &Path) -> bool {
    let text = fs::read_to_string(place.join("cgroup.controllers")).unwrap_or_default();
    let has = |name: &&str| text.split_ascii_whitespace().any(|word| word == *name);
    CONTROLLERS.iter().all(has)
}

/// Enables the controllers for the children of `folder`.
fn enable_controllers(folder: &Path) -> Result<(), (PathBuf, io::Error)> {
    let path = folder.join("cgroup.subtree_control");
    let text = CONTROLLERS.map(|name| format!("+{name}")).join(" ");
    let Err(error) = fs::write(&path, &text) else { return Ok(()) };
    if error.kind() != io::ErrorKind::ResourceBusy {
        return Err((path, error));
    }
    // The cgroup contains processes. Moving the agent into a child helps if the agent is the only
    // member.
    let own = folder.join(OWN);
    create_cgroup(&own)?;
    let join = |folder: &Path| {
        let path = folder.join("cgroup.procs");
        fs::write(&path, "0").map_err(|error| (path, error))
    };
    join(&own)?;
    fs::write(&path, &text).map_err(|error| {
        let _ = join(folder);
        let _ = fs::remove_dir(&own);
        (path, error)
    })
}

fn create_cgroup(path: &Path) -> Result<(), (PathBuf, io::Error)> {
    match fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err((path.into(), error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Creates and locks a uniquely named cgroup under `place`.
fn make_locked(place: &Path) -> Result<(PathBuf, File), (PathBuf, io::Error)> {
    for _ in 0..MAKE_TRIES_MAX {
        let folder = place.join(format!("{PREFIX}{:016x}", random()));
        fs::create_dir(&folder).map_err(|error| (folder.clone(), error))?;
        // Before the lock is taken, another agent may remove the new directory as abandoned.
        if let Ok(lock) = File::open(&folder)
            && lock.try_lock().is_ok()
            && folder.exists()
        {
            return Ok((folder, lock));
        }
    }
    Err((place.to_owned(), io::Error::other("other agents keep removing the new cgroup")))
}

/// Kills the processes of dead agents and removes their cgroups. An agent counts as alive while its
/// lock is held, even if its process is in another PID namespace.
fn remove_abandoned(place: &Path) {
    let entries = fs::read_dir(place).into_iter().flatten().flatten();
    for entry in entries {
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
        let ours = number.is_some_and(|number| {
            number.len() == 16 && number.bytes().all(|digit| digit.is_ascii_hexdigit())
        });
        if ours
            && let Ok(lock) = File::open(entry.path())
            && lock.try_lock().is_ok()
        {
            kill_orphans(&entry.path());
            remove(&entry.path());
        }
    }
}

/// Kills all processes in the child cgroups of `folder`, and waits for them to exit.
fn kill_orphans(folder: &Path) {
    let groups: Vec<PathBuf> =
        fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    let give_up_at_ms = boottime_ms() + ORPHANS_MS_MAX;
    loop {
        let left: Vec<Pid> = groups.iter().flat_map(|group| members(group)).collect();
        if left.is_empty() {
            return;
        }
        if boottime_ms() >= give_up_at_ms {
            tracing::error!(?left, "cannot kill the processes left by an earlier agent process");
            return;
        }
        for pid in left {
            let _ = kill(pid, Signal::SIGKILL);
        }
        let _ = poll(&mut [], PollTimeout::from(ORPHANS_POLL_MS));
    }
}

/// Returns the processes in a cgroup. Processes outside this PID namespace are listed as 0 and
/// skipped.
fn members(group: &Path) -> Vec<Pid> {
    let text = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    let pids = text.lines().filter_map(|line| line.parse().ok());
    pids.filter(|pid| *pid > 0).map(Pid::from_raw).collect()
}

fn remove(folder: &Path) {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        let _ = fs::remove_dir(entry.path());
    }
    if let Err(error) = fs::remove_dir(folder) {
        tracing::debug!(folder = %folder.display(), %error, "cannot remove the cgroup");
    }
}

/// The directories of the cgroups that this process belongs to.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CgroupDirs {
    pub(super) separate: BTreeMap<&'static str, PathBuf>,
    pub(super) unified: Option<PathBuf>,
}

impl CgroupDirs {
    pub(super) fn of_this_process() -> Result<Self, String> {
        let text =
            |path: &str| fs::read_to_string(path).map_err(|error| format!("{path}: {error}"));
        Ok(Self::read(&text("/proc/self/mountinfo")?, &text("/proc/self/cgroup")?))
    }

    /// Parses the contents of `/proc/self/mountinfo` and `/proc/self/cgroup`.
    fn read(mounts: &str, own: &str) -> Self {
        // Each line is `ID:CONTROLLER,CONTROLLER:PATH`. The v2 hierarchy has ID 0 and no
        // controllers.
        let own: Vec<(&str, &str)> =
            own.lines().filter_map(|line| line.split_once(':')?.1.split_once(':')).collect();
        let own_of = |controller: &str| {
            let mut of =
                own.iter().filter(|(list, _)| list.split(',').any(|name| name == controller));
            of.next().map(|(_, path)| *path)
        };
        let mut places = Self::default();
        for line in mounts.lines() {
            // `ID PARENT DEVICE ROOT POINT OPTIONS … - TYPE SOURCE SUPER_OPTIONS`
            let Some((mount, system)) = line.split_once(" - ") else { continue };
            let mut mount = mount.split(' ').skip(3);
            let (Some(root), Some(point)) = (mount.next(), mount.next()) else { continue };
            let mut system = system.split(' ');
            let (kind, options) = (system.next(), system.nth(1).unwrap_or_default());
            let seen = |path: &str| cgroup_dir(root, point, path);
            match kind {
                Some("cgroup2") => places.unified = own_of("").and_then(seen),
                Some("cgroup") => {
                    let has = |name: &&str| options.split(',').any(|option| option == *name);
                    for name in CONTROLLERS.into_iter().filter(has) {
                        if let Some(place) = own_of(name).and_then(seen) {
                            places.separate.insert(name, place);
                        }
                    }
                }
                _ => (),
            }
        }
        places
    }
}

/// Returns the directory of cgroup `group`, given that the hierarchy's subtree `root` is mounted at
/// `point`.
fn cgroup_dir(root: &str, point: &str, group: &str) -> Option<PathBuf> {
    let below = Path::new(group).strip_prefix(root).ok()?;
    Some(Path::new(point).join(below))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_cache_and_reclaimable_slabs_do_not_count() {
        let v1 = "cache 9000\nrss 1\ntotal_cache 9000\ntotal_rss 500\ntotal_rss_huge 400\n\
                  total_shmem 30\n";
        assert_eq!(unreclaimable(v1, false), 530);
        let v2 = "anon 500\nfile 9000\nkernel_stack 1\npagetables 2\nsock 4\nshmem 30\n\
                  anon_thp 400\nslab_reclaimable 700\nslab_unreclaimable 5\n";
        assert_eq!(unreclaimable(v2, true), 542);
        assert_eq!(unreclaimable(&format!("{v2}kernel 720\n"), true), 554);
    }

    #[test]
    fn own_groups_are_found_where_they_are_mounted() {
        let separate = "30 29 0:26 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct
31 29 0:27 /box /sys/fs/cgroup/memory rw,relatime shared:9 - cgroup cgroup rw,memory
32 29 0:28 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw
33 29 0:29 / /sys rw - sysfs sysfs rw";
        let own = "3:cpu,cpuacct:/\n2:memory:/box/in\n0::/user";
        let places = CgroupDirs::read(separate, own);
        let at = |name: &str| places.separate.get(name).map(PathBuf::as_path);
        assert_eq!(at("cpu"), Some(Path::new("/sys/fs/cgroup/cpu,cpuacct")));
        assert_eq!(at("memory"), Some(Path::new("/sys/fs/cgroup/memory/in")));
        assert_eq!(at("pids"), None);
        assert_eq!(places.unified, Some(PathBuf::from("/sys/fs/cgroup/unified/user")));
        // A cgroup outside the mounted subtree.
        assert_eq!(cgroup_dir("/box", "/sys/fs/cgroup/memory", "/other"), None);
    }
}
