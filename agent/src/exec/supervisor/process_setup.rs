//! Configures the supervisor process at startup: its cgroups, limits, session and signal handling.

use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use nix::sched::{CpuSet, sched_getaffinity};
use nix::sys::personality::{self, Persona};
use nix::sys::prctl;
use nix::sys::signal::SigSet;
use nix::sys::stat::{Mode, umask};
use nix::unistd::Pid;
use signal_hook::consts::{FORBIDDEN, SIGCHLD};

use super::syscalls::{allow_open_files, limit};
use crate::exec::spawn::OomScore;

/// The umask of all steps. It matches GitHub's runners, regardless of the agent's own umask.
const UMASK: u32 = 0o022;

/// The signals whose handling may have been inherited from the agent's parent. These are all
/// signals, including real-time ones, except the two that the C library reserves.
const INHERITED: [RangeInclusive<i32>; 2] = [1..=31, 34..=64];

/// Buffer size for reading `/proc/self/stat` and `/proc/self/limits`, in bytes.
const PROC_FILE_BYTES_MAX: usize = 4 << 10;

/// The supervisor's command-line options.
#[derive(Debug, Default)]
pub(super) struct Options {
    /// Whether child processes are prevented from gaining privileges.
    pub(super) restrict: bool,
    /// The `cgroup.procs` files of the cgroups to join.
    pub(super) groups: Vec<PathBuf>,
    /// Whether jobs share the agent's memory limit.
    pub(super) shares_memory: bool,
    /// The process limit of the job's user.
    pub(super) processes: Option<u64>,
    /// The UID dedicated to this supervisor's jobs.
    pub(super) user: Option<u32>,
}

/// Detects changes to the settings that every child inherits from the supervisor or from init.
///
/// A job that runs as the same user can change them, for example with `prlimit --pid $PPID`,
/// `renice`, `chrt` or `taskset`. Changes by `ionice` are not detected.
#[derive(Debug)]
pub(super) struct Inherited {
    pid: Pid,
    /// The `/proc` files, kept open because they are read after every step.
    files: [Option<File>; 2],
    initial: Settings,
}

impl Inherited {
    pub(super) fn of(pid: Pid) -> Self {
        let files = ["stat", "limits"].map(|name| File::open(format!("/proc/{pid}/{name}")).ok());
        Self { pid, initial: Settings::read(pid, &files), files }
    }

    pub(super) fn has_changed(&self) -> bool {
        Settings::read(self.pid, &self.files) != self.initial
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Settings {
    /// The nice value, real-time priority and scheduling policy from `/proc/self/stat`.
    scheduling: Vec<String>,
    processors: Option<CpuSet>,
    limits: String,
}

impl Settings {
    fn read(pid: Pid, files: &[Option<File>; 2]) -> Self {
        let [stat, limits] = files.each_ref().map(|file| {
            let mut bytes = [0; PROC_FILE_BYTES_MAX];
            let length = file.as_ref().and_then(|it| it.read_at(&mut bytes, 0).ok()).unwrap_or(0);
            String::from_utf8_lossy(&bytes[..length]).into_owned()
        });
        // Start after the process name, which is field 2 in proc_pid_stat(5).
        let fields = (3..).zip(stat.rsplit(") ").next().unwrap_or_default().split(' '));
        let scheduling = fields.filter(|(number, _)| [19, 40, 41].contains(number));
        Self {
            scheduling: scheduling.map(|(_, field)| field.to_owned()).collect(),
            processors: sched_getaffinity(pid).ok(),
            limits,
        }
    }
}

/// Sets this process up as a supervisor. Returns a socket that becomes readable when a child exits,
/// and the process's `oom_score_adj` if it shares a cgroup with its jobs.
pub(super) fn set_up_process(options: &Options) -> io::Result<(UnixStream, Option<OomScore>)> {
    for path in &options.groups {
        fs::write(path, "0").map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("cannot join cgroup `{}`: {error}", path.display()),
            )
        })?;
    }
    if options.processes.is_some() {
        limit()?;
    }
    // This can fail if the system-wide limit has been lowered since the agent started.
    let _ = allow_open_files();
    umask(Mode::from_bits_truncate(UMASK));
    // Reset the personality, because the agent may have inherited a fake architecture or disabled
    // address randomization.
    let _ = personality::set(Persona::empty());
    let shares = options.shares_memory || !options.groups.is_empty();
    let oom_score = shares.then(OomScore::open).flatten();
    // Start a new session, so that terminal signals reach only the agent and steps cannot read from
    // the terminal.
    let _ = nix::unistd::setsid();
    prctl::set_child_subreaper(true)?;
    if options.restrict {
        prctl::set_no_new_privs()?;
        // Ignore errors: a kernel without seccomp is unlikely to have keyrings.
        let _ = crate::process::keyring_filter::block_keyrings();
    }
    // Catch signals instead of ignoring them, because children inherit ignored and blocked signals.
    // The supervisor is stopped by closing its pipe.
    let caught = Arc::new(AtomicBool::new(false));
    let inherited = INHERITED.into_iter().flatten();
    for signal in inherited.filter(|one| *one != SIGCHLD && !FORBIDDEN.contains(one)) {
        signal_hook::flag::register(signal, Arc::clone(&caught))?;
    }
    SigSet::empty().thread_set_mask()?;
    let (children, wake) = UnixStream::pair()?;
    children.set_nonblocking(true)?;
    signal_hook::low_level::pipe::register(SIGCHLD, wake)?;
    Ok((children, oom_score))
}
