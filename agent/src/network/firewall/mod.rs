//! Owns an agent's firewall rules from its first job until it exits.

mod nftables;
mod policy_exceptions;
mod rules;

use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use netlink_bindings::nftables::{Nfgenmsg, OpGetgenDo, Request};
use netlink_bindings::traits::NetlinkRequest as _;
use nix::libc;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use steading_base::random_bytes;

use crate::util::netlink::Netlink;
use policy_exceptions::TABLE_PREFIX;
pub(super) use rules::Jobs;
use rules::Rules;

/// An agent's nftables tables. The kernel deletes them with the socket, even if the agent is
/// killed.
#[derive(Debug)]
pub(super) struct Firewall {
    netlink: Netlink,
    table_name: String,
    group: u32,
    /// The generation of the host's rule set for which the exceptions were last updated.
    generation: Option<u32>,
    /// Declared after `netlink`, so that it is dropped after it.
    deferred_close: Option<UnixDatagram>,
}

impl Firewall {
    /// Creates the tables. This function blocks.
    pub(super) fn install(
        jobs: &Jobs,
        blocked: &[IpAddr],
        guards_host_engine: bool,
    ) -> io::Result<Self> {
        // Stay clear of the small group numbers that administrators use, and of negative numbers.
        let group = u32::from_ne_bytes(random_bytes()?) >> 2 | 1 << 30;
        let table_name = format!("{TABLE_PREFIX}{group}");
        let forwarding = std::fs::read_to_string("/proc/sys/net/ipv4/ip_forward");
        let is_router = forwarding.is_ok_and(|value| value.trim() != "0");
        let rules =
            Rules { table_name: &table_name, group, blocked, guards_host_engine, is_router };
        let netlink = Netlink::open(libc::NETLINK_NETFILTER)?;
        rules.tables(jobs, Path::new("/proc/net/if_inet6").exists()).commit(&netlink)?;
        Ok(Self { netlink, table_name, group, generation: None, deferred_close: None })
    }

    /// The interface group to which the rules apply.
    pub(super) fn group(&self) -> u32 {
        self.group
    }

    /// Updates the exceptions in other programs' chains if the host's rules have changed, for
    /// example because Docker has started. This function blocks.
    pub(super) fn update_exceptions(&mut self) {
        let generation = self.current_generation();
        if generation.is_none() || generation != self.generation {
            self.generation = generation;
            policy_exceptions::update(&self.netlink, &self.table_name);
        }
    }

    fn current_generation(&self) -> Option<u32> {
        let request = Request::new().op_getgen_do(&Nfgenmsg::default());
        let reply = self.netlink.request(&request).ok()?.pop()?;
        OpGetgenDo::decode_reply(&reply).1.get_id().ok()
    }

    /// Makes a kernel thread close the socket. Closing it waits for RCU grace periods, which would
    /// delay the exit of `stead run`.
    ///
    /// The socket is sent to a Unix socket together with that Unix socket itself. The kernel
    /// collects this unreachable cycle when the returned sender is closed.
    fn defer_close(&self) -> io::Result<UnixDatagram> {
        let (sender, receiver) = UnixDatagram::pair()?;
        let sockets = [self.netlink.as_fd().as_raw_fd(), receiver.as_raw_fd()];
        let (data, rights) = ([IoSlice::new(&[0])], [ControlMessage::ScmRights(&sockets)]);
        sendmsg::<()>(sender.as_raw_fd(), &data, &rights, MsgFlags::empty(), None)?;
        Ok(sender)
    }
}

impl Drop for Firewall {
    fn drop(&mut self) {
        policy_exceptions::remove(&self.netlink, &self.table_name);
        self.deferred_close = self.defer_close().ok();
    }
}
