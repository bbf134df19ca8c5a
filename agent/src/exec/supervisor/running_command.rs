//! A running step process and its descendants, and how they are stopped.
//!
//! # Design
//!
//! - SIGINT goes to the whole process group, as with Ctrl-C. GitHub's runner signals only the
//!   step's process. Shells and some build tools, such as go-task 3.55.0, do not forward the
//!   signal, so their children could not clean up.
//! - A shell continues after a command that caught SIGINT, so `script_file` adds a `trap` that ends
//!   the step's script. Other scripts that the step's script starts have no such trap.
//! - Concurrent steps share one supervisor, because separate supervisors would give them different
//!   mounts and shared memory. The supervisor attributes a process to a step by the process's
//!   ancestors, or by its process group once the ancestors have exited.

use std::io::PipeReader;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, getpgid};
use steading_model::limits::{INTERRUPT_GRACE_MS, KILL_GRACE_MS, TERM_GRACE_MS};

use super::output_order::PendingFlush;
use super::protocol::CommandId;
use crate::exec::isolation::RemoteChild;
use crate::exec::process_tree::{descendants, job_processes, signal_all};
use crate::exec::spawn::Status;
use crate::process::{Exit, Stream};
use crate::util::clock::boottime_ms;

/// How long to keep reading a command's open streams after it exits, in milliseconds. Its
/// background processes may still be writing output or files. GitHub's runner waits equally long.
const STREAMS_WAIT_MS: u64 = 5_000;

/// Interval for repeating SIGKILL until the tree is empty, in milliseconds. A process may have
/// forked in the meantime.
const KILL_AGAIN_MS: u64 = 50;

pub(super) struct RunningCommand {
    pub(super) command_id: CommandId,
    pid: Pid,
    /// The source of the exit status, if the job's init process started the command.
    pub(super) remote: Option<RemoteChild>,
    /// The job's init process, which belongs to no command.
    init: Option<Pid>,
    /// The output pipes that are still open.
    pub(super) pipes: Vec<(Stream, PipeReader)>,
    pub(super) pending_flush: PendingFlush,
    pub(super) exit: Exit,
    /// Processes that earlier steps left running. They are spared, because later steps may need
    /// them.
    earlier: Vec<Pid>,
    /// Whether another command ran concurrently.
    ran_concurrently: bool,
    /// The command's descendants at the time when it was asked to stop.
    descendants_at_stop: Vec<Pid>,
    timeout_at_ms: Option<u64>,
    stop: Option<Stop>,
    /// Set when the process exits: the deadline for its remaining output to arrive and for its
    /// descendants to exit.
    wait_until_ms: Option<u64>,
}

/// The next signal to send to a command that is being stopped, and when to send it.
struct Stop {
    next: Signal,
    at_ms: u64,
}

impl RunningCommand {
    /// Tracks a newly spawned command. `earlier` lists the job's processes from before the spawn.
    pub(super) fn new(
        line: CommandId,
        (pid, remote): (Pid, Option<RemoteChild>),
        pipes: Vec<(Stream, PipeReader)>,
        (init, earlier): (Option<Pid>, Vec<Pid>),
        timeout_ms: Option<u64>,
    ) -> Self {
        Self {
            command_id: line,
            pid,
            remote,
            init,
            pipes,
            pending_flush: PendingFlush::Nothing,
            exit: Exit::default(),
            earlier,
            ran_concurrently: false,
            descendants_at_stop: Vec::new(),
            timeout_at_ms: timeout_ms.map(|ms| boottime_ms().saturating_add(ms)),
            stop: None,
            wait_until_ms: None,
        }
    }

    /// Records that `other` runs concurrently with this command.
    pub(super) fn mark_concurrent(&mut self, other: &mut Self) {
        (self.ran_concurrently, other.ran_concurrently) = (true, true);
        self.earlier.push(other.pid);
    }

    /// Returns the process ID, or `None` if the process has exited.
    pub(super) fn pid(&self) -> Option<Pid> {
        self.wait_until_ms.is_none().then_some(self.pid)
    }

    /// Records the process's exit status.
    pub(super) fn ended(&mut self, status: Status) {
        (self.exit.code, self.exit.signal, self.remote) = (status.code, status.signal, None);
        let now = boottime_ms();
        self.wait_until_ms = Some(now + STREAMS_WAIT_MS);
        // The interrupted process has exited, so send SIGTERM to its remaining descendants without
        // further delay.
        if self.stop.as_ref().is_some_and(|stop| stop.next == Signal::SIGTERM) {
            self.signal(Signal::SIGTERM);
            self.stop = Some(Stop { next: Signal::SIGKILL, at_ms: now + TERM_GRACE_MS });
        }
    }

    /// Whether the command is complete, so that its exit can be reported.
    pub(super) fn is_over(&self, now: u64) -> bool {
        self.wait_until_ms.is_some_and(|until| {
            let gone = || self.stop.is_none() || self.tree().is_empty();
            now >= until
                || (self.pipes.is_empty() && self.pending_flush == PendingFlush::Nothing && gone())
        })
    }

    /// Starts stopping the command. It gets SIGINT, as with Ctrl-C, and its whole tree then gets
    /// SIGTERM and SIGKILL, each after a grace period. `hurry` skips SIGINT. If the process has
    /// already exited, the wait for its output ends.
    pub(super) fn stop(&mut self, hurry: bool) {
        let now = boottime_ms();
        if self.ran_concurrently && self.stop.is_none() {
            self.descendants_at_stop = descendants(self.pid);
        }
        match &self.stop {
            None if self.wait_until_ms.is_some() => self.wait_until_ms = Some(now),
            None if !hurry => {
                // Signal the whole process group, as a terminal does.
                let _ = killpg(self.pid, Signal::SIGINT);
                let at_ms = now + INTERRUPT_GRACE_MS;
                self.stop = Some(Stop { next: Signal::SIGTERM, at_ms });
            }
            Some(stop) if !hurry || stop.next == Signal::SIGKILL => (),
            _ => {
                self.signal(Signal::SIGTERM);
                self.stop = Some(Stop { next: Signal::SIGKILL, at_ms: now + KILL_GRACE_MS });
            }
        }
    }

    /// Applies the timeout, and sends the next stop signal if it is due.
    pub(super) fn run_timers(&mut self, now: u64, hurry: bool) {
        if self.pid().is_some()
            && self.stop.is_none()
            && self.timeout_at_ms.is_some_and(|at| now >= at)
        {
            self.exit.timed_out = true;
            self.stop(hurry);
        }
        if let Some(Stop { next, at_ms }) = self.stop
            && now >= at_ms
        {
            self.signal(next);
            let grace_ms = if next == Signal::SIGTERM { TERM_GRACE_MS } else { KILL_AGAIN_MS };
            self.stop = Some(Stop { next: Signal::SIGKILL, at_ms: now + grace_ms });
        }
    }

    /// Returns when [`Self::run_timers`] or [`Self::is_over`] must be called next.
    pub(super) fn next_wake_ms(&self) -> Option<u64> {
        let timeout_at_ms = self.timeout_at_ms.filter(|_| self.pid().is_some());
        let next = self.stop.as_ref().map_or(timeout_at_ms, |stop| Some(stop.at_ms));
        next.into_iter().chain(self.wait_until_ms).min()
    }

    /// Postpones all timers by `ms`, the time for which the command was frozen.
    pub(super) fn postpone_timers(&mut self, ms: u64) {
        let stop_at_ms = self.stop.as_mut().map(|stop| &mut stop.at_ms);
        let times = self.timeout_at_ms.iter_mut().chain(&mut self.wait_until_ms).chain(stop_at_ms);
        times.for_each(|at_ms| *at_ms = at_ms.saturating_add(ms));
    }

    fn signal(&self, signal: Signal) {
        signal_all(&self.tree(), signal);
    }

    /// Returns the process and all its descendants, including those that have been reparented.
    fn tree(&self) -> Vec<Pid> {
        let mut tree = job_processes(self.init);
        for &pid in &self.earlier {
            let kept = descendants(pid);
            tree.retain(|other| *other != pid && !kept.contains(other));
        }
        if self.ran_concurrently {
            // With concurrent commands, only the process group shows which command an orphan
            // belongs to.
            let own = descendants(self.pid);
            let is_own = |pid: &Pid| {
                own.contains(pid)
                    || self.descendants_at_stop.contains(pid)
                    || getpgid(Some(*pid)) == Ok(self.pid)
            };
            tree.retain(|pid| *pid == self.pid || is_own(pid));
        }
        tree
    }
}
