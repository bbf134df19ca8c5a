//! The outer process: makes the namespaces, starts the inner one, and ends as
//! the command ended.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{SigSet, Signal, raise};
use nix::unistd::{getegid, geteuid};
use serde::{Deserialize, Serialize};
use steading_base::format_error_chain;

use super::{
    EXIT_NOT_MADE, INNER, Running, SPEC_BYTES_MAX, SUB_COMMAND, SandboxError, Spec, at, failed,
    loopback,
};

/// What the inner process is told.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Order {
    pub spec: Spec,
    /// The mounts are made with the rights of the machine's root, not of a user namespace.
    pub privileged: bool,
}

/// How it ended, as the inner process tells.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Ended {
    Exit(i32),
    Signal(i32),
    NotMade(String),
}

/// What the inner process says at its end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Report {
    pub ended: Ended,
    pub running: Running,
}

impl From<Ended> for Report {
    fn from(ended: Ended) -> Self {
        Self { ended, running: Running::default() }
    }
}

pub(super) fn main(file: &Path) -> ExitCode {
    let spec = match read_spec(file) {
        Ok(spec) => spec,
        Err(error) => {
            eprintln!("sandbox: {}", format_error_chain(&error));
            return ExitCode::from(EXIT_NOT_MADE);
        }
    };
    let error_file = spec.error_file.clone();
    // Opened before the sandbox is made: this process is in it, too, and finds no path then.
    let left = fs::File::create(&spec.left_file);
    let report =
        run(spec).unwrap_or_else(|error| Ended::NotMade(format_error_chain(&error)).into());
    let told = if report.running == Running::default() {
        Ok(())
    } else {
        let told = serde_json::to_vec(&report.running).expect("numbers and text are JSON");
        left.and_then(|mut left| left.write_all(&told))
    };
    let ended = match told {
        Ok(()) => report.ended,
        // Better no result than half of one that passes for whole.
        Err(error) => Ended::NotMade(format!("cannot report the processes left running: {error}")),
    };
    match ended {
        Ended::Exit(code) => ExitCode::from(u8::try_from(code & 0xff).unwrap_or(u8::MAX)),
        Ended::Signal(signal) => die_by(signal),
        Ended::NotMade(why) => {
            eprintln!("sandbox: {why}");
            // Nobody is left to tell if this fails; the exit code is then all there is.
            let _ = fs::write(&error_file, why);
            ExitCode::from(EXIT_NOT_MADE)
        }
    }
}

fn read_spec(file: &Path) -> Result<Spec, SandboxError> {
    let bytes = fs::read(file).map_err(at("cannot read", file))?;
    // It holds the environment, and so perhaps secrets.
    fs::remove_file(file).map_err(at("cannot remove", file))?;
    serde_json::from_slice(&bytes).map_err(SandboxError::Spec)
}

fn run(spec: Spec) -> Result<Report, SandboxError> {
    // First, because a change of credentials may clear the parent-death signal.
    let has_host_users = match spec.network_of.filter(|_| spec.network) {
        Some(pid) => join_network(pid)?,
        None => true,
    };
    set_pdeathsig(Signal::SIGKILL)
        .map_err(failed("cannot set the parent-death signal of the outer process"))?;
    // A core of this process is of no use, and ending by a signal must not write one.
    let _ = setrlimit(Resource::RLIMIT_CORE, 0, 0);
    // The command gets the supervisor's signals itself; what ends it ends this.
    let mut blocked = SigSet::all();
    blocked.remove(Signal::SIGCHLD);
    blocked.thread_block().map_err(failed("cannot block signals"))?;

    let privileged = enter_namespaces(spec.network, has_host_users)?;
    if !spec.network {
        loopback::up()?;
    }
    let (ours, theirs) = UnixStream::pair().map_err(failed("cannot create a socket pair"))?;
    let child = start_inner(theirs)?;
    let told = converse(ours, &Order { spec, privileged });
    end_of(child, told)
}

/// Enters the network namespace of the process `pid`. Without privileges, this requires entering
/// the process's user namespace first. Returns whether this process kept its own user namespace.
fn join_network(pid: u32) -> Result<bool, SandboxError> {
    let open = |kind: &str| {
        let path = PathBuf::from(format!("/proc/{pid}/ns/{kind}"));
        fs::File::open(&path).map_err(at("cannot open the job's namespace", &path))
    };
    let (network, refused) = (open("net")?, failed::<Errno>("cannot enter the job's network"));
    match setns(&network, CloneFlags::CLONE_NEWNET) {
        Err(Errno::EPERM) => {
            setns(open("user")?, CloneFlags::CLONE_NEWUSER).map_err(&refused)?;
            setns(&network, CloneFlags::CLONE_NEWNET).map(|()| false).map_err(&refused)
        }
        entered => entered.map(|()| true).map_err(&refused),
    }
}

/// Makes all namespaces; as an ordinary user within a new user namespace, where
/// this process is root. Returns whether it was done without one.
fn enter_namespaces(network: bool, has_host_users: bool) -> Result<bool, SandboxError> {
    let mut flags = CloneFlags::CLONE_NEWNS
        | CloneFlags::CLONE_NEWPID
        | CloneFlags::CLONE_NEWIPC
        | CloneFlags::CLONE_NEWUTS;
    if !network {
        flags |= CloneFlags::CLONE_NEWNET;
    }
    let (uid, gid) = (geteuid(), getegid());
    // Root of a container often may not; then it is treated like an ordinary user.
    let privileged = has_host_users && uid.is_root() && unshare(flags).is_ok();
    if !privileged {
        unshare(flags | CloneFlags::CLONE_NEWUSER).map_err(failed("cannot create namespaces"))?;
        map_user(0, uid.as_raw(), 0, gid.as_raw())?;
    }
    // Not every kernel has it, and what it hides is only the name of the cgroup.
    let _ = unshare(CloneFlags::CLONE_NEWCGROUP);
    Ok(privileged)
}

/// In the user namespace just made: one user and one group exist, and are these.
pub(crate) fn map_user(
    uid: u32,
    outer_uid: u32,
    gid: u32,
    outer_gid: u32,
) -> Result<(), SandboxError> {
    let write = |path: &str, text: String| {
        fs::write(path, text).map_err(at("cannot write", Path::new(path)))
    };
    write("/proc/self/setgroups", "deny".into())?;
    write("/proc/self/uid_map", format!("{uid} {outer_uid} 1"))?;
    write("/proc/self/gid_map", format!("{gid} {outer_gid} 1"))
}

fn start_inner(stdin: UnixStream) -> Result<Child, SandboxError> {
    // By what runs, not by its path: that may be another version by now.
    Command::new("/proc/self/exe")
        .args([SUB_COMMAND, INNER])
        .env_clear()
        .current_dir("/")
        .stdin(Stdio::from(OwnedFd::from(stdin)))
        .spawn()
        .map_err(failed("cannot start the inner process"))
}

/// Sends the order, waits for the answer. None where the inner process died first.
fn converse(mut stream: UnixStream, order: &Order) -> io::Result<Option<Report>> {
    let bytes = serde_json::to_vec(order)?;
    stream.write_all(&(bytes.len() as u64).to_le_bytes())?;
    stream.write_all(&bytes)?;
    let mut answer = Vec::new();
    stream.take(SPEC_BYTES_MAX).read_to_end(&mut answer)?;
    Ok(serde_json::from_slice(&answer).ok())
}

fn end_of(mut child: Child, told: io::Result<Option<Report>>) -> Result<Report, SandboxError> {
    let status = child.wait().map_err(failed("cannot wait for the inner process"))?;
    match (told, status.signal()) {
        (Ok(Some(report)), _) => Ok(report),
        // Somebody killed process 1 of the sandbox, and with it everything inside.
        (_, Some(signal)) => Ok(Ended::Signal(signal).into()),
        (Ok(None), None) => {
            Err(SandboxError::Inner(format!("the inner process exited unexpectedly: {status}")))
        }
        (Err(source), None) => Err(failed("cannot communicate with the inner process")(source)),
    }
}

/// Ends this process by `signal`, as the command was, so that whoever waits sees the same.
fn die_by(signal: i32) -> ExitCode {
    if let Ok(signal) = Signal::try_from(signal) {
        let mut one = SigSet::empty();
        one.add(signal);
        let _ = one.thread_unblock();
        // Twice: the runtime's handler for stack overflows takes the first SIGSEGV or
        // SIGBUS, and puts the default action back.
        let _ = raise(signal);
        let _ = raise(signal);
    }
    // Reached for signals that do not end a process. Shells say it like this.
    ExitCode::from(u8::try_from(128 + (signal & 0x7f)).unwrap_or(u8::MAX))
}
