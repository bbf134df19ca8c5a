//! Creates a job's namespaces, starts init in them, and exits.
//!
//! A process cannot enter a new PID namespace itself, so init has to be a child. For a disposable
//! root, the launcher also creates the job's user namespace. Init needs that namespace to map the
//! owners of files while it is still privileged, and joins it afterwards.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{getegid, geteuid, seteuid};
use rustix::thread::{
    CapabilitySets, capabilities, configure_capability_in_ambient_set, set_capabilities,
};

use super::channel::{Channel, Reply, Setup};
use super::root::{PROGRAM_COPY, mounts};
use super::spec::{Network, Root, Spec};
use super::{INIT_FLAG, SUB_COMMAND, cannot};
use crate::exec::spawn::THIS_PROGRAM;
use crate::exec::uids::NAMESPACE_OWNER_OFFSET;

pub(super) fn run(supervisor: &Channel) -> io::Result<()> {
    let (Setup { spec, .. }, _) = supervisor.receive()?;
    let optional = |is_wanted: bool, flags| if is_wanted { flags } else { CloneFlags::empty() };
    let network = optional(spec.network == Network::Own, CloneFlags::CLONE_NEWNET);
    if let Network::Join(pid) = spec.network {
        File::open(format!("/proc/{pid}/ns/net"))
            .and_then(|network| Ok(setns(network, CloneFlags::CLONE_NEWNET)?))
            .map_err(cannot("join the job's network"))?;
    }
    let is_disposable = matches!(spec.root, Root::Disposable(_));
    let program = if is_disposable {
        let program = mounts::clone(Path::new(THIS_PROGRAM))?;
        create_namespaces(&spec, CloneFlags::CLONE_NEWPID)?;
        protect_program(&spec, &program)?
    } else {
        let processes = CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWIPC;
        create_namespaces(&spec, network | optional(spec.own_processes, processes))?;
        THIS_PROGRAM.into()
    };

    let (ours, theirs) = UnixStream::pair()?;
    let init = Command::new(program)
        .args([SUB_COMMAND, INIT_FLAG])
        .stdout(OwnedFd::from(theirs))
        .spawn()
        .map_err(cannot("start the job's init process"))?;
    if is_disposable {
        // The job's user namespace owns these namespaces, so that root in the job may configure
        // them.
        let owned = CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWIPC | network;
        if let Some((user, _)) = spec.view.user {
            act_as(user + NAMESPACE_OWNER_OFFSET).map_err(cannot("switch users"))?;
        }
        unshare(CloneFlags::CLONE_NEWUSER | owned).map_err(refused)?;
    }
    supervisor.send(&Reply::Launched(init.id()), &[])?;
    if is_disposable {
        let init = Channel(ours);
        init.send(&std::process::id(), &[])?;
        // Keep the namespaces alive until init has opened them.
        let _ = (&init.0).read(&mut [0]);
    }
    Ok(())
}

/// Creates a mount namespace and the namespaces in `flags`. Without the privileges for that, it
/// first creates a user namespace in which this user keeps its IDs.
fn create_namespaces(spec: &Spec, flags: CloneFlags) -> io::Result<()> {
    let flags = flags | CloneFlags::CLONE_NEWNS;
    let (uid, gid) = (geteuid().as_raw(), getegid().as_raw());
    match unshare(flags) {
        Ok(()) => (),
        // A user namespace with a single user cannot run steps as another user.
        Err(errno) if spec.view.user.is_some() => return Err(refused(errno)),
        Err(_) => {
            unshare(flags | CloneFlags::CLONE_NEWUSER).map_err(refused)?;
            map_own_user(uid, gid)?;
            keep_capabilities().map_err(cannot("pass capabilities to the job's init process"))?;
        }
    }
    mounts::stop_propagation()
}

/// Maps one user and one group to themselves in the user namespace that this process has just
/// created.
fn map_own_user(uid: u32, gid: u32) -> io::Result<()> {
    let write =
        |path: &str, text: &str| fs::write(path, text).map_err(cannot(format!("write `{path}`")));
    write("/proc/self/setgroups", "deny")?;
    write("/proc/self/uid_map", &format!("{uid} {uid} 1"))?;
    write("/proc/self/gid_map", &format!("{gid} {gid} 1"))
}

/// Changes the effective user and keeps the capabilities. The kernel charges a job's inotify
/// instances and similar resources to the user who created its user namespace, so that user must
/// differ between slots.
fn act_as(user: u32) -> io::Result<()> {
    seteuid(user.into())?;
    let all = capabilities(None)?;
    Ok(set_capabilities(None, CapabilitySets { effective: all.permitted, ..all })?)
}

fn refused(errno: Errno) -> io::Error {
    match errno {
        // This is how a sysctl such as `user.max_user_namespaces=0` shows; no disk is full.
        Errno::ENOSPC => io::Error::other(
            "cannot create namespaces: a limit in `/proc/sys/user` does not allow any more",
        ),
        errno => cannot("create namespaces")(errno),
    }
}

/// Lets init keep the capabilities of the new user namespace, which a user other than root would
/// lose when it executes a program.
fn keep_capabilities() -> io::Result<()> {
    let all = capabilities(None)?;
    set_capabilities(None, CapabilitySets { inheritable: all.permitted, ..all })?;
    for (_, capability) in all.permitted.iter_names() {
        configure_capability_in_ambient_set(capability, true)?;
    }
    Ok(())
}

/// Mounts this binary read-only, and returns the path of that mount. A job can reach the file that
/// init runs through `/proc`, and root in a pod's job has the UID of the file's owner.
fn protect_program(spec: &Spec, program: &OwnedFd) -> io::Result<PathBuf> {
    let path = spec.dir.join(PROGRAM_COPY);
    File::create(&path)?;
    mounts::attach(program, &path)?;
    mounts::make_read_only(&path)?;
    Ok(path)
}
