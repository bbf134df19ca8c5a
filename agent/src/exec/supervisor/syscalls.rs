//! The supervisor's system calls for the pipes of commands and for resource limits.

use std::fs::File;
use std::io::{self, PipeReader, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::fchown;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::process::{Command, Stream, no_input};

/// Upper bound on the open file limit. Some programs close every possible descriptor, which is slow
/// with a high limit.
const OPEN_FILES_MAX: u64 = 1 << 20;

/// Lower bound on the open file limit, if the machine allows it. This matches GitHub's runners;
/// desktop shells start with 1,024.
const OPEN_FILES_MIN: u64 = 1 << 16;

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

/// The standard streams for a new process, and the supervisor's ends of its output pipes.
pub(super) type Streams = ([OwnedFd; 3], Vec<(Stream, PipeReader)>);

pub(super) fn streams_for(command: &Command) -> io::Result<Streams> {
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
    let input = if command.reads_null { File::open("/dev/null")?.into() } else { input.into() };
    let pipes = vec![(Stream::Out, out), (Stream::Err, err)];
    Ok(([input, out_writer.into(), err_writer.into()], pipes))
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
pub(super) fn with_processes<T>(
    max: Option<u64>,
    start: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let Some(max) = max else { return start() };
    let (soft, hard) = getrlimit(Resource::RLIMIT_NPROC)?;
    setrlimit(Resource::RLIMIT_NPROC, soft.min(max), hard.min(max))?;
    let started = start();
    // Restore the limit. This code runs only as root, which can normally raise limits. If that
    // fails, the lower limit also applies to later commands.
    let _ = setrlimit(Resource::RLIMIT_NPROC, soft, hard);
    started
}
