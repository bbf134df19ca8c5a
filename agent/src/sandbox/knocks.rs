//! Records the ports at which connections were refused in a sandbox's own network, by capturing the
//! replies to SYN packets. The kernel counts refusals, but not per port.
//!
//! A refusal alone proves nothing: steps poll their own servers, try `::1` before `127.0.0.1`, and
//! test clients against closed ports. A refusal shows that the step needs a server outside the
//! sandbox only if the port never accepted a connection inside the sandbox and has a listener
//! outside.

use std::collections::BTreeSet;
use std::io::{self, Read as _};

use socket2::{Domain, Protocol, SockFilter, Socket, Type};

// Of linux/filter.h: X = 0; X = the length of an IPv4 header; A = the byte, or the word, at X + k; if A = k; answer.
const X_IS: u16 = 0x01;
const X_IS_HEADER: u16 = 0xb1;
const LOAD_BYTE: u16 = 0x50;
const LOAD_WORD: u16 = 0x40;
const IF_EQUAL: u16 = 0x15;
const ANSWER: u16 = 0x06;

// Of a TCP header, RFC 9293: where its number and its flags are, and the flags that answer a SYN.
const SEQUENCE_AT: u32 = 4;
const FLAGS_AT: u32 = 13;
const RST_ACK: u32 = 0x14;
const SYN_ACK: u32 = 0x12;

/// What is kept of a packet, bytes: the longest IPv4 header, and a port.
const KEPT_BYTES: usize = 62;

/// What each socket asks the kernel to keep, bytes: some hundred packets where that is not granted.
const QUEUE_BYTES_MAX: usize = 2 << 20;

/// The answers to those who began a connection, over IPv4 and IPv6. Nobody reads them before the end, so the first ones
/// are kept.
#[derive(Debug)]
pub(super) struct Knocks {
    refused: [Option<Socket>; 2],
    taken: [Option<Socket>; 2],
}

impl Knocks {
    /// Where this process may not listen, or the kernel has no IPv6, nothing is heard.
    pub(super) fn listen() -> Self {
        let both = |flags| [Domain::IPV4, Domain::IPV6].map(|domain| answers(domain, flags).ok());
        Self { refused: both(RST_ACK), taken: both(SYN_ACK) }
    }

    /// How many refusals were heard, and at which ports that were not heard to take anybody at another time.
    pub(super) fn in_vain(&self) -> (usize, BTreeSet<u16>) {
        let refused = ports(&self.refused);
        let taken =
            BTreeSet::from_iter(if refused.is_empty() { Vec::new() } else { ports(&self.taken) });
        (refused.len(), refused.into_iter().filter(|port| !taken.contains(port)).collect())
    }
}

/// From which each packet came. Those of IPv4 begin with its header, those of IPv6 with TCP's: `raw(7)`, RFC 3542.
fn ports(sockets: &[Option<Socket>; 2]) -> Vec<u16> {
    let mut ports = Vec::new();
    for (socket, has_header) in sockets.iter().zip([true, false]) {
        let Some(mut socket) = socket.as_ref() else { continue };
        let mut packet = [0; KEPT_BYTES];
        // What a command left running may go on asking.
        for _ in 0..QUEUE_BYTES_MAX / KEPT_BYTES {
            let Ok(1..) = socket.read(&mut packet) else { break };
            let at = if has_header { 4 * usize::from(packet[0] & 0xf) } else { 0 };
            ports.push(u16::from_be_bytes([packet[at], packet[at + 1]]));
        }
    }
    ports
}

/// Gets the packets with these flags; of resets only those whose number is 0: others end a connection that there was.
fn answers(domain: Domain, flags: u32) -> io::Result<Socket> {
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(Protocol::TCP))?;
    socket.attach_filter(&[
        SockFilter::new(if domain == Domain::IPV4 { X_IS_HEADER } else { X_IS }, 0, 0, 0),
        SockFilter::new(LOAD_BYTE, 0, 0, FLAGS_AT),
        SockFilter::new(IF_EQUAL, 0, 3, flags),
        SockFilter::new(LOAD_WORD, 0, 0, SEQUENCE_AT),
        SockFilter::new(IF_EQUAL, 0, u8::from(flags == RST_ACK), 0),
        SockFilter::new(ANSWER, 0, 0, KEPT_BYTES as u32),
        SockFilter::new(ANSWER, 0, 0, 0),
    ])?;
    socket.set_recv_buffer_size(QUEUE_BYTES_MAX)?;
    Ok(socket)
}
