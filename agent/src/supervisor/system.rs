//! What the supervisor asks of the kernel: pipes, processes, and their ends.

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

use super::groups;
use crate::process::{Command, PATH_WHEN_UNSET, Stream, beyond_path, no_input};

/// How many files a process may have open, at most: programs that close them all take
/// time for each.
const OPEN_FILES_MAX: u64 = 1 << 20;

/// So many at least, if the machine allows it, as on GitHub's: a desktop's shells begin with 1,024.
const OPEN_FILES_MIN: u64 = 1 << 16;

/// How much is read of a script that does not start, bytes.
const FIRST_LINE_MAX: u64 = 256;

/// By what runs, not by its path: that may be another version by now.
const THIS_PROGRAM: &str = "/proc/self/exe";

pub(super) enum Piece {
    Bytes(usize),
    Nothing,
    End,
}

pub(super) fn read_some(pipe: &mut PipeReader, bytes: &mut [u8]) -> Piece {
    match pipe.read(bytes) {
        Ok(0) => Piece::End,
        Ok(len) => Piece::Bytes(len),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Piece::Nothing,
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Piece::Nothing,
        Err(_) => Piece::End,
    }
}

/// `processes`: most that the user may have whom the command runs as, if that is not the
/// agent's own. (A sandbox makes its processes another user's, which all jobs share.)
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
        // Or it could write there, and not open `/dev/stderr`.
        for pipe in [input.as_fd(), out_writer.as_fd(), err_writer.as_fd()] {
            fchown(pipe, Some(uid), Some(gid))?;
        }
    }
    // Looked up here: given a path, the standard library starts it with posix_spawn,
    // which does not copy this process's page tables.
    let program = if command.outside { THIS_PROGRAM.into() } else { look_up(program, command)? };
    let missed = program.clone();
    let joins = command.user.filter(|_| !command.groups.is_empty());
    let mut process = match joins {
        Some(user) => {
            let mut process = std::process::Command::new(THIS_PROGRAM);
            process.args(groups::words(user, &command.groups, &command.env)).arg(program);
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
        command.env.iter().filter(groups::is_for_loader).for_each(|(name, _)| {
            process.env_remove(name);
        });
    }
    if let Some((uid, gid)) = command.user.filter(|_| joins.is_none()) {
        process.uid(uid).gid(gid);
    }
    // Reaped by `reap_one` with everything else, so the handle is not needed.
    let child = match processes.filter(|_| command.user.is_some()) {
        Some(max) => with_processes(max, || process.spawn()),
        None => process.spawn(),
    };
    let child = child.map_err(|error| match command.user {
        None => explained(error, &missed, &command.cwd),
        // Who looks for somebody else may see more, and be made to wait.
        Some(_) => error,
    })?;
    Ok((Pid::from_raw(child.id() as i32), vec![(Stream::Out, out), (Stream::Err, err)]))
}

/// What the system says where a program does not start, and what it leaves out.
fn explained(error: io::Error, program: &Path, cwd: &Path) -> io::Error {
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
        // With what nobody sees, such as the end of a line from Windows.
        (Ok(_), Some(named)) => {
            let named = String::from_utf8_lossy(named.trim_ascii_start());
            format!("interpreter {named:?} from the `#!` line not found")
        }
        (Ok(_), None) => "the binary's dynamic loader was not found".to_owned(),
    };
    io::Error::new(error.kind(), why)
}

/// Where the program is, by PATH of its own environment.
fn look_up(program: &str, command: &Command) -> io::Result<PathBuf> {
    if program.contains('/') {
        return Ok(PathBuf::from(program));
    }
    let path = command.env.iter().find(|(name, _)| name == "PATH").map(|(_, path)| path.as_str());
    path.unwrap_or(PATH_WHEN_UNSET)
        .split(':')
        .map(|folder| command.cwd.join(folder).join(program))
        .find(|file| file.metadata().is_ok_and(|meta| meta.is_file() && meta.mode() & 0o111 != 0))
        .or_else(|| beyond_path(program))
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "program not found on PATH"))
}

/// A child that has ended, and how.
pub(super) type Reaped = (Pid, WaitStatus);

/// Not by nix, which takes the child and forgets it where a real-time signal has ended that.
pub(super) fn reap_one() -> Option<Reaped> {
    let (pid, status) = wait(WaitOptions::NOHANG).ok()??;
    Some((Pid::from_raw(pid.as_raw_pid()), status))
}

pub(super) fn set_nonblocking(fd: BorrowedFd<'_>) -> io::Result<()> {
    let flags = OFlag::from_bits_retain(fcntl(fd, FcntlArg::F_GETFL)?);
    fcntl(fd, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
    Ok(())
}

/// For this process and all that it starts.
pub(super) fn allow_open_files() -> io::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, soft.max(hard.min(OPEN_FILES_MIN)), hard)?)
}

/// Bounds this process and all that it starts. The host's own limits may be lower: then
/// they stay.
pub(super) fn limit() -> io::Result<()> {
    for (resource, max) in [(Resource::RLIMIT_CORE, 0), (Resource::RLIMIT_NOFILE, OPEN_FILES_MAX)] {
        let (soft, hard) = getrlimit(resource)?;
        setrlimit(resource, soft.min(max), hard.min(max))?;
    }
    Ok(())
}

/// Starts something under a bound that this process does not keep.
fn with_processes<T>(max: u64, start: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NPROC)?;
    setrlimit(Resource::RLIMIT_NPROC, soft.min(max), hard.min(max))?;
    let started = start();
    // Root may raise it again, and nobody else can have started another user's process. Where
    // even root may not, cached steps are under it as well.
    let _ = setrlimit(Resource::RLIMIT_NPROC, soft, hard);
    started
}
