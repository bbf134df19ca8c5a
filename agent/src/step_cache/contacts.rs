//! Identifies the peer when a step contacts an IP address or an abstract Unix socket.
//!
//! The cache assumes that an outside host gives the same responses for a while, but a server that
//! belongs to the job may respond differently in every run. A peer that cannot be identified
//! therefore counts as [`Peer::Local`], which prevents caching.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::{fmt, fs, io};

use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use steading_observe::Address;

use super::job_files::printable;
use crate::exec::process_tree::descendants;
use crate::exec::workspace::Workspace;
use crate::network::{JobNetwork, Listener, Location, NetworkInspector, Transport};

/// Maximum number of addresses whose peers are remembered for one step.
const KNOWN_MAX: usize = 1 << 16;

/// The other end of a connection or datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Peer {
    /// A socket of the step itself.
    Own,
    /// Nothing listens at this local endpoint.
    Closed(Endpoint),
    /// A server of the job or of this machine. The text describes the peer in messages.
    Local(String),
    /// An outside host. The text is the address to show in messages.
    Remote(String),
}

/// A local address at which a server can listen.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Endpoint {
    Tcp(u16),
    Udp(u16),
    /// The name of an abstract Unix socket, with `@` in place of each NUL byte.
    Abstract(String),
}

/// Access to the sockets and processes of a running job. Holding this value keeps the job's network
/// alive.
#[derive(Clone, Debug)]
pub(crate) struct JobSockets {
    inspector: Arc<NetworkInspector>,
    supervisor: Option<u32>,
    init: Option<u32>,
}

/// Classifies the contacts of one execution of a step.
#[derive(Debug)]
pub(super) struct Contacts {
    job: JobSockets,
    /// True if earlier steps left no processes running, so every process of the job belongs to this
    /// step.
    is_alone: bool,
    /// The inodes of sockets that are known to belong to the step.
    own: HashSet<u64>,
    /// Cached classifications, keyed by address and by whether the protocol is TCP. Closed ports
    /// are not cached, because a step often polls a port until a server has started.
    known: HashMap<(SocketAddr, bool), Peer>,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(port) => write!(formatter, "TCP port {port}"),
            Self::Udp(port) => write!(formatter, "UDP port {port}"),
            Self::Abstract(name) => write!(formatter, "abstract socket `{}`", printable(name)),
        }
    }
}

impl JobSockets {
    pub(crate) fn new(network: JobNetwork, supervisor: Option<u32>, workspace: &Workspace) -> Self {
        Self {
            inspector: Arc::new(NetworkInspector::new(network)),
            supervisor,
            init: workspace.namespaces().map(|namespaces| namespaces.init()),
        }
    }

    /// Whether it is certain that nothing listens at an endpoint from [`Peer::Closed`].
    pub(super) fn is_closed(&self, endpoint: &Endpoint) -> bool {
        let listeners =
            |transport, port| Ok(self.inspector.listeners(transport, Some(port))?.len());
        let count = match endpoint {
            Endpoint::Tcp(port) => listeners(Transport::Tcp, *port),
            Endpoint::Udp(port) => listeners(Transport::Udp, *port),
            Endpoint::Abstract(name) => self.inspector.abstract_listeners(name).map(|it| it.len()),
        };
        matches!(count, Ok(0))
    }

    /// Lists the processes that the job's steps have started.
    pub(crate) fn processes(&self) -> Vec<Pid> {
        let pid = |id: u32| Pid::from_raw(id.cast_signed());
        let mut processes = self.supervisor.map(pid).map(descendants).unwrap_or_default();
        processes.retain(|process| Some(*process) != self.init.map(pid));
        processes
    }

    /// Whether `listener` is a server that exists independently of the job, or forwards to such a
    /// server.
    fn is_external(&self, listener: &Listener, transport: Transport) -> bool {
        let network = self.inspector.network();
        if network.is_own() {
            return network.forwards_to_host(listener.address, transport);
        }
        // A container engine opens ports on the job's behalf, in processes that the agent may not
        // inspect. Any socket created after the job started could be such a port, so only older
        // sockets and the agent's own sockets count as external.
        network.predates_job(listener.inode)
            || sockets_of(Pid::this()).any(|it| it == listener.inode)
    }
}

impl Contacts {
    /// Must be called before the step starts.
    pub(super) fn new(job: JobSockets) -> Self {
        let is_alone = job.processes().is_empty();
        Self { job, is_alone, own: HashSet::new(), known: HashMap::new() }
    }

    /// Records that the step binds or listens on the socket with this inode.
    pub(super) fn serve(&mut self, socket: u64) {
        self.own.insert(socket);
    }

    /// Identifies the peer at `address`, just before the step contacts it.
    pub(super) fn classify(&mut self, address: &Address<'_>) -> Peer {
        match *address {
            Address::Internet { address, is_tcp } => {
                if let Some(peer) = self.known.get(&(address, is_tcp)) {
                    return peer.clone();
                }
                let peer = self.internet_peer(address, is_tcp);
                let peer = peer.unwrap_or_else(|_| Peer::Local(address.to_string()));
                if !matches!(peer, Peer::Closed(_)) && self.known.len() < KNOWN_MAX {
                    self.known.insert((address, is_tcp), peer.clone());
                }
                peer
            }
            Address::Abstract(name) => {
                let name = String::from_utf8_lossy(name).replace('\0', "@");
                let endpoint = Endpoint::Abstract(name.clone());
                match self.job.inspector.abstract_listeners(&name) {
                    Ok(inodes) if inodes.is_empty() => Peer::Closed(endpoint),
                    Ok(inodes) if inodes.iter().all(|inode| self.owns(*inode)) => Peer::Own,
                    _ => Peer::Local(format!("the {endpoint}")),
                }
            }
            Address::Path(location) => Peer::Local(format!("`{}`", location.path.display())),
            Address::Other => Peer::Local("an address of an unsupported family".to_owned()),
        }
    }

    fn internet_peer(&mut self, address: SocketAddr, is_tcp: bool) -> io::Result<Peer> {
        let (transport, endpoint) = match is_tcp {
            true => (Transport::Tcp, Endpoint::Tcp(address.port())),
            false => (Transport::Udp, Endpoint::Udp(address.port())),
        };
        let container = || Peer::Local(format!("a container at {address}"));
        let remote = || Peer::Remote(address.to_string());
        let inspector = Arc::clone(&self.job.inspector);
        let listeners = || inspector.listeners(transport, Some(address.port()));
        Ok(match inspector.locate(address)? {
            Location::Outside => remote(),
            Location::Bridge => container(),
            // The job cannot mask these credentials, so they could end up in a stored result.
            Location::MetadataServer => Peer::Local(format!("the metadata server at {address}")),
            // A port on the host may be published by one of the job's containers. The agent mirrors
            // each published port with a wildcard listener in the job's network, so such a listener
            // identifies a container.
            Location::Host => {
                let is_mirror =
                    |it: &Listener| it.address.ip().is_unspecified() && !self.owns(it.inode);
                if listeners()?.iter().any(is_mirror) { container() } else { remote() }
            }
            Location::Job => {
                let mut listeners = receivers(listeners()?, address);
                if listeners.is_empty() {
                    return Ok(Peer::Closed(endpoint));
                }
                listeners.retain(|it| !self.owns(it.inode));
                if listeners.is_empty() {
                    Peer::Own
                } else if listeners.iter().all(|it| self.job.is_external(it, transport)) {
                    remote()
                } else {
                    Peer::Local(format!("a local server on {endpoint}"))
                }
            }
        })
    }

    /// Whether the socket belongs to the step. The kernel binds a datagram socket implicitly on its
    /// first send, so [`Self::serve`] does not see every socket that can receive.
    fn owns(&mut self, inode: u64) -> bool {
        if self.is_alone && !self.own.contains(&inode) {
            let mut held = self.job.processes().into_iter().flat_map(sockets_of);
            self.own.extend(held.find(|it| *it == inode));
        }
        self.own.contains(&inode)
    }
}

/// Selects, from the listeners on one port, those to which the kernel would deliver traffic for
/// `address`. If no listener matches, all are returned: an IPv6 socket may accept IPv4 traffic, and
/// a port counts as closed only if it has no listeners at all.
fn receivers(mut listeners: Vec<Listener>, address: SocketAddr) -> Vec<Listener> {
    let rank = |it: &Listener| {
        let is_wildcard = it.address.ip().is_unspecified();
        (it.address.ip() == address.ip(), is_wildcard && it.address.is_ipv4() == address.is_ipv4())
    };
    let best = listeners.iter().map(rank).max();
    listeners.retain(|it| Some(rank(it)) == best);
    listeners
}

/// Lists the inodes of the sockets that a process has open.
fn sockets_of(process: Pid) -> impl Iterator<Item = u64> {
    let descriptors = fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten();
    descriptors.filter_map(|descriptor| {
        let target = fs::read_link(descriptor.path()).ok()?;
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener, UdpSocket};
    use std::os::fd::{AsFd, OwnedFd};
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::net::{self, UnixListener, UnixStream};
    use std::process::{Child, Command};

    use socket2::{Domain, Socket, Type};

    use super::*;

    const ANY_PORT: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);

    /// A process that holds a socket until this value is dropped.
    struct Holder(Child);

    impl Holder {
        fn of(socket: impl Into<OwnedFd>) -> Self {
            Self(Command::new("sleep").arg("600").stdin(socket.into()).spawn().unwrap())
        }
    }

    impl Drop for Holder {
        fn drop(&mut self) {
            let _ = self.0.kill().and_then(|()| self.0.wait());
        }
    }

    fn contacts(network: JobNetwork) -> Contacts {
        let inspector = Arc::new(NetworkInspector::new(network));
        Contacts::new(JobSockets { inspector, supervisor: None, init: None })
    }

    fn inode(socket: impl AsFd) -> u64 {
        rustix::fs::fstat(socket).unwrap().st_ino
    }

    fn tcp(address: SocketAddr) -> Address<'static> {
        Address::Internet { address, is_tcp: true }
    }

    #[test]
    fn port_is_closed_until_the_step_listens() {
        let mut contacts = contacts(JobNetwork::default());
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(ANY_PORT).into()).unwrap();
        contacts.serve(inode(&socket));
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        let endpoint = Endpoint::Tcp(address.port());
        assert_eq!(contacts.classify(&tcp(address)), Peer::Closed(endpoint.clone()));
        assert!(contacts.job.is_closed(&endpoint));

        socket.listen(1).unwrap();
        assert_eq!(contacts.classify(&tcp(address)), Peer::Own);
        assert!(!contacts.job.is_closed(&endpoint));
    }

    #[tokio::test]
    async fn shared_network_has_remote_servers_only_from_before_the_job_or_in_the_agent() {
        let start = || {
            let listener = TcpListener::bind(ANY_PORT).unwrap();
            (listener.local_addr().unwrap(), Holder::of(listener))
        };
        let (older, _holder) = start();
        let mut contacts = contacts(JobNetwork::default().remember_listeners().await);
        let (newer, _holder) = start();
        let of_agent = TcpListener::bind(ANY_PORT).unwrap();
        for address in [older, of_agent.local_addr().unwrap()] {
            assert_eq!(contacts.classify(&tcp(address)), Peer::Remote(address.to_string()));
        }
        assert!(matches!(contacts.classify(&tcp(newer)), Peer::Local(_)));
    }

    #[test]
    fn unreported_socket_is_own_only_if_earlier_steps_left_no_process() {
        let socket = UdpSocket::bind(ANY_PORT).unwrap();
        let address = Address::Internet { address: socket.local_addr().unwrap(), is_tcp: false };
        let _holder = Holder::of(socket);
        for is_alone in [true, false] {
            let mut contacts = Contacts { is_alone, ..contacts(JobNetwork::default()) };
            contacts.job.supervisor = Some(std::process::id());
            assert_eq!(contacts.classify(&address) == Peer::Own, is_alone);
        }
    }

    #[test]
    fn abstract_socket_is_identified_by_its_listener() {
        let mut contacts = contacts(JobNetwork::default());
        let name = format!("steading test\0{}", steading_base::random());
        let address = Address::Abstract(name.as_bytes());
        let Peer::Closed(endpoint) = contacts.classify(&address) else { panic!("not closed") };
        assert!(contacts.job.is_closed(&endpoint));

        let bound = net::SocketAddr::from_abstract_name(&name).unwrap();
        let listener = UnixListener::bind_addr(&bound).unwrap();
        let _connection = (UnixStream::connect_addr(&bound).unwrap(), listener.accept().unwrap());
        assert!(!contacts.job.is_closed(&endpoint));
        assert!(matches!(contacts.classify(&address), Peer::Local(_)));
        contacts.serve(inode(&listener));
        assert_eq!(contacts.classify(&address), Peer::Own);
    }

    #[test]
    fn metadata_server_is_no_outside_host_except_for_dns() {
        // Classifying an address sends nothing to it.
        let peer = |address: &str| {
            contacts(JobNetwork::default()).classify(&tcp(address.parse().unwrap()))
        };
        for address in ["169.254.169.254:80", "[fd00:ec2::254]:80"] {
            assert_eq!(peer(address), Peer::Local(format!("the metadata server at {address}")));
        }
        assert_eq!(peer("169.254.169.254:53"), Peer::Remote("169.254.169.254:53".to_owned()));
    }

    #[test]
    fn most_specific_listener_receives() {
        let listeners = ["127.0.0.1:80", "0.0.0.0:80", "[::]:80"]
            .map(|address| Listener { address: address.parse().unwrap(), inode: 0 });
        for (address, index) in [("127.0.0.1:80", 0), ("127.0.0.2:80", 1), ("[::1]:80", 2)] {
            assert_eq!(receivers(listeners.into(), address.parse().unwrap()), [listeners[index]]);
        }
        assert_eq!(receivers(vec![listeners[0]], "[::1]:80".parse().unwrap()), [listeners[0]]);
    }
}
