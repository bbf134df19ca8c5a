//! Enables the loopback interface of a new network namespace.

use std::io;

use nix::libc::{IFF_UP, NLM_F_ACK, NLM_F_REQUEST, RTM_NEWLINK};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

/// The index of the loopback interface in every network namespace.
const LOOPBACK: u32 = 1;

pub(super) fn enable() -> io::Result<()> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    // The request is a `struct nlmsghdr` and a `struct ifinfomsg`, each of 16 bytes.
    let kind = [RTM_NEWLINK, (NLM_F_REQUEST | NLM_F_ACK) as u16].map(u16::to_ne_bytes);
    let rest = [0, 0, 0, LOOPBACK, IFF_UP as u32, IFF_UP as u32].map(u32::to_ne_bytes);
    let request = [&32_u32.to_ne_bytes(), kind.as_flattened(), rest.as_flattened()].concat();
    rustix::io::write(&socket, &request)?;
    // The reply is a header, followed by a negated error number.
    let mut reply = [0; 64];
    rustix::io::read(&socket, &mut reply)?;
    match i32::from_ne_bytes(reply.as_chunks().0[4]) {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(-error)),
    }
}
