//! Allocates loopback addresses and ports that do not conflict between concurrent tests.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::net::TcpSocket;

/// Reserves a port for a program that cannot report which port it bound. The program must set
/// `SO_REUSEADDR`, as most servers do.
///
/// The port stays bound until this process exits, so the kernel does not assign it as an ephemeral
/// port. The socket does not listen, because a child forked by another test would inherit the
/// listener and then block the program or be mistaken for it.
pub fn reserve_port(address: Ipv4Addr) -> SocketAddr {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("share it");
    socket.bind((address, 0).into()).expect("a port");
    Box::leak(Box::new(socket)).local_addr().expect("its address")
}

/// Returns a loopback address for the caller's use. Outgoing connections use 127.0.0.1 as their
/// source, so they never occupy ports on this address.
pub fn unique_loopback_address() -> Ipv4Addr {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed) % 64;
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    // Combine 16 of the process ID's 22 bits with a 6-bit counter. Concurrent tests may still get
    // the same address, which is harmless if their ports differ.
    let mixed = u32::from_be_bytes([0, high, middle, low]).wrapping_mul(64).wrapping_add(number);
    let [_, a, b, c] = mixed.to_be_bytes();
    Ipv4Addr::new(127, 64 | (a & 63), b, c.clamp(1, 254))
}
