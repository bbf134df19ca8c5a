//! The supervisor's system calls for spawning and reaping processes, reading pipes and setting
//! resource limits.

use std::fs::File;
use std::io::{self, PipeReader, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::Pid;
use rustix::process::{WaitOptions, WaitStatus, wait};

use super::run_as;
use crate::process::{Command, PATH_WHEN_UNSET, Stream, fallback_shell_path, no_input};

/// Upper bound on the open file limit. Some programs close every possible descriptor, which is slow
/// with a high limit.
const OPEN_FILES_MAX: u64 = 1 << 20;

/// Lower bound on the open file limit, if the machine allows it. This matches GitHub's runners;
/// desktop shells start with 1,024.
const OPEN_FILES_MIN: u64 = 1 << 16;

/// Number of bytes read from a script that fails to start, to find its `#!` line.
const FIRST_LINE_MAX: u64 = 256;

/// The running binary. Its path on disk may hold a different version after an upgrade.
const THIS_PROGRAM: &str = "/proc/self/exe";

pub(super) enum PipeRead {
    Bytes(usize),
    Nothing,
    End,
}

pub(super) fn read_some(pipe: &mut PipeReader, bytes: &mut [u8]) -> PipeRead {
    match pipe.read(bytes) {
        Ok(0) => PipeRead::End,
        Ok(len) => PipeRead::Bytes(len),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => PipeRead::Nothing,
        Err(error) if error.kind() == io::ErrorKind::Interrupted => PipeRead::Nothing,
        Err(_) => PipeRead::End,
    }
}

/// Spawns `command`, and returns its process ID and output pipes.
///
/// The process limit `processes` applies only if the command runs as a dedicated user. It does not
/// apply to sandboxes, whose processes run as a different user.
pub(super) fn spawn(
    command: &Command,
    processes: Option<u64>,
) -> io::Result<(Pid, Vec<(Stream, PipeReader)>)> {
    let (program, arguments) = command
        .argv
        .split_first()
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the command is empty"))?;
    if !command.cwd.is_dir() {
        let why = if command.cwd.exists() { "is not a directory" } else { "does not exist" };
        let text = format!("working directory `{}` {why}", command.cwd.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, text));
    }
    let ((out, out_writer), (err, err_writer)) = (io::pipe()?, io::pipe()?);
    set_nonblocking(out.as_fd())?;
    set_nonblocking(err.as_fd())?;
    let input = no_input()?;
    if let Some((uid, gid)) = command.user {
        // Give the pipes to the user, who could otherwise write to them but not open `/dev/stderr`.
        for pipe in [input.as_fd(), out_writer.as_fd(), err_writer.as_fd()] {
            fchown(pipe, Some(uid), Some(gid))?;
        }
    }
    // Resolve the program here. Given a full path, the standard library uses `posix_spawn`, which
    // does not copy this process's page tables.
    let program = if command.outside { THIS_PROGRAM.into() } else { look_up(program, command)? };
    let missed = program.clone();
    let joins = command.user.filter(|_| !command.groups.is_empty());
    let mut process = match joins {
        Some(user) => {
            let mut process = std::process::Command::new(THIS_PROGRAM);
            process
                .args(run_as::subcommand_arguments(user, &command.groups, &command.env))
                .arg(program);
            process
        }
        None => std::process::Command::new(program),
    };
    if !command.inherits {
        process.env_clear();
    }
    process
        .args(arguments)
        .envs(command.env.iter().map(|(name, value)| (name, value)))
        .current_dir(&command.cwd)
        .stdin(if command.reads_null { Stdio::null() } else { input.into() })
        .stdout(out_writer)
        .stderr(err_writer)
        .process_group(0);
    if joins.is_some() {
        command.env.iter().filter(run_as::is_for_loader).for_each(|(name, _)| {
            process.env_remove(name);
        });
    }
    if let Some((uid, gid)) = command.user.filter(|_| joins.is_none()) {
        process.uid(uid).gid(gid);
    }
    // `reap_one` reaps all children, so the `Child` handle is not needed.
    let child = match processes.filter(|_| command.user.is_some()) {
        Some(max) => with_processes(max, || process.spawn()),
        None => process.spawn(),
    };
    let child = child.map_err(|error| match command.user {
        None => explain_not_found(error, &missed, &command.cwd),
        // Do not inspect the program file if the command runs as another user. The supervisor could
        // reveal a file that this user cannot read, and the job could make the read block.
        Some(_) => error,
    })?;
    Ok((Pid::from_raw(child.id() as i32), vec![(Stream::Out, out), (Stream::Err, err)]))
}

/// Adds the likely cause to a "not found" error from starting a program.
fn explain_not_found(error: io::Error, program: &Path, cwd: &Path) -> io::Error {
    if error.kind() != io::ErrorKind::NotFound {
        return error;
    }
    let mut begins = Vec::new();
    let mut open = File::options();
    open.read(true).custom_flags((OFlag::O_NONBLOCK | OFlag::O_NOCTTY).bits());
    let read = open.open(cwd.join(program)).and_then(|file| match file.metadata()?.is_file() {
        true => file.take(FIRST_LINE_MAX).read_to_end(&mut begins),
        false => Err(io::ErrorKind::InvalidInput.into()),
    });
    let first = begins.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let why = match (read, first.strip_prefix(b"#!")) {
        (Err(_), _) if program.is_relative() => {
            format!("file not found in `{}`", cwd.display())
        }
        (Err(_), _) => return error,
        // Use debug formatting to reveal invisible characters, such as a Windows line ending.
        (Ok(_), Some(named)) => {
            let named = String::from_utf8_lossy(named.trim_ascii_start());
            format!("interpreter {named:?} from the `#!` line not found")
        }
        (Ok(_), None) => "the binary's dynamic loader was not found".to_owned(),
    };
    io::Error::new(error.kind(), why)
}

/// Finds the program in the `PATH` of the command's environment.
fn look_up(program: &str, command: &Command) -> io::Result<PathBuf> {
    if program.contains('/') {
        return Ok(PathBuf::from(program));
    }
    let path = command.env.iter().find(|(name, _)| name == "PATH").map(|(_, path)| path.as_str());
    path.unwrap_or(PATH_WHEN_UNSET)
        .split(':')
        .map(|folder| command.cwd.join(folder).join(program))
        .find(|file| file.metadata().is_ok_and(|meta| meta.is_file() && meta.mode() & 0o111 != 0))
        .or_else(|| fallback_shell_path(program))
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "program not found on PATH"))
}

/// The ID and exit status of a child that has exited.
pub(super) type Reaped = (Pid, WaitStatus);

/// Reaps one exited child, if there is one. This uses rustix, because nix reaps a child killed by a
/// real-time signal but loses its status.
pub(super) fn reap_one() -> Option<Reaped> {
    let (pid, status) = wait(WaitOptions::NOHANG).ok()??;
    Some((Pid::from_raw(pid.as_raw_pid()), status))
}

pub(super) fn set_nonblocking(fd: BorrowedFd<'_>) -> io::Result<()> {
    let flags = OFlag::from_bits_retain(fcntl(fd, FcntlArg::F_GETFL)?);
    fcntl(fd, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
    Ok(())
}

/// Raises the soft limit on open files for this process and its children.
pub(super) fn allow_open_files() -> io::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, soft.max(hard.min(OPEN_FILES_MIN)), hard)?)
}

/// Disables core dumps and caps open files for this process and its children. Lower existing limits
/// are kept.
pub(super) fn limit() -> io::Result<()> {
    for (resource, max) in [(Resource::RLIMIT_CORE, 0), (Resource::RLIMIT_NOFILE, OPEN_FILES_MAX)] {
        let (soft, hard) = getrlimit(resource)?;
        setrlimit(resource, soft.min(max), hard.min(max))?;
    }
    Ok(())
}

/// Runs `start` with a temporarily lowered process limit, so that only the child keeps the limit.
fn with_processes<T>(max: u64, start: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NPROC)?;
    setrlimit(Resource::RLIMIT_NPROC, soft.min(max), hard.min(max))?;
    let started = start();
    // Restore the limit. This code runs only as root, which can normally raise limits. If that
    // fails, the lower limit also applies to later sandboxed steps.
    let _ = setrlimit(Resource::RLIMIT_NPROC, soft, hard);
    started
}
