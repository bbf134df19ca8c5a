//! Starts Podman in a user namespace in which root maps to the job's user. Podman therefore has the
//! same permissions as the job's steps.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _, chown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio, id};

use nix::fcntl::{FcntlArg, fcntl};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::set_dumpable;
use nix::sys::resource::{Resource, setrlimit};
use nix::unistd::{Gid, Uid, dup2_stdin, dup2_stdout, setgroups, setresgid, setresuid};

use crate::exec::uids::{SUBORDINATES, subordinate};

/// The hidden subcommand. With the arguments `DIRECTORY USER PROCESSES`, it runs as root and sets
/// up the namespace. It starts a second instance with only `USER`, which becomes the engine.
pub(crate) const SUB_COMMAND: &str = "__engine";

/// Names in the engine's directory: the socket, the socket's temporary name, and the subdirectory
/// that the job's user owns.
pub(crate) const SOCKET: &str = "engine";
const NEW: &str = "new";
const OWN: &str = "own";

/// The file descriptor on which systemd's socket activation passes the first socket.
const LISTEN_FDS_START: i32 = 3;

/// This file exists only on machines that use cgroup v2 exclusively.
const UNIFIED: &str = "/sys/fs/cgroup/cgroup.controllers";

const SETTINGS: &str = ".config/containers";
const REGISTRIES: &str = ".config/containers/registries.conf.d";

/// Body of the wrapper script for the OCI runtime. The script's variables are prepended when it is
/// written.
const RUNTIME: &str = include_str!("runtime.sh");

pub(crate) fn main(arguments: &[OsString]) -> ExitCode {
    let done = match arguments {
        [folder, user, processes] => {
            let processes = processes.to_string_lossy().parse().ok();
            let user = user.to_string_lossy().parse().map_err(io::Error::other);
            user.and_then(|user| start(Path::new(folder), user, processes))
        }
        [user] => {
            let user = user.to_string_lossy().parse().map_err(io::Error::other);
            user.and_then(become_engine)
        }
        _ => return ExitCode::FAILURE,
    };
    match done {
        Ok(code) => code,
        Err(error) => {
            eprintln!("cannot start rootless Podman: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Starts the engine process, writes its UID and GID maps, and waits for it to exit.
fn start(folder: &Path, user: u32, processes: Option<u64>) -> io::Result<ExitCode> {
    // Use relative paths to stay within the length limit of socket paths. Jobs cannot modify this
    // directory.
    std::env::set_current_dir(folder)?;
    let listener = UnixListener::bind(NEW)?;
    fs::set_permissions(NEW, Permissions::from_mode(0o600))?;
    DirBuilder::new().mode(0o700).create(OWN)?;
    for path in [NEW, OWN] {
        chown(path, Some(user), Some(user))?;
    }
    // Rename last, so that the socket is usable as soon as it appears.
    fs::rename(NEW, SOCKET)?;
    if let Some(max) = processes {
        // The limit covers all users in the namespace together. It does not apply to the host's
        // root user.
        setrlimit(Resource::RLIMIT_NPROC, max, max)?;
    }
    let (mut ours, theirs) = UnixStream::pair()?;
    let mut engine = Command::new("/proc/self/exe")
        .args([SUB_COMMAND, &user.to_string()])
        .current_dir(OWN)
        .stdin(Stdio::from(OwnedFd::from(listener)))
        .stdout(Stdio::from(OwnedFd::from(theirs)))
        .spawn()?;
    ours.read_exact(&mut [0])?;
    let first = subordinate(user)
        .ok_or_else(|| io::Error::other("the job's user has no subordinate user IDs"))?;
    // Inside the namespace, also define a UID with the same number as the job's user, so that
    // `chown` to that number works. It maps to a spare host ID, because the job's host user is
    // already mapped to root.
    let (others, spare) = (SUBORDINATES - 1, first + SUBORDINATES - 1);
    let map = format!("0 {user} 1\n1 {first} {others}\n{user} {spare} 1\n");
    for name in ["uid_map", "gid_map"] {
        fs::write(format!("/proc/{}/{name}", engine.id()), &map).map_err(|error| {
            let text = format!("cannot write `{name}` for the user namespace: {error}");
            io::Error::new(error.kind(), text)
        })?;
    }
    ours.write_all(&[0])?;
    drop(ours);
    let code = engine.wait()?.code().and_then(|code| u8::try_from(code).ok());
    Ok(ExitCode::from(code.unwrap_or(u8::MAX)))
}

fn become_engine(user: u32) -> io::Result<ExitCode> {
    // Drop root here instead of in the parent, so that no `exec` comes between the user change and
    // `unshare`. Until an `exec`, the kernel keeps the job from tracing this process. A tracer
    // could make the process execute a privileged program outside the namespace.
    become_user(user)?;
    set_dumpable(false)?;
    unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS)?;
    let mut outside = UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?);
    outside.write_all(&[0])?;
    outside.read_exact(&mut [0])?;
    drop(outside);
    dup2_stdout(io::stderr())?;
    become_user(0)?;
    // The duplicate has no close-on-exec flag, so Podman inherits it.
    let passed = fcntl(io::stdin(), FcntlArg::F_DUPFD(LISTEN_FDS_START))?;
    if passed != LISTEN_FDS_START {
        return Err(io::Error::other(format!(
            "the socket has file descriptor {passed}, expected {LISTEN_FDS_START}"
        )));
    }
    dup2_stdin(fs::File::open("/dev/null")?)?;
    let home = std::env::current_dir()?;
    write_settings(&home, user)?;
    let error = Command::new("podman")
        .args(["system", "service", "--time", "0"])
        .env("HOME", &home)
        .env("XDG_RUNTIME_DIR", home.join("run"))
        .env("TMPDIR", home.join("tmp"))
        .env("LISTEN_FDS", "1")
        .env("LISTEN_PID", id().to_string())
        // Tell Podman that the user namespace already exists, with the variables that Podman sets
        // when it creates one itself.
        .env("_CONTAINERS_USERNS_CONFIGURED", "done")
        .env("_CONTAINERS_ROOTLESS_UID", host_uid()?)
        .env("_CONTAINERS_ROOTLESS_GID", host_uid()?)
        .exec();
    Err(io::Error::new(error.kind(), format!("`podman`: {error}")))
}

fn become_user(user: u32) -> io::Result<()> {
    let (user, group) = (Uid::from_raw(user), Gid::from_raw(user));
    setgroups(&[])?;
    setresgid(group, group, group)?;
    Ok(setresuid(user, user, user)?)
}

/// Returns the host UID to which root in this namespace maps.
fn host_uid() -> io::Result<String> {
    let map = fs::read_to_string("/proc/self/uid_map")?;
    let id = map.split_ascii_whitespace().nth(1);
    id.map(str::to_owned)
        .ok_or_else(|| io::Error::other("root is not mapped to a user outside the user namespace"))
}

fn write_settings(home: &Path, user: u32) -> io::Result<()> {
    for folder in ["run", "tmp", SETTINGS, REGISTRIES] {
        fs::create_dir_all(home.join(folder))?;
    }
    // Like Docker, allow plain HTTP for local registries, which may be services of the job.
    let local = ["localhost", "127.0.0.1"]
        .map(|name| format!("[[registry]]\nlocation = \"{name}\"\ninsecure = true\n"));
    fs::write(home.join(REGISTRIES).join("local.conf"), local.concat())?;
    let known = |program: &&'static str| {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let at = std::env::split_paths(&path).map(|folder| folder.join(program));
        Some((*program, at.into_iter().find(|at| at.is_file())?))
    };
    let is_unified = Path::new(UNIFIED).exists();
    // crun does not work on machines that mount both cgroup v1 and v2.
    let names = if is_unified { ["crun", "runc"] } else { ["runc", "crun"] };
    let (name, runtime) = names.iter().find_map(known).ok_or_else(|| {
        io::Error::other("Podman requires `crun` or `runc`, but neither is on PATH")
    })?;
    // The job's cgroup already contains its containers, so the engine need not create cgroups.
    let containers = if is_unified && name == "crun" { "cgroups=\"disabled\"\n" } else { "" };
    let own = home.join("runtime");
    fs::write(&own, format!("#!/bin/sh\nruntime={runtime:?} user={user}\n{RUNTIME}"))?;
    fs::set_permissions(&own, Permissions::from_mode(0o700))?;
    let text = format!(
        "[containers]\nlog_driver=\"k8s-file\"\n{containers}\
         [engine]\nevents_logger=\"file\"\ncgroup_manager=\"cgroupfs\"\nruntime=\"{name}\"\n\
         [engine.runtimes]\n{name}=[{own:?}]\n"
    );
    fs::write(home.join(SETTINGS).join("containers.conf"), text)?;
    let place = |name: &str| home.join(name).display().to_string();
    let text = format!(
        "[storage]\ndriver=\"overlay\"\ngraphroot={:?}\nrunroot={:?}\n",
        place("images"),
        place("run/containers")
    );
    fs::write(home.join(SETTINGS).join("storage.conf"), text)
}
