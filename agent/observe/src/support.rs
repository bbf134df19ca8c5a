//! Checks whether this process can observe other processes.

use std::sync::LazyLock;
use std::{fs, process, thread};

use nix::errno::Errno;
use rustix::thread::{CapabilitySet, capabilities};

use crate::filter;
use crate::sys::{self, Resume};

/// The major and minor version of the kernel.
static KERNEL: LazyLock<(u32, u32)> = LazyLock::new(|| {
    let system = nix::sys::utsname::uname();
    let release = system.as_ref().ok().and_then(|system| system.release().to_str());
    let mut numbers = release.unwrap_or_default().split(|next: char| !next.is_ascii_digit());
    let mut next = || numbers.next().and_then(|number| number.parse().ok()).unwrap_or(0);
    (next(), next())
});

/// Checks whether this process can observe its descendants. The result is cached.
///
/// # Errors
/// Returns the reason why observing is impossible, as a clause such as "ptrace is not permitted".
pub fn support() -> Result<(), String> {
    static SUPPORT: LazyLock<Result<(), String>> = LazyLock::new(probe);
    SUPPORT.clone()
}

/// Whether a process releases its seccomp filter when it exits, which also wakes a thread that is
/// blocked receiving notifications. Before Linux 6.11, a zombie keeps the filter until it is
/// reaped, and only `poll` reports the release.
pub(crate) fn releases_filter_at_exit() -> bool {
    *KERNEL >= (6, 11)
}

fn probe() -> Result<(), String> {
    if *KERNEL < (5, 8) {
        return Err("Linux 5.8 or later is required".to_owned());
    }
    if !fs::read_link("/proc/self").is_ok_and(|link| link == process::id().to_string()) {
        return Err("`/proc` does not belong to the agent's PID namespace".to_owned());
    }
    if !may_trace() {
        return Err("ptrace is not permitted".to_owned());
    }
    // Probe on a temporary thread, because a filter and `no_new_privs` cannot be undone but affect
    // only the thread that sets them.
    let installed = thread::Builder::new()
        .name("observe-probe".to_owned())
        .spawn(filter::install_empty)
        .map_err(|error| format!("cannot start a thread: {error}"))?
        .join();
    match installed {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(Errno::EBUSY)) => Err("another seccomp listener supervises the agent".to_owned()),
        Ok(Err(error)) => Err(format!("seccomp notifications are unavailable: {error}")),
        Err(_) => Err("seccomp notifications are unavailable".to_owned()),
    }
}

fn may_trace() -> bool {
    let scope = fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").unwrap_or_default();
    let is_in_scope = match scope.trim() {
        "2" => {
            capabilities(None).is_ok_and(|own| own.effective.contains(CapabilitySet::SYS_PTRACE))
        }
        "3" => false,
        _ => true,
    };
    // A container's seccomp profile may reject `ptrace` or `process_vm_readv`. This process is not
    // its own tracee, so a permitted `ptrace` call fails with `ESRCH`.
    let byte = 0u8;
    is_in_scope
        && sys::resume(process::id(), Resume::Continue(0)) == Err(Errno::ESRCH)
        && sys::read_memory(process::id(), &raw const byte as u64, &mut [0]).is_ok()
}
