//! Finds and signals all descendants of this process.
//!
//! The supervisor is a child subreaper, so it adopts orphaned processes and always sees a job's
//! whole tree. It therefore freezes a job by sending SIGSTOP to every process. A freezer cgroup is
//! not used, because entering it for each step would cost more than a short step.

use std::fs;
use std::io;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;

/// Maximum number of passes when stopping a tree. Each pass catches the processes forked during the
/// previous pass.
const STOP_PASSES_MAX: usize = 100;

/// Returns all descendants of `root`, in no particular order. The result is not atomic, so callers
/// that need certainty repeat the call until nothing changes.
pub(crate) fn descendants(root: Pid) -> Vec<Pid> {
    // Fast path. This runs before each step and after each job, when there are usually no children.
    if root == Pid::this() && has_no_child() {
        return Vec::new();
    }
    let mut found = Vec::new();
    let mut open = vec![root];
    while let Some(parent) = open.pop() {
        for child in children(parent) {
            if !found.contains(&child) {
                found.push(child);
                open.push(child);
            }
        }
    }
    found
}

/// Returns the descendants of this process, which is a supervisor, except for its job's `init`.
pub(super) fn job_processes(init: Option<Pid>) -> Vec<Pid> {
    let mut all = descendants(Pid::this());
    all.retain(|pid| Some(*pid) != init);
    all
}

/// Whether this process has no children.
fn has_no_child() -> bool {
    let any =
        WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT | WaitPidFlag::__WALL;
    waitid(Id::All, any) == Err(Errno::ECHILD)
}

/// Whether the process has exited, even if it is still a zombie.
pub(crate) fn has_ended(pid: Pid) -> bool {
    matches!(state(pid), None | Some('Z' | 'X'))
}

/// Whether the process is stopped by a signal or by a debugger.
pub(crate) fn is_stopped(pid: Pid) -> bool {
    matches!(state(pid), Some('T' | 't'))
}

/// Sends `signal` to all `pids`, ignoring errors.
pub(crate) fn signal_all(pids: &[Pid], signal: Signal) {
    for &pid in pids {
        // ESRCH means that the process has exited. EPERM means that a set-uid binary changed its
        // user; the final kill reports such processes.
        let _ = kill(pid, signal);
    }
}

/// Sends SIGSTOP to all descendants of `root`, repeating until a pass finds no new process.
pub(crate) fn stop_all(root: Pid) {
    stop_selected(root, |_| true);
}

/// Like [`stop_all`], but skips processes that are already stopped. Returns the others.
pub(crate) fn stop_running(root: Pid) -> Vec<Pid> {
    stop_selected(root, |pid| !is_stopped(pid))
}

fn stop_selected(root: Pid, is_selected: impl Fn(Pid) -> bool) -> Vec<Pid> {
    let mut stopped: Vec<Pid> = Vec::new();
    for _ in 0..STOP_PASSES_MAX {
        let mut new = descendants(root);
        new.retain(|pid| !stopped.contains(pid) && is_selected(*pid));
        if new.is_empty() {
            break;
        }
        signal_all(&new, Signal::SIGSTOP);
        stopped.extend(new);
    }
    stopped
}

fn state(pid: Pid) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}

fn children(parent: Pid) -> Vec<Pid> {
    // The kernel lists children per thread.
    let Ok(threads) = fs::read_dir(format!("/proc/{parent}/task")) else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for thread in threads.flatten() {
        match fs::read_to_string(thread.path().join("children")) {
            Ok(text) => {
                found.extend(text.split_ascii_whitespace().filter_map(parse_pid));
            }
            // A kernel without CONFIG_PROC_CHILDREN has no such file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return children_by_scan(parent);
            }
            Err(_) => (),
        }
    }
    found
}

/// Finds the children by reading every process's parent ID. This is slower, but works on every
/// kernel.
fn children_by_scan(parent: Pid) -> Vec<Pid> {
    let Ok(processes) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    processes
        .flatten()
        .filter_map(|entry| parse_pid(entry.file_name().to_str()?))
        .filter(|&pid| parent_of(pid) == Some(parent))
        .collect()
}

pub(crate) fn parent_of(pid: Pid) -> Option<Pid> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The format is `PID (NAME) STATE PARENT …`, where `NAME` may contain parentheses.
    let after_name = &stat[stat.rfind(')')? + 1..];
    parse_pid(after_name.split_ascii_whitespace().nth(1)?)
}

fn parse_pid(text: &str) -> Option<Pid> {
    text.parse().ok().map(Pid::from_raw)
}
