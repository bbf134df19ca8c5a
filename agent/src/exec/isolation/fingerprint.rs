//! Detects whether a job has changed its namespaces.
//!
//! Creating namespaces takes longer than a short job, so the slot's next job reuses them if they
//! are unchanged. The check is not a security boundary, so namespaces are never reused after a job
//! with its own user has run a process in them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::libc::{AF_NETLINK, NETLINK_NETFILTER, NFNLGRP_NFTABLES};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{NetlinkAddr, bind};
use nix::unistd::geteuid;
use socket2::{Socket, Type};

use super::handle::Namespaces;
use super::spec::Spec;

/// The paths in every job's root that its user may change without changing the host.
const OWN_PATHS: [&str; 5] = ["/", "/dev/mqueue", "/dev/shm", "/etc/group", "/etc/passwd"];

/// The files in `/proc/PID/net` that show the traffic, interfaces, addresses and routes of a network.
const NETWORK_FILES: [&str; 3] = ["dev", "fib_trie", "ip_tables_names"];

/// The state of new namespaces.
#[derive(Debug)]
pub(crate) struct Fingerprint {
    state: State,
    /// Signals changes to the job's mounts.
    mounts: File,
    /// Receives changes to the job's firewall, if the job may make any.
    firewall: Option<Socket>,
}

#[derive(Debug, PartialEq, Eq)]
struct State {
    /// The change time and size of each writable path. Timestamps can be coarse, but the size of a
    /// tmpfs directory reflects its number of entries.
    stamps: Vec<Option<(i64, i64, u64)>>,
    /// The device and inode numbers of the mount sources, which the agent may have replaced.
    sources: Vec<Option<(u64, u64)>>,
    network: Vec<Option<Vec<u8>>>,
}

impl Fingerprint {
    pub(crate) async fn take(spec: &Spec, namespaces: &Namespaces) -> io::Result<Self> {
        let mounts = File::open(format!("/proc/{}/mounts", namespaces.init()))?;
        let is_admin = spec.view.user.is_none() && geteuid().is_root();
        let mut firewall = None;
        if is_admin && namespaces.network().is_some() {
            let socket =
                namespaces.socket(AF_NETLINK.into(), Type::RAW, Some(NETLINK_NETFILTER.into()));
            let socket = firewall.insert(socket.await?);
            bind(socket.as_raw_fd(), &NetlinkAddr::new(0, 1 << (NFNLGRP_NFTABLES - 1)))?;
        }
        Ok(Self { state: State::read(spec, namespaces), mounts, firewall })
    }

    /// Whether the namespaces are unchanged. Discard them if this returns false, because the kernel
    /// reports each mount change only once and a second call could return true.
    pub(crate) fn matches(&self, spec: &Spec, namespaces: &Namespaces) -> bool {
        let mut events = vec![PollFd::new(self.mounts.as_fd(), PollFlags::POLLPRI)];
        events.extend(self.firewall.iter().map(|it| PollFd::new(it.as_fd(), PollFlags::POLLIN)));
        let is_empty = |dir: &Path| fs::read_dir(dir).is_ok_and(|mut it| it.next().is_none());
        poll(&mut events, PollTimeout::ZERO) == Ok(0)
            && (spec.view.user.is_some()
                || namespaces.overlays().iter().all(|it| is_empty(&it.changes)))
            && State::read(spec, namespaces) == self.state
    }
}

impl State {
    fn read(spec: &Spec, namespaces: &Namespaces) -> Self {
        let process = format!("/proc/{}", namespaces.init());
        let link_dirs = spec.view.links.iter().filter_map(|(path, _)| path.parent());
        let files = spec.files.iter().map(|(path, _)| path.as_path());
        let own =
            BTreeSet::from_iter(OWN_PATHS.map(Path::new).into_iter().chain(link_dirs).chain(files));
        let own = own.iter().map(|path| PathBuf::from(format!("{process}/root{}", path.display())));
        let writable = own.chain(namespaces.overlays().iter().map(|it| it.changes.clone()));
        let stamp = |it: fs::Metadata| (it.ctime(), it.ctime_nsec(), it.size());
        let identity = |it: fs::Metadata| (it.dev(), it.ino());
        let sources =
            spec.view.folders.iter().map(|(source, _)| source.metadata().ok().map(identity));
        let network = NETWORK_FILES.iter().filter(|_| namespaces.network().is_some());
        Self {
            stamps: writable.map(|path| path.symlink_metadata().ok().map(stamp)).collect(),
            sources: sources.collect(),
            network: network.map(|name| fs::read(format!("{process}/net/{name}")).ok()).collect(),
        }
    }
}
