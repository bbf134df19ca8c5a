//! Sends netlink requests and collects the replies.
//!
//! `netlink-bindings` encodes the messages. Its companion socket crate cannot use a socket that was
//! created in another network namespace.

use std::io::{self, Read as _};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};

use netlink_bindings::builtin::Nlmsghdr;
use netlink_bindings::rt_link::{self, Ifinfomsg};
use netlink_bindings::traits::{NetlinkRequest, Protocol, Pusher};
use nix::libc;
use nix::sys::socket::{MsgFlags, NetlinkAddr, sendto};
use socket2::{Domain, Socket, Type};

/// The index of the loopback interface in every network namespace.
pub(crate) const LOOPBACK: u32 = 1;

/// The size of the kernel's largest reply datagram, in bytes.
const DATAGRAM_BYTES_MAX: usize = 32 << 10;

/// A netlink socket. The kernel executes a request while it is being sent, so the replies are
/// complete as soon as the socket has nothing more to read.
#[derive(Debug)]
pub(crate) struct Netlink(Socket);

/// Requests that are sent in one datagram.
#[derive(Debug, Default)]
pub(crate) struct Messages(Vec<u8>);

impl Netlink {
    /// Opens a socket in this process's network namespace.
    pub(crate) fn open(protocol: i32) -> io::Result<Self> {
        Self::new(Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, Some(protocol.into()))?)
    }

    pub(crate) fn new(socket: Socket) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self(socket))
    }

    /// Brings a network interface up. This must be a `NETLINK_ROUTE` socket.
    pub(crate) fn enable_interface(&self, index: u32) -> io::Result<()> {
        let (up, ifi_index) = (libc::IFF_UP as u32, index as i32);
        let link = Ifinfomsg { ifi_index, ifi_flags: up, ifi_change: up, ..Ifinfomsg::default() };
        self.request(&rt_link::Request::new().op_setlink_do(&link)).map(drop)
    }

    /// Sends one request, and returns the payloads of its replies.
    pub(crate) fn request(&self, request: &impl NetlinkRequest) -> io::Result<Vec<Vec<u8>>> {
        let mut messages = Messages::default();
        messages.push(request);
        self.send(&messages)
    }

    /// Sends `messages`, and returns the payloads of the replies or the first error.
    pub(crate) fn send(&self, messages: &Messages) -> io::Result<Vec<Vec<u8>>> {
        // With an explicit address, the kernel checks only the sender's privileges, and not those
        // of the process that created the socket.
        sendto(self.0.as_raw_fd(), &messages.0, &NetlinkAddr::new(0, 0), MsgFlags::empty())?;
        let (mut buffer, mut replies) = (vec![0; DATAGRAM_BYTES_MAX], Vec::new());
        loop {
            match (&self.0).read(&mut buffer) {
                Ok(length) => replies.extend(parse(&buffer[..length])),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        replies.into_iter().collect()
    }
}

impl AsFd for Netlink {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Messages {
    pub(crate) fn push(&mut self, request: &impl NetlinkRequest) {
        let Protocol::Raw { request_type, .. } = request.protocol() else {
            unreachable!("generic netlink families are not compiled in");
        };
        self.push_raw(request_type, request.flags(), request.payload());
    }

    pub(crate) fn push_raw(&mut self, request_type: u16, flags: u16, payload: &[u8]) {
        let header = Nlmsghdr {
            len: (Nlmsghdr::len() + payload.len()) as u32,
            r#type: request_type,
            flags: flags | libc::NLM_F_REQUEST as u16,
            seq: 0,
            pid: 0,
        };
        self.0.extend(header.as_slice());
        self.0.extend(payload);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }
}

/// Encodes an attribute that the kernel's specifications, and therefore the bindings, lack.
pub(crate) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = value.len() as u16 + 4;
    let mut bytes = [&length.to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Appends encoded attributes. The bindings pad an attribute only when they add the next one.
pub(crate) fn append(mut parent: impl Pusher, attributes: &[u8]) {
    let bytes = parent.as_vec_mut();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes.extend(attributes);
}

/// Splits a datagram into payloads and errors.
fn parse(mut datagram: &[u8]) -> Vec<io::Result<Vec<u8>>> {
    let mut replies = Vec::new();
    while let Some(header) = datagram.get(..Nlmsghdr::len()).and_then(Nlmsghdr::new_from_slice) {
        let length = header.len as usize;
        let Some(payload) = datagram.get(Nlmsghdr::len()..length) else { break };
        if ![libc::NLMSG_ERROR, libc::NLMSG_DONE].contains(&header.r#type.into()) {
            replies.push(Ok(payload.to_vec()));
        } else if let Some(code @ ..0) = payload.first_chunk().copied().map(i32::from_ne_bytes) {
            replies.push(Err(io::Error::from_raw_os_error(-code)));
        }
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    replies
}
