//! Starts the process of a command, and collects the exit status of children. The supervisor does
//! this itself for a job without namespaces, and the job's init process does it otherwise.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::unistd::Pid;
use rustix::process::{WaitOptions, wait};
use serde::{Deserialize, Serialize};

use super::run_as;
use crate::process::{Command, PATH_WHEN_UNSET, fallback_shell_paths};

/// The running binary. Its path on disk may hold a different version after an upgrade.
pub(crate) const THIS_PROGRAM: &str = "/proc/self/exe";

/// Number of bytes read from a script that fails to start, to find its `#!` line.
const FIRST_LINE_MAX: u64 = 256;

const OOM_SCORE_FILE: &str = "/proc/self/oom_score_adj";

/// How far the `oom_score_adj` of job processes is above their parent's, so that the kernel kills
/// them first. The value is relative, because the kubelet may give the agent a high score.
const OOM_SCORE_INCREASE: i32 = 500;
const OOM_SCORE_MAX: i32 = 1_000;

/// How a child process ended.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(super) code: Option<i32>,
    pub(super) signal: Option<i32>,
}

/// The ID and exit status of a child that has exited.
pub(super) type Reaped = (Pid, Status);

/// This process's `oom_score_adj`.
#[derive(Debug)]
pub(super) struct OomScore {
    file: File,
    own: i32,
}

impl OomScore {
    pub(super) fn open() -> Option<Self> {
        let own = fs::read_to_string(OOM_SCORE_FILE).ok()?.trim().parse().ok()?;
        Some(Self { file: File::options().write(true).open(OOM_SCORE_FILE).ok()?, own })
    }

    /// Calls `spawn` with the score of job processes, so that the child inherits it. Setting the
    /// score afterwards could miss the child's own children.
    pub(super) fn raised<T>(score: Option<&Self>, spawn: impl FnOnce() -> T) -> T {
        let Some(Self { file, own }) = score else { return spawn() };
        let set = |score: i32| drop(file.write_at(score.to_string().as_bytes(), 0));
        set(((*own).max(0) + OOM_SCORE_INCREASE).min(OOM_SCORE_MAX));
        let spawned = spawn();
        set(*own);
        spawned
    }
}

/// Starts `command` in a new process group, with `streams` as its standard input, output and error.
pub(super) fn spawn(command: &Command, streams: [OwnedFd; 3]) -> io::Result<Pid> {
    let (program, arguments) = command
        .argv
        .split_first()
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the command is empty"))?;
    if !command.cwd.is_dir() {
        let why = if command.cwd.exists() { "is not a directory" } else { "does not exist" };
        let text = format!("working directory `{}` {why}", command.cwd.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, text));
    }
    // Resolve the program here. Given a full path, the standard library uses `posix_spawn`, which
    // does not copy this process's page tables.
    let program = look_up(program, command)?;
    let joins = command.user.filter(|_| !command.groups.is_empty());
    let mut process = match joins {
        Some(user) => {
            let mut process = std::process::Command::new(THIS_PROGRAM);
            process
                .args(run_as::subcommand_arguments(user, &command.groups, &command.env))
                .arg(&program);
            process
        }
        None => std::process::Command::new(&program),
    };
    if !command.inherits {
        process.env_clear();
    }
    let [stdin, stdout, stderr] = streams;
    process
        .args(arguments)
        .envs(command.env.iter().map(|(name, value)| (name, value)))
        .current_dir(&command.cwd)
        .stdin(stdin)
        .stdout(stdout)
        .stderr(stderr)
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
    let child = process.spawn().map_err(|error| match command.user {
        None => explain_not_found(error, &program, &command.cwd),
        // Do not inspect the program file if the command runs as another user. That could reveal a
        // file that this user cannot read, and the job could make the read block.
        Some(_) => error,
    })?;
    Ok(Pid::from_raw(child.id() as i32))
}

/// Lists the paths at which `command` looks for `program`, in order, without accessing the file
/// system. The first executable file among them is run.
pub(crate) fn candidates(program: &str, command: &Command) -> Vec<PathBuf> {
    if program.contains('/') {
        return vec![command.cwd.join(program)];
    }
    let path = command.env.iter().find(|(name, _)| name == "PATH").map(|(_, path)| path.as_str());
    let dirs = path.unwrap_or(PATH_WHEN_UNSET).split(':');
    dirs.map(|dir| command.cwd.join(dir).join(program))
        .chain(fallback_shell_paths(program))
        .collect()
}

/// Reaps one exited child, if there is one. This uses rustix, because nix reaps a child killed by a
/// real-time signal but loses its status.
pub(super) fn reap_one() -> Option<Reaped> {
    let (pid, status) = wait(WaitOptions::NOHANG).ok()??;
    let status = Status { code: status.exit_status(), signal: status.terminating_signal() };
    Some((Pid::from_raw(pid.as_raw_pid()), status))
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
    candidates(program, command)
        .into_iter()
        .find(|file| file.metadata().is_ok_and(|meta| meta.is_file() && meta.mode() & 0o111 != 0))
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "program not found on PATH"))
}
