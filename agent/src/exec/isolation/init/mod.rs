//! A job's init process. It completes the job's namespaces, gives up its privileges on the host,
//! and then starts the job's processes and reaps its orphans.

mod kernel_state;
mod server;

use std::fs::{self, File, Permissions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;

use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl::{set_child_subreaper, set_dumpable};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Gid, Uid, dup2_stdout, geteuid, setgroups, setresgid, setresuid};
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities};

use super::channel::{Channel, Reply, Setup};
use super::spec::{Ids, Network, Root, Spec};
use super::{CONTROL_SOCKET, cannot, root, sudo};
use crate::exec::spawn::OomScore;
use crate::exec::uids::{FIRST_IN_SMALL_NAMESPACE, RESERVED_LAST, SUBORDINATES};
use crate::util::netlink::{LOOPBACK, Netlink};

pub(super) fn run(supervisor: &Channel) -> io::Result<()> {
    let (Setup { spec, program, processes, raises_oom_score }, _) = supervisor.receive()?;
    let oom_score = raises_oom_score.then(OomScore::open).flatten();
    let mut listeners = vec![Channel::listen(&spec.dir.join(CONTROL_SOCKET))?];
    let users = match (&spec.root, spec.view.user) {
        (Root::Disposable(root), Some((user, _))) => Some(adopt_namespaces(&spec, root.ids, user)?),
        _ => None,
    };
    dup2_stdout(File::open("/dev/null")?)?;
    if spec.network == Network::Own {
        configure_network()?;
    }
    let overlays = root::assemble(&spec, &program, users.as_ref())?;
    match users {
        Some(users) => {
            become_root_of(&users).map_err(cannot("enter the job's user namespace"))?;
            listeners.push(listen_for_sudo().map_err(cannot("create the socket of sudo"))?);
        }
        None if geteuid().is_root() => (),
        None => {
            let none = CapabilitySet::empty();
            set_capabilities(
                None,
                CapabilitySets { effective: none, permitted: none, inheritable: none },
            )?;
        }
    }
    if spec.view.user.is_some() {
        // Keep the job from tracing this process, and from opening its files through `/proc`.
        set_dumpable(false)?;
    }
    if let Some(max) = processes {
        let (soft, hard) = getrlimit(Resource::RLIMIT_NPROC)?;
        setrlimit(Resource::RLIMIT_NPROC, soft.min(max), hard.min(max))?;
    }
    // Without a PID namespace, orphans would otherwise go to the supervisor.
    set_child_subreaper(true)?;
    let server = server::Server::new(listeners, oom_score, kernel_state::KernelState::new(&spec))?;
    supervisor.send(&Reply::Ready(overlays), &[])?;
    server.run(supervisor)
}

/// Takes over the namespaces that the launcher has created. Joins all of them except the user
/// namespace, which is returned.
fn adopt_namespaces(spec: &Spec, ids: Ids, user: u32) -> io::Result<File> {
    let (launcher, _) = Channel::from_fd(io::stdout())?.receive::<u32>()?;
    for name in ["uid_map", "gid_map"] {
        fs::write(format!("/proc/{launcher}/{name}"), id_map(ids, user)?)
            .map_err(cannot("map the job's users"))?;
    }
    let open = |name: &str| File::open(format!("/proc/{launcher}/ns/{name}"));
    let network = (spec.network == Network::Own).then_some("net");
    for name in ["uts", "ipc"].into_iter().chain(network) {
        setns(open(name)?, CloneFlags::empty()).map_err(cannot("join the job's namespaces"))?;
    }
    open("user")
}

/// Returns the job's `uid_map`, which is also its `gid_map`. The steps' `user` has the same number
/// in the job as on the host, so that `docker run -u "$(id -u)"` works with the host's engine.
fn id_map(ids: Ids, user: u32) -> io::Result<String> {
    Ok(match ids {
        // Number the other users as a private container engine does, so that files have the same
        // owner in the job and in its containers.
        Ids::Subordinate { first } => {
            let others = [1..user.min(SUBORDINATES), user + 1..SUBORDINATES];
            let others = others.into_iter().filter(|range| !range.is_empty());
            let line =
                |it: Range<u32>| format!("{} {} {}\n", it.start, first + it.start - 1, it.len());
            format!("0 {} 1\n{user} {user} 1\n{}", ids.root(), String::from_iter(others.map(line)))
        }
        // Do not map the UIDs of other jobs or the UID that owns the job's directory.
        Ids::Pod => {
            let (low, high) = (FIRST_IN_SMALL_NAMESPACE, RESERVED_LAST + 1);
            format!("0 0 {low}\n{user} {user} 1\n{high} {high} {}\n", SUBORDINATES - high)
        }
        Ids::Host => {
            let own = fs::read_to_string("/proc/self/uid_map")?;
            let ranges = own.lines().map(|line| Vec::from_iter(line.split_whitespace()));
            let same =
                |range: Vec<&str>| Some(format!("{0} {0} {1}\n", range.first()?, range.last()?));
            ranges.filter_map(same).collect()
        }
    })
}

/// Lets every user of the job use the loopback interface, low ports and `ping`.
fn configure_network() -> io::Result<()> {
    Netlink::open(nix::libc::NETLINK_ROUTE)
        .and_then(|it| it.enable_interface(LOOPBACK))
        .map_err(cannot("enable the loopback interface"))?;
    let groups = fs::read_to_string("/proc/self/gid_map")?;
    let range = Vec::from_iter(groups.split_whitespace().take(3).flat_map(str::parse::<u32>));
    // Ignore errors, because `/proc/sys` is read-only in some containers.
    if let [first, _, count] = range[..] {
        let last = (first + (count - 1)).min(i32::MAX as u32);
        let _ = fs::write("/proc/sys/net/ipv4/ping_group_range", format!("{first} {last}"));
    }
    let _ = fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
    Ok(())
}

fn become_root_of(users: &File) -> io::Result<()> {
    setns(users, CloneFlags::CLONE_NEWUSER)?;
    // The copy belongs to the job's user namespace, so root in the job can add mounts. The kernel
    // locks the existing mounts, so that they can be neither removed nor made writable.
    unshare(CloneFlags::CLONE_NEWNS)?;
    let (user, group) = (Uid::from_raw(0), Gid::from_raw(0));
    setgroups(&[])?;
    setresgid(group, group, group)?;
    Ok(setresuid(user, user, user)?)
}

/// Accepts requests from every user of the job, because workflows add users to `/etc/sudoers.d`.
fn listen_for_sudo() -> io::Result<UnixListener> {
    let listener = UnixListener::bind(sudo::SOCKET)?;
    fs::set_permissions(sudo::SOCKET, Permissions::from_mode(0o666))?;
    Ok(listener)
}
