//! Detects the changes to a job's namespaces that only a process inside them can see: System V IPC
//! objects and network sysctls. Namespaces with such changes are not reused for the next job.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::OnceLock;

use nix::errno::Errno;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use nix::unistd::geteuid;

use crate::exec::isolation::spec::{Network, Spec};

/// Each of these files has a header line, followed by one line per object.
const IPC_TABLES: [&str; 3] = ["/proc/sysvipc/msg", "/proc/sysvipc/sem", "/proc/sysvipc/shm"];

const NETWORK_SYSCTLS: &str = "/proc/sys/net";

#[derive(Debug)]
pub(super) struct KernelState {
    checks_ipc: bool,
    checks_sysctls: bool,
    sysctls: OnceLock<io::Result<SysctlWatch>>,
}

#[derive(Debug)]
struct SysctlWatch {
    writes: Inotify,
    /// The watched directories stay open, because procfs would otherwise replace their inodes.
    directories: Vec<File>,
}

impl KernelState {
    pub(super) fn new(spec: &Spec) -> Self {
        // The namespaces of a job with its own user are never reused after it has run a process.
        let is_reusable = spec.view.user.is_none();
        Self {
            checks_ipc: is_reusable && spec.own_processes,
            checks_sysctls: is_reusable && spec.network == Network::Own && geteuid().is_root(),
            sysctls: OnceLock::new(),
        }
    }

    /// Starts watching. Call this before each step, because the job's network interface and its
    /// sysctls do not exist yet when init starts.
    pub(super) fn watch(&self) {
        if self.checks_sysctls {
            self.sysctls.get_or_init(SysctlWatch::start);
        }
    }

    /// Whether IPC objects exist, or a sysctl may have been written since the last call.
    pub(super) fn has_changed(&self) -> bool {
        let has_objects = |table| fs::read_to_string(table).is_ok_and(|it| it.lines().count() > 1);
        let is_quiet =
            |watch: &SysctlWatch| watch.writes.read_events().err() == Some(Errno::EAGAIN);
        self.checks_ipc && IPC_TABLES.into_iter().any(has_objects)
            || self.sysctls.get().is_some_and(|watch| !watch.as_ref().is_ok_and(is_quiet))
    }
}

impl SysctlWatch {
    fn start() -> io::Result<Self> {
        let writes = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        let mut watch = Self { writes, directories: Vec::new() };
        watch.add(Path::new(NETWORK_SYSCTLS)).map(|()| watch)
    }

    fn add(&mut self, directory: &Path) -> io::Result<()> {
        self.directories.push(File::open(directory)?);
        self.writes.add_watch(directory, AddWatchFlags::IN_MODIFY)?;
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                self.add(&entry.path())?;
            }
        }
        Ok(())
    }
}
