//! The agent's handle to the network of one job.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use steading_base::off_thread;
use tokio::sync::Mutex;

use super::addresses::NAME_SERVERS;
use super::context;
use super::loopback_urls::{self, Route};
use super::name_files::{DNS_PORT, NameFiles};
use super::relay::{Forward, Transport};
use super::routing::Routing;
use super::user_mode::RunningStack;
use crate::exec::isolation::Namespaces;
use crate::util::netlink::LOOPBACK;

/// The network of one job. The default is the host's network, in which nothing needs forwarding.
/// Dropping the last clone stops the forwarding and the user-mode stack.
#[derive(Clone, Debug, Default)]
pub struct JobNetwork {
    own: Option<Arc<OwnNetwork>>,
    /// The inodes that [`Self::remember_listeners`] has recorded.
    pub(super) earlier_listeners: Arc<BTreeSet<u64>>,
}

#[derive(Debug)]
struct OwnNetwork {
    namespaces: Namespaces,
    /// The TCP ports that lead to the host, by their address in the job's network.
    host_ports: Mutex<BTreeMap<SocketAddr, Forward>>,
    _name_servers: Vec<Forward>,
    _stack: Option<RunningStack>,
}

impl JobNetwork {
    /// Whether the job has a network of its own.
    pub(crate) fn is_own(&self) -> bool {
        self.own.is_some()
    }

    /// Returns the ID of a process in the job's own network.
    pub(crate) fn init(&self) -> Option<u32> {
        self.own.as_ref().map(|own| own.namespaces.init())
    }

    /// Whether the socket with this inode is known to have listened before the job started.
    pub(crate) fn predates_job(&self, inode: u64) -> bool {
        self.earlier_listeners.contains(&inode)
    }

    /// Whether the agent relays `address` to a name server or to a server on the host. Returns
    /// false for the ports of containers, and while a port is being added.
    pub(crate) fn forwards_to_host(&self, address: SocketAddr, transport: Transport) -> bool {
        let Some(own) = &self.own else { return false };
        NAME_SERVERS.iter().any(|server| address == SocketAddr::from((*server, DNS_PORT)))
            || transport == Transport::Tcp
                && own.host_ports.try_lock().is_ok_and(|ports| ports.contains_key(&address))
    }

    /// Returns the job's namespaces if the job has its own network.
    pub(super) fn namespaces(&self) -> Option<&Namespaces> {
        self.own.as_ref().map(|own| &own.namespaces)
    }

    /// Forwards a TCP port of the job's loopback interface to the same port of the host's, until
    /// the job ends. Forwarding a port again does nothing.
    pub(crate) async fn forward_host_port(&self, port: u16) -> io::Result<()> {
        let Some(own) = &self.own else { return Ok(()) };
        own.add(Route::localhost(port)).await
    }

    /// Forwards the ports of the URLs that point at the host's loopback interface. A failure is
    /// only logged, because the job may not use the URL.
    pub(crate) async fn forward_urls(&self, urls: impl IntoIterator<Item = impl AsRef<str>>) {
        let Some(own) = &self.own else { return };
        for route in loopback_urls::routes(loopback_urls::servers(urls)).await {
            if let Err(error) = own.add(route).await {
                tracing::warn!(%error, "a server on the host is unreachable for a job");
            }
        }
    }

    /// Forwards `port` on all of the job's addresses to `to` on the host, until the result is
    /// dropped.
    pub(crate) async fn forward(
        &self,
        port: u16,
        protocol: Transport,
        to: SocketAddr,
    ) -> io::Result<Forward> {
        let Some(own) = &self.own else { return Ok(Forward::default()) };
        let start = |any: IpAddr| {
            Forward::start(&own.namespaces, SocketAddr::new(any, port), protocol, vec![to])
        };
        match start(Ipv6Addr::UNSPECIFIED.into()).await {
            Ok(forward) => Ok(forward),
            // The kernel may lack IPv6.
            Err(_) => start(Ipv4Addr::UNSPECIFIED.into()).await,
        }
    }

    /// Starts relaying DNS for a network that a backend has connected.
    pub(super) async fn own(
        namespaces: Namespaces,
        stack: Option<RunningStack>,
    ) -> io::Result<Self> {
        let name_servers = relay_dns(&namespaces).await.map_err(context("set up DNS"))?;
        let own = OwnNetwork {
            namespaces,
            host_ports: Mutex::default(),
            _name_servers: name_servers,
            _stack: stack,
        };
        Ok(Self { own: Some(Arc::new(own)), ..Self::default() })
    }
}

impl OwnNetwork {
    async fn add(&self, route: Route) -> io::Result<()> {
        let mut ports = self.host_ports.lock().await;
        for address in route.in_job {
            let Entry::Vacant(entry) = ports.entry(address) else { continue };
            let targets = route.on_host.clone();
            match Forward::start(&self.namespaces, address, Transport::Tcp, targets).await {
                Ok(forward) => drop(entry.insert(forward)),
                // The kernel may lack IPv6.
                Err(_) if address.is_ipv6() => (),
                Err(error) => return Err(context(&format!("forward {address}"))(error)),
            }
        }
        Ok(())
    }
}

async fn relay_dns(namespaces: &Namespaces) -> io::Result<Vec<Forward>> {
    let servers = NameFiles::of_host().name_servers();
    let (job, count) = (Routing::of_job(namespaces).await?, servers.len());
    let add = move |address| job.add_address(LOOPBACK, address, 32);
    off_thread(move || NAME_SERVERS.into_iter().take(count).try_for_each(add)).await?;
    let mut relays = Vec::new();
    for (address, server) in NAME_SERVERS.into_iter().zip(servers) {
        for transport in [Transport::Udp, Transport::Tcp] {
            let address = SocketAddr::from((address, DNS_PORT));
            relays.push(Forward::start(namespaces, address, transport, vec![server]).await?);
        }
    }
    Ok(relays)
}
