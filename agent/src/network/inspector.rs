//! Lists the listening sockets in a job's network, and determines where an address is routed.
//!
//! All functions block briefly. Internet sockets are listed through `sock_diag`, because reading
//! `/proc/net/tcp` walks the connection table of the whole machine. That file is only the fallback
//! for kernels without the diagnostic modules.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use nix::libc;
use parking_lot::Mutex;
use socket2::Type;
use steading_base::{if_exists, off_thread};

use super::addresses::{HOST_LOOPBACK, METADATA_SERVERS};
use super::name_files::DNS_PORT;
use super::routing::{Destination, Routing};
use super::{JobNetwork, Transport};
use crate::util::netlink::{Messages, Netlink};

// From the kernel's `sock_diag.h`, `inet_diag.h` and `tcp_states.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const REQUEST_BYTES: usize = 56;
const TCP_LISTEN: u32 = 10;

/// The flags of a listening socket and the type of a datagram socket in `/proc/net/unix`.
const UNIX_LISTENS: &str = "00010000";
const UNIX_DATAGRAM: &str = "0002";

/// A listening TCP socket or a bound UDP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Listener {
    /// An IPv4-mapped address is given as IPv4.
    pub(crate) address: SocketAddr,
    pub(crate) inode: u64,
}

/// Where traffic from a job's network to an address is delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    /// To the job's network itself, which may be the host's.
    Job,
    /// To the host, from a job that has its own network.
    Host,
    /// To a bridge of the job or the host, to which containers are attached.
    Bridge,
    /// To a cloud metadata server, which hands out credentials.
    MetadataServer,
    Outside,
}

/// Read-only access to the state of one job's network.
#[derive(Debug)]
pub(crate) struct NetworkInspector {
    network: JobNetwork,
    /// The `sock_diag` socket, which is opened on first use. `None` if that failed.
    diagnostics: OnceLock<Option<Mutex<Netlink>>>,
}

impl JobNetwork {
    /// Records the sockets that listen on the host's network now, if the job uses that network.
    /// Call this before the job starts any process or container.
    pub(crate) async fn remember_listeners(mut self) -> Self {
        if self.is_own() {
            return self;
        }
        let list = || {
            let inspector = NetworkInspector::new(Self::default());
            let tcp = inspector.listeners(Transport::Tcp, None)?;
            let udp = inspector.listeners(Transport::Udp, None)?;
            io::Result::Ok(BTreeSet::from_iter(tcp.iter().chain(&udp).map(|it| it.inode)))
        };
        self.earlier_listeners = Arc::new(off_thread(list).await.unwrap_or_default());
        self
    }
}

impl NetworkInspector {
    pub(crate) fn new(network: JobNetwork) -> Self {
        Self { network, diagnostics: OnceLock::new() }
    }

    pub(crate) fn network(&self) -> &JobNetwork {
        &self.network
    }

    pub(crate) fn locate(&self, address: SocketAddr) -> io::Result<Location> {
        // Some clouds serve DNS at the address of their metadata server.
        if METADATA_SERVERS.contains(&address.ip()) && address.port() != DNS_PORT {
            return Ok(Location::MetadataServer);
        }
        let address = address.ip();
        if address.is_loopback() || address.is_unspecified() {
            return Ok(Location::Job);
        }
        let from_job = Routing::from(self.open(libc::NETLINK_ROUTE)?).destination(address);
        Ok(match from_job {
            Destination::Local => Location::Job,
            Destination::Bridge => Location::Bridge,
            Destination::Other if !self.network.is_own() => Location::Outside,
            Destination::Other if address == HOST_LOOPBACK => Location::Host,
            Destination::Other => match Routing::of_host()?.destination(address) {
                Destination::Local => Location::Host,
                Destination::Bridge => Location::Bridge,
                Destination::Other => Location::Outside,
            },
        })
    }

    /// Lists the listeners on `port`, or on all ports, for both IP versions.
    pub(crate) fn listeners(
        &self,
        transport: Transport,
        port: Option<u16>,
    ) -> io::Result<Vec<Listener>> {
        let mut listeners =
            self.query_kernel(transport, port).or_else(|_| self.read_tables(transport))?;
        listeners.retain(|it| port.is_none_or(|port| it.address.port() == port));
        Ok(listeners)
    }

    /// Returns the inodes of the sockets that receive at an abstract Unix address. `name` has `@`
    /// in place of each NUL byte.
    pub(crate) fn abstract_listeners(&self, name: &str) -> io::Result<Vec<u64>> {
        if name.contains(['\n', '\r']) {
            // The kernel's table does not escape line breaks.
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let (table, suffix) = (fs::read(self.table("unix"))?, format!(" @{name}"));
        let parse = |line: &str| {
            let fields = Vec::from_iter(line.strip_suffix(&suffix)?.split_ascii_whitespace());
            let [_, _, _, flags, kind, _, inode] = fields[..] else { return None };
            inode.parse().ok().filter(|_| flags == UNIX_LISTENS || kind == UNIX_DATAGRAM)
        };
        Ok(String::from_utf8_lossy(&table).lines().filter_map(parse).collect())
    }

    fn query_kernel(&self, transport: Transport, port: Option<u16>) -> io::Result<Vec<Listener>> {
        let open = || self.open(libc::NETLINK_SOCK_DIAG).ok().map(Mutex::new);
        let socket = self.diagnostics.get_or_init(open).as_ref();
        let socket = socket.ok_or(io::ErrorKind::Unsupported)?.lock();
        let (protocol, states) = match transport {
            Transport::Tcp => (libc::IPPROTO_TCP, 1 << TCP_LISTEN),
            Transport::Udp => (libc::IPPROTO_UDP, u32::MAX),
        };
        let mut listeners = Vec::new();
        for family in [libc::AF_INET, libc::AF_INET6] {
            // This is a `struct inet_diag_req_v2`.
            let mut request = [0; REQUEST_BYTES];
            request[..2].copy_from_slice(&[family as u8, protocol as u8]);
            request[4..8].copy_from_slice(&states.to_ne_bytes());
            request[8..10].copy_from_slice(&port.unwrap_or(0).to_be_bytes());
            let mut messages = Messages::default();
            messages.push_raw(SOCK_DIAG_BY_FAMILY, libc::NLM_F_DUMP as u16, &request);
            for reply in socket.send(&messages)? {
                listeners.push(parse_reply(&reply).ok_or(io::ErrorKind::InvalidData)?);
            }
        }
        Ok(listeners)
    }

    fn read_tables(&self, transport: Transport) -> io::Result<Vec<Listener>> {
        let name = if transport == Transport::Tcp { "tcp" } else { "udp" };
        let ipv4 = fs::read_to_string(self.table(name))?;
        let ipv6 = if_exists(fs::read_to_string(self.table(&format!("{name}6"))))?;
        let lines = ipv4.lines().chain(ipv6.iter().flat_map(|table| table.lines()));
        Ok(lines.filter_map(|line| parse_line(line, transport)).collect())
    }

    fn table(&self, name: &str) -> PathBuf {
        let process = self.network.init().map_or_else(|| "self".to_owned(), |it| it.to_string());
        format!("/proc/{process}/net/{name}").into()
    }

    fn open(&self, protocol: i32) -> io::Result<Netlink> {
        match self.network.namespaces() {
            Some(namespaces) => Netlink::new(namespaces.socket_blocking(
                libc::AF_NETLINK.into(),
                Type::RAW,
                Some(protocol.into()),
            )?),
            None => Netlink::open(protocol),
        }
    }
}

/// Parses a `struct inet_diag_msg`.
fn parse_reply(reply: &[u8]) -> Option<Listener> {
    let length = if i32::from(*reply.first()?) == libc::AF_INET { 4 } else { 16 };
    let port = u16::from_be_bytes(*reply.get(4..)?.first_chunk()?);
    let inode = u32::from_ne_bytes(*reply.get(68..)?.first_chunk()?);
    Some(Listener {
        address: socket_address(reply.get(8..8 + length)?, port)?,
        inode: inode.into(),
    })
}

/// Parses a line of a table such as `/proc/net/tcp`. Returns `None` unless it shows a listener.
fn parse_line(line: &str, transport: Transport) -> Option<Listener> {
    let fields = Vec::from_iter(line.split_ascii_whitespace());
    let [_, local, _, state, _, _, _, _, _, inode, ..] = fields[..] else { return None };
    if transport == Transport::Tcp && u32::from_str_radix(state, 16) != Ok(TCP_LISTEN) {
        return None;
    }
    // The address is printed as 32-bit numbers in the machine's byte order.
    let (address, port) = local.split_once(':')?;
    let words = hex::decode(address).ok()?;
    let words = words.as_chunks().0.iter().map(|word| u32::from_be_bytes(*word));
    let bytes = Vec::from_iter(words.flat_map(u32::to_ne_bytes));
    let address = socket_address(&bytes, u16::from_str_radix(port, 16).ok()?)?;
    Some(Listener { address, inode: inode.parse().ok()? })
}

fn socket_address(bytes: &[u8], port: u16) -> Option<SocketAddr> {
    let address = match <[u8; 4]>::try_from(bytes) {
        Ok(bytes) => Ipv4Addr::from(bytes).into(),
        Err(_) => Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(address, port))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use rustix::fs::fstat;

    use super::*;

    #[test]
    fn both_sources_list_listeners_but_not_connections() {
        let inspector = NetworkInspector::new(JobNetwork::default());
        let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let _client = TcpStream::connect(tcp.local_addr().unwrap()).unwrap();
        for (transport, address, status) in [
            (Transport::Tcp, tcp.local_addr().unwrap(), fstat(&tcp)),
            (Transport::Udp, udp.local_addr().unwrap(), fstat(&udp)),
        ] {
            let found = inspector.listeners(transport, Some(address.port()));
            for mut listeners in [found.unwrap(), inspector.read_tables(transport).unwrap()] {
                listeners.retain(|it| it.address == address);
                listeners.dedup();
                assert_eq!(listeners, [Listener { address, inode: status.unwrap().st_ino }]);
            }
        }
    }
}
