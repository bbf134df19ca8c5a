//! How a supervisor begins: what its process is, and what it joins.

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

use super::system::{allow_open_files, limit};

pub(super) const OOM_SCORE_FILE: &str = "/proc/self/oom_score_adj";

/// Of all steps, as on GitHub's machines, whatever the agent was started with.
const UMASK: u32 = 0o022;

/// Signals that whoever started the agent may have told it to ignore: all, the real-time ones
/// included, but for two that the C library keeps to itself.
const INHERITED: [RangeInclusive<i32>; 2] = [1..=31, 34..=64];

/// More than `/proc` says of a process's state, or of its limits; bytes.
const TOLD_BYTES_MAX: usize = 4 << 10;

/// What the agent wants of a supervisor from the beginning.
#[derive(Debug, Default)]
pub(super) struct Options {
    /// Nothing that it starts may gain privileges.
    pub(super) restrict: bool,
    /// `cgroup.procs` of the groups that it joins.
    pub(super) groups: Vec<PathBuf>,
    /// Most processes of the user that its processes run as.
    pub(super) processes: Option<u64>,
    /// The user that nobody but its processes runs as.
    pub(super) user: Option<u32>,
}

/// What every process gets from its supervisor, and a job of the same user can change there, as by
/// `prlimit --pid $PPID`, `renice`, `chrt` or `taskset`. What `ionice` does is not seen.
#[derive(Debug)]
pub(super) struct Inherited {
    /// They stay open, for they are read behind each step.
    files: [Option<File>; 2],
    at_first: Settings,
}

impl Inherited {
    pub(super) fn now() -> Self {
        let files = ["/proc/self/stat", "/proc/self/limits"].map(|path| File::open(path).ok());
        Self { at_first: Settings::read(&files), files }
    }

    pub(super) fn has_changed(&self) -> bool {
        Settings::read(&self.files) != self.at_first
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Settings {
    /// Of `/proc/self/stat`: nice, real-time priority and policy.
    scheduling: Vec<String>,
    processors: Option<CpuSet>,
    limits: String,
}

impl Settings {
    fn read(files: &[Option<File>; 2]) -> Self {
        let [stat, limits] = files.each_ref().map(|file| {
            let mut bytes = [0; TOLD_BYTES_MAX];
            let length = file.as_ref().and_then(|it| it.read_at(&mut bytes, 0).ok()).unwrap_or(0);
            String::from_utf8_lossy(&bytes[..length]).into_owned()
        });
        // Behind its name, which is the second field of proc_pid_stat(5).
        let fields = (3..).zip(stat.rsplit(") ").next().unwrap_or_default().split(' '));
        let scheduling = fields.filter(|(number, _)| [19, 40, 41].contains(number));
        Self {
            scheduling: scheduling.map(|(_, field)| field.to_owned()).collect(),
            processors: sched_getaffinity(Pid::this()).ok(),
            limits,
        }
    }
}

/// Makes this process a supervisor. Returns what is readable once a child has ended, and its own
/// inclination to be killed for want of memory, where it shares that with jobs.
pub(super) fn settle(options: &Options) -> io::Result<(UnixStream, Option<String>)> {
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
    // It may be refused where the machine's bound for all was lowered since.
    let _ = allow_open_files();
    umask(Mode::from_bits_truncate(UMASK));
    // Whoever started the agent may have asked for another machine's name, or fixed addresses.
    let _ = personality::set(Persona::empty());
    let shares = !options.groups.is_empty();
    let oom_score = shares.then(|| fs::read_to_string(OOM_SCORE_FILE).ok()).flatten();
    // A session of its own: the terminal's signals are for the agent, and steps
    // have no terminal to read from.
    let _ = nix::unistd::setsid();
    prctl::set_child_subreaper(true)?;
    if options.restrict {
        prctl::set_no_new_privs()?;
        // A kernel without filters has hardly keyrings either.
        let _ = crate::keyrings::refuse();
    }
    // Caught and not ignored: what is ignored (or blocked) stays so in the
    // processes started here. Whoever wants the supervisor to end closes its pipe.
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
