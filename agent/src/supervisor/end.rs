//! How a job's processes are ended, and which of them cannot be.

use std::fs;

use nix::errno::Errno;
use nix::poll::{PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid, geteuid, setresuid};

use super::system::{Reaped, reap_one};
use super::tree::{descendants, has_ended, has_no_child};
use crate::clock::boottime_ms;
use crate::process::Leftovers;

/// How often the end of killed processes is looked for, milliseconds; their
/// parents' ends wake the loop before that.
const REAP_POLL_MS: u16 = 20;

/// How long killed processes are waited for, milliseconds. Beyond it they hang in
/// the kernel, and no signal helps.
const KILL_WAIT_MS_MAX: u64 = 10_000;

/// Processes that are told by name; of the others only the number is.
const NAMED_MAX: usize = 20;

/// Ends a supervisor's processes, and knows those that it could not end.
#[derive(Debug)]
pub(super) struct Reaper {
    /// That nobody but the job's processes runs as.
    user: Option<Uid>,
    /// Given up: they are not waited for again.
    given_up: Vec<Pid>,
}

impl Reaper {
    /// `user`: that nobody but the processes runs as, which root alone can see to.
    pub(super) fn new(user: Option<u32>) -> Self {
        let user = user.filter(|_| geteuid().is_root()).map(Uid::from_raw);
        Self { user: user.filter(|user| !user.is_root()), given_up: Vec::new() }
    }

    /// Whether there is known to be nothing to kill. A user of the job's own may have processes anywhere.
    pub(super) fn has_nothing(&self) -> bool {
        self.user.is_none() && has_no_child()
    }

    /// Kills everything below this process and waits until it is gone. Returns what that was
    /// besides `own`, and how those ended.
    pub(super) fn end_everything(&mut self, own: &[Pid]) -> (Leftovers, Vec<Reaped>) {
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
                // All are told; wait for the kernel to end them.
                let stays = |pid: &Pid| may_not.contains(pid) || has_ended(*pid);
                if tree.iter().all(stays) || boottime_ms() >= give_up_at_ms {
                    self.give_up(&tree, &mut left);
                    break;
                }
                let _ = poll(&mut [], PollTimeout::from(REAP_POLL_MS));
            } else if !told.is_empty() {
                // They start others faster than these are found.
                self.sweep();
            }
            told.extend(new);
        }
        // Whoever is not below this process any more.
        self.sweep();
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

    /// Kills all that runs as the job's user, which no fork outruns: the kernel takes them all
    /// at once.
    fn sweep(&self) {
        let (Some(user), root) = (self.user, Uid::from_raw(0)) else { return };
        // It must not be root who kills: the signal would reach everybody. Root stays behind as
        // the saved id, by which this process comes back.
        if setresuid(user, user, root).is_err() {
            return;
        }
        if has_no_rights() {
            let _ = kill(Pid::from_raw(-1), Signal::SIGKILL);
        }
        setresuid(root, root, root).expect("the saved id may always be taken back");
    }
}

/// Kills them, and returns those that this process may not signal: set-uid programs made them
/// another user's.
fn kill_all(pids: &[Pid]) -> Vec<Pid> {
    let may_not = |pid: &&Pid| kill(**pid, Signal::SIGKILL) == Err(Errno::EPERM);
    pids.iter().filter(may_not).copied().collect()
}

/// Whether no capability of root is left to this process: a kernel may be told to keep them.
fn has_no_rights() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let rights = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    rights.is_some_and(|rights| rights.trim().bytes().all(|digit| digit == b'0'))
}

/// For people.
fn name_of(pid: Pid) -> String {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    format!("pid ({pid}) ({})", name.trim())
}
