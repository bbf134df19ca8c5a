//! Kills a job's processes, and tracks those that cannot be killed.

use std::fs;
use std::os::fd::AsFd as _;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid, geteuid, setresuid};
use rustix::process::{PidfdFlags, pidfd_open};

use crate::exec::process_tree::{descendants, has_ended, job_processes};
use crate::exec::spawn::{Reaped, reap_one};
use crate::process::Leftovers;
use crate::util::clock::boottime_ms;

/// Interval for polling whether killed processes have exited, in milliseconds.
const REAP_POLL_MS: u16 = 20;

/// How long to wait for killed processes, in milliseconds. A process that takes longer is stuck in
/// the kernel, where no signal helps.
const KILL_WAIT_MS_MAX: u64 = 10_000;

/// Maximum number of killed processes that are reported by name. The rest are only counted.
const NAMED_MAX: usize = 20;

/// Kills a supervisor's descendants, and remembers those that survived.
#[derive(Debug)]
pub(super) struct Reaper {
    /// The UID dedicated to the job's processes, if any.
    user: Option<Uid>,
    /// Processes that survived an earlier kill. They are not waited for again.
    given_up: Vec<Pid>,
}

impl Reaper {
    /// Creates a reaper. `user` is the job's dedicated UID, which is used only if the supervisor
    /// runs as root.
    pub(super) fn new(user: Option<u32>) -> Self {
        let user = user.filter(|_| geteuid().is_root()).map(Uid::from_raw);
        Self { user: user.filter(|user| !user.is_root()), given_up: Vec::new() }
    }

    /// Whether there is certainly nothing to kill. A dedicated user may have processes outside the
    /// supervisor's tree.
    pub(super) fn has_nothing(&self, init: Option<Pid>) -> bool {
        self.user.is_none() && job_processes(init).is_empty()
    }

    /// Kills all descendants and waits for them to exit. `own` lists the job's init and the running
    /// commands. Returns the other processes as leftovers, and the exit statuses of `own`.
    pub(super) fn kill_descendants(&mut self, own: &[Pid]) -> (Leftovers, Vec<Reaped>) {
        let give_up_at_ms = boottime_ms() + KILL_WAIT_MS_MAX;
        let mut left = Leftovers::default();
        let mut told: Vec<Pid> = Vec::new();
        let mut ended = Vec::new();
        loop {
            ended.extend(std::iter::from_fn(reap_one).filter(|(pid, _)| own.contains(pid)));
            let mut tree = descendants(Pid::this());
            self.given_up.retain(|pid| tree.contains(pid));
            tree.retain(|pid| !self.given_up.contains(pid));
            if tree.is_empty() {
                break;
            }
            let new: Vec<Pid> = tree.iter().copied().filter(|pid| !told.contains(pid)).collect();
            for &pid in new.iter().filter(|pid| !own.contains(pid)) {
                left.killed += 1;
                if left.named.len() < NAMED_MAX {
                    left.named.push(name_of(pid));
                }
            }
            let may_not = kill_all(&tree);
            if new.is_empty() {
                // Every process has been signalled. Wait for the kernel to remove them.
                let stays = |pid: &Pid| may_not.contains(pid) || has_ended(*pid);
                if tree.iter().all(stays) || boottime_ms() >= give_up_at_ms {
                    self.give_up(&tree, &mut left);
                    break;
                }
                wait_briefly(tree.iter().copied().find(|pid| !stays(pid)));
            } else if !told.is_empty() {
                // The job forks faster than the tree can be scanned.
                self.kill_user_processes();
            }
            told.extend(new);
        }
        // Also kill the user's processes that are no longer descendants of the supervisor.
        self.kill_user_processes();
        (left, ended)
    }

    fn give_up(&mut self, tree: &[Pid], left: &mut Leftovers) {
        for &pid in tree.iter().filter(|pid| !has_ended(**pid)) {
            let name = name_of(pid);
            if let Some(at) = left.named.iter().position(|named| *named == name) {
                left.named.remove(at);
            }
            left.killed = left.killed.saturating_sub(1);
            left.stay.push(name);
        }
        self.given_up.extend(tree);
    }

    /// Kills all processes of the job's user with one system call, which a fork bomb cannot outrun.
    fn kill_user_processes(&self) {
        let (Some(user), root) = (self.user, Uid::from_raw(0)) else { return };
        // Switch to the job's user first, because `kill(-1)` as root would hit every process. Root
        // remains the saved UID, which allows switching back.
        if setresuid(user, user, root).is_err() {
            return;
        }
        if has_no_capabilities() {
            let _ = kill(Pid::from_raw(-1), Signal::SIGKILL);
        }
        setresuid(root, root, root).expect("the saved id may always be taken back");
    }
}

/// Waits for one polling interval, or until `pid` has exited.
fn wait_briefly(pid: Option<Pid>) {
    let pid = pid.and_then(|pid| rustix::process::Pid::from_raw(pid.as_raw()));
    let process = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
    let exit = process.iter().map(|process| PollFd::new(process.as_fd(), PollFlags::POLLIN));
    let _ = poll(&mut Vec::from_iter(exit), PollTimeout::from(REAP_POLL_MS));
}

/// Sends SIGKILL to `pids`. Returns the processes that the supervisor may not signal, because a
/// set-uid binary changed their user.
fn kill_all(pids: &[Pid]) -> Vec<Pid> {
    let may_not = |pid: &&Pid| kill(**pid, Signal::SIGKILL) == Err(Errno::EPERM);
    pids.iter().filter(may_not).copied().collect()
}

/// Whether this process has no effective capabilities. The kernel can be configured to keep them
/// across a UID change.
fn has_no_capabilities() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let rights = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    rights.is_some_and(|rights| rights.trim().bytes().all(|digit| digit == b'0'))
}

/// Formats a process for log messages.
fn name_of(pid: Pid) -> String {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    format!("pid ({pid}) ({})", name.trim())
}
