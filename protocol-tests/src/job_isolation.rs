//! Lets tests communicate with jobs, which have their own processes, network and root directory.

use std::ffi::OsString;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use steading_agent::IsolationReport;
use steading_capabilities::skip;

/// A shell word that identifies the current shell to [`host_pid`].
///
/// It consists of the process ID in the job, the job's PID namespace and the process's start time.
/// The start time is needed because the kernel reuses the numbers of namespaces.
pub const JOB_PROCESS: &str =
    r#"$$.$(stat -Lc %i /proc/$$/ns/pid).$(cut -d" " -f22 /proc/$$/stat)"#;

/// The parts of the host that the jobs of a test's agents can reach.
#[derive(Debug, Default)]
pub(crate) struct HostAccess {
    pub(crate) directories: Vec<PathBuf>,
    pub(crate) ports: Vec<u16>,
    pub(crate) shares_network: bool,
}

impl HostAccess {
    /// Returns the options of `stead agent` that grant this access.
    pub(crate) fn agent_options(&self, stead: &Path) -> Vec<OsString> {
        let mut options = Vec::new();
        for directory in &self.directories {
            options.extend(["--mount".into(), directory.into()]);
        }
        // Without separate networks an agent runs one job at a time, and many tests need more.
        if self.shares_network || !has_job_networks(stead) {
            options.push("--network=shared".into());
        } else {
            options.extend(self.ports.iter().map(|port| format!("--forward-port={port}").into()));
        }
        options
    }
}

/// Returns the host's ID of the process that printed [`JOB_PROCESS`], or `None` if it has exited.
pub fn host_pid(printed: &str) -> Option<u32> {
    let [job_pid, namespace, start] = Vec::from_iter(printed.trim().split('.'))[..] else {
        panic!("`{printed}` does not identify a process");
    };
    let matches = |pid: &u32| -> Option<bool> {
        let read = |name: &str| std::fs::read_to_string(format!("/proc/{pid}/{name}")).ok();
        // The start time is the 22nd field, and the process name in parentheses is the second.
        if read("stat")?.rsplit_once(") ")?.1.split(' ').nth(19)? != start {
            return None;
        }
        let status = read("status")?;
        let pids = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
        let inode = std::fs::metadata(format!("/proc/{pid}/ns/pid")).ok()?.ino();
        Some(pids.split_whitespace().last()? == job_pid && inode.to_string() == namespace)
    };
    let entries = std::fs::read_dir("/proc").expect("read /proc").flatten();
    let mut pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.find(|pid| matches(pid) == Some(true))
}

/// Returns the name under which jobs reach servers on the host's loopback interface.
pub fn host_name(stead: &str) -> &'static str {
    if has_job_networks(stead.as_ref()) { "host.steading.internal" } else { "127.0.0.1" }
}

/// Whether jobs get their own networks on this machine. Reports a skip if they do not.
pub fn has_job_networks(stead: &Path) -> bool {
    probe(stead).network.as_ref().inspect_err(|why| skip("job-network", why)).is_ok()
}

/// Whether jobs get a disposable root on this machine. Reports a skip if they do not.
pub fn has_disposable_roots(stead: &Path) -> bool {
    probe(stead).root.as_ref().inspect_err(|why| skip("disposable-root", why)).is_ok()
}

/// Returns the isolation that this machine provides. Only the first call examines the machine.
pub(crate) fn probe(stead: &Path) -> &'static IsolationReport {
    static REPORT: OnceLock<IsolationReport> = OnceLock::new();
    REPORT.get_or_init(|| {
        let program = [stead.display().to_string()];
        // Use another thread, because the caller may already be inside a runtime.
        let thread = std::thread::spawn(move || {
            let scratch = tempfile::tempdir().expect("create a directory");
            let mode = std::fs::Permissions::from_mode(0o755);
            std::fs::set_permissions(scratch.path(), mode).expect("open the directory to jobs");
            let runtime = tokio::runtime::Runtime::new().expect("start a runtime");
            runtime.block_on(steading_agent::probe_isolation(&program, scratch.path()))
        });
        thread.join().expect("probe the machine")
    })
}
