//! The supervisor's side of a job's init process: starting it, and running commands through it.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Stdio;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use steading_cas::remove_tree;

use super::channel::{Channel, Reply, Request, Setup};
use super::spec::{Overlay, Spec};
use super::{CONTROL_SOCKET, REPLY_TIMEOUT, SUB_COMMAND, cannot};
use crate::exec::spawn::{Status, THIS_PROGRAM};
use crate::process::{Command, TRACKING_VARIABLE};

/// Stands for a process that had exited before its ID on the host was known. No process has this
/// ID, because Linux limits IDs to 22 bits.
const NO_PROCESS: Pid = Pid::from_raw(i32::MAX);

/// A job's init process. Dropping this value deletes the job's root, so kill the job's processes
/// first.
#[derive(Debug)]
pub(crate) struct InitProcess {
    pid: Pid,
    dir: PathBuf,
    keeps_files: bool,
    /// Init exits when this connection closes.
    lifeline: Channel,
}

/// What the agent needs to know about a new init process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Started {
    pub(crate) init: u32,
    pub(crate) overlays: Vec<Overlay>,
}

/// A child of init. Its descriptor becomes readable when the child has exited.
#[derive(Debug)]
pub(crate) struct RemoteChild(Channel);

impl InitProcess {
    /// Creates the namespaces in `spec`. The caller must be a child subreaper, so that it becomes
    /// init's parent when the launcher exits.
    pub(crate) fn start(
        spec: Spec,
        processes: Option<u64>,
        raises_oom_score: bool,
    ) -> io::Result<(Self, Started)> {
        let (ours, theirs) = UnixStream::pair()?;
        let (dir, lifeline) = (spec.dir.clone(), Channel(ours));
        let mut init = Self { pid: NO_PROCESS, dir, keeps_files: false, lifeline };
        remove_tree(&init.dir)
            .and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(&init.dir))
            .map_err(cannot(format_args!("create `{}`", init.dir.display())))?;
        let mut launcher = std::process::Command::new(THIS_PROGRAM)
            .arg(SUB_COMMAND)
            .env_clear()
            .envs(std::env::var_os(TRACKING_VARIABLE).map(|mark| (TRACKING_VARIABLE, mark)))
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .spawn()
            .map_err(cannot("start the job's init process"))?;
        let program = std::env::args_os().next().unwrap_or_default().into();
        let setup = Setup { spec, program, processes, raises_oom_score };
        init.lifeline.set_timeout(REPLY_TIMEOUT)?;
        let Reply::Launched(pid) = init.exchange(&setup)? else { return Err(unexpected()) };
        init.pid = Pid::from_raw(pid as i32);
        let Reply::Ready(overlays) = init.exchange(&setup)? else { return Err(unexpected()) };
        launcher.wait()?;
        Ok((init, Started { init: pid, overlays }))
    }

    pub(crate) fn pid(&self) -> Pid {
        self.pid
    }

    /// Starts `command` in the job's namespaces, and returns its process ID on the host.
    ///
    /// # Errors
    ///
    /// The outer error means that init is gone or does not respond. The inner error means that the
    /// command cannot be started.
    pub(crate) fn spawn(
        &self,
        command: &Command,
        streams: &[OwnedFd; 3],
    ) -> io::Result<io::Result<(Pid, RemoteChild)>> {
        let ask = || {
            let channel = Channel::connect(&self.dir.join(CONTROL_SOCKET))?;
            channel.set_timeout(REPLY_TIMEOUT)?;
            let request = Request::Spawn { command: command.clone(), umask: None };
            channel.send(&request, &streams.each_ref().map(AsFd::as_fd))?;
            channel.receive::<Reply>().map(|reply| (reply, channel))
        };
        let ((reply, pidfd), channel) = ask().map_err(cannot("reach the job's init process"))?;
        let pid = pidfd.first().and_then(pid_of).unwrap_or(NO_PROCESS);
        Ok(reply.into_result().map(|_| (pid, RemoteChild(channel))))
    }

    /// Leaves the job's root for the agent to delete, which may first measure its size.
    pub(crate) fn keep_files(mut self) {
        self.keeps_files = true;
    }

    fn exchange(&self, setup: &Setup) -> io::Result<Reply> {
        // If the other side has failed, its reply explains more than the broken pipe.
        let _ = self.lifeline.send(setup, &[]);
        let reply = self.lifeline.receive::<Reply>();
        reply.map_err(cannot("set up the job's init process"))?.0.into_result()
    }
}

impl Drop for InitProcess {
    fn drop(&mut self) {
        if !self.keeps_files
            && let Err(error) = remove_tree(&self.dir)
        {
            eprintln!("cannot delete `{}`: {error}", self.dir.display());
        }
    }
}

impl RemoteChild {
    /// If the child has exited, returns its status and whether it has changed the namespaces.
    pub(crate) fn try_wait(&self) -> Option<(Status, bool)> {
        if poll(&mut [PollFd::new(self.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) != Ok(1) {
            return None;
        }
        match self.0.receive() {
            Ok((Reply::Exited { status, changed_namespaces }, _)) => {
                Some((status, changed_namespaces))
            }
            // Init was killed, and its children with it.
            _ => Some((Status { code: None, signal: Some(Signal::SIGKILL as i32) }, true)),
        }
    }
}

impl AsFd for RemoteChild {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.0.as_fd()
    }
}

/// Returns the ID that a process has in this PID namespace, unless it has been reaped.
fn pid_of(pidfd: &OwnedFd) -> Option<Pid> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", pidfd.as_raw_fd())).ok()?;
    let pid = info.lines().find_map(|line| line.strip_prefix("Pid:"))?.trim().parse().ok()?;
    (pid > 0).then(|| Pid::from_raw(pid))
}

fn unexpected() -> io::Error {
    io::Error::other("unexpected message from the job's init process")
}
