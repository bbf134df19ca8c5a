//! Connects a job to the host with a veth pair, and to the outside with NAT.
//!
//! The pair disappears with the job's network namespace. Root in a job can reconfigure the job's
//! end, so all guards are in the host's firewall.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use steading_base::{off_thread, random_bytes};
use tokio::time::{sleep, timeout};

use super::addresses::{MIRROR, Subnet};
use super::firewall::{Firewall, Jobs};
use super::routing::{JOB_INTERFACE, Routing, VethPair};
use super::{context, relay};
use crate::exec::isolation::Namespaces;

/// The MTU of a job on a machine without a default route, in bytes.
const MTU_DEFAULT: u32 = 1500;

/// How long the kernel may take to start a new pair, and how often to check.
const CARRIER_TIMEOUT: Duration = Duration::from_secs(10);
const CARRIER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// How often a test packet is sent, and how long each may take to return.
const PROBE_ATTEMPTS: usize = 10;
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// The veth backend of one agent.
#[derive(Debug)]
pub(super) struct Veth {
    firewall: Mutex<Firewall>,
    /// Subnets are used in turn, so that a job does not inherit the tracked connections of the
    /// previous job.
    next_subnet: AtomicU16,
}

impl Veth {
    /// Installs the agent's firewall rules, which reject traffic to the `blocked` addresses.
    pub(super) async fn new(
        blocked: Vec<IpAddr>,
        guards_host_engine: bool,
    ) -> io::Result<Arc<Self>> {
        let firewall =
            off_thread(move || Firewall::install(&Jobs::BehindVeth, &blocked, guards_host_engine))
                .await;
        Ok(Arc::new(Self {
            firewall: Mutex::new(firewall.map_err(context("create an nftables table"))?),
            next_subnet: AtomicU16::new(u16::from_ne_bytes(random_bytes()?)),
        }))
    }

    /// Connects the job's network, and checks that the host forwards its packets. After an error,
    /// the network has no interface, so another backend can connect it.
    pub(super) async fn connect(self: &Arc<Self>, namespaces: &Namespaces) -> io::Result<()> {
        let (host, job) = (Routing::of_host()?, Routing::of_job(namespaces).await?);
        let ends = Arc::new((host, job));
        let connect = async {
            let (this, shared, handle) = (Arc::clone(self), Arc::clone(&ends), namespaces.clone());
            let create = move || this.create_pair(&shared.0, &shared.1, &handle);
            let subnet = off_thread(create).await.map_err(context("create a veth pair"))?;
            wait_for_carrier(&ends.0, &subnet.interface()).await?;
            wait_for_carrier(&ends.1, JOB_INTERFACE).await?;
            probe_forwarding(namespaces).await
        };
        let result = connect.await;
        if result.is_err() {
            // This fails if the pair was never created.
            let _ = off_thread(move || ends.1.delete_link(ends.1.link(JOB_INTERFACE)?.index)).await;
        }
        result
    }

    fn create_pair(
        &self,
        host: &Routing,
        job: &Routing,
        namespaces: &Namespaces,
    ) -> io::Result<Subnet> {
        let group = {
            let mut firewall = self.firewall.lock();
            firewall.update_exceptions();
            firewall.group()
        };
        let subnet = self.reserve_subnet(host, namespaces, group)?;
        let index = host.link(&subnet.interface())?.index;
        host.allow_forwarding(index)?;
        host.add_address(index, subnet.host(), Subnet::PREFIX_LENGTH)?;
        host.set_up(index)?;
        let index = job.link(JOB_INTERFACE)?.index;
        job.add_address(index, subnet.job(), Subnet::PREFIX_LENGTH)?;
        job.set_up(index)?;
        job.add_default_route(subnet.host())?;
        Ok(subnet)
    }

    /// Creates the pair under the name of the next free subnet.
    fn reserve_subnet(
        &self,
        host: &Routing,
        namespaces: &Namespaces,
        group: u32,
    ) -> io::Result<Subnet> {
        let job_network = namespaces.network().ok_or(io::ErrorKind::InvalidInput)?;
        let uplink = host.uplink();
        let mtu = uplink.map_or(MTU_DEFAULT, |uplink| uplink.mtu.min(u16::MAX.into()));
        for _ in 0..Subnet::COUNT {
            let subnet = Subnet::new(self.next_subnet.fetch_add(1, Ordering::Relaxed));
            // The agent may itself run in a job.
            if uplink.and_then(|uplink| uplink.source) == Some(subnet.job().into()) {
                continue;
            }
            // udev would replace a random hardware address after the job has learned it.
            let [a, b, c, d] = subnet.host().octets();
            let (name, hardware_address) = (&subnet.interface(), [2, 0, a, b, c, d]);
            let pair = VethPair { name, hardware_address, group, mtu, job_network };
            match host.add_veth(&pair) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => (),
                result => return result.map(|()| subnet),
            }
        }
        Err(io::Error::other("all subnets for jobs are in use"))
    }
}

async fn wait_for_carrier(routing: &Routing, interface: &str) -> io::Result<()> {
    let wait = async {
        while !routing.link(interface)?.is_running {
            sleep(CARRIER_POLL_INTERVAL).await;
        }
        Ok(())
    };
    timeout(CARRIER_TIMEOUT, wait).await.map_err(|_| io::Error::other("the pair has no carrier"))?
}

/// Sends a packet through the host's forwarding rules and back to the job. This detects firewalls
/// that the agent cannot configure, such as firewalld and legacy iptables.
async fn probe_forwarding(namespaces: &Namespaces) -> io::Result<()> {
    let socket = relay::bind_udp(namespaces, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))).await?;
    let port = socket.local_addr()?.port();
    for _ in 0..PROBE_ATTEMPTS {
        socket.send_to(&[0], (MIRROR, port)).await?;
        if let Ok(received) = timeout(PROBE_TIMEOUT, socket.recv_from(&mut [0])).await {
            return received.map(drop);
        }
    }
    Err(io::Error::other(format!(
        "the machine's firewall does not forward packets from the interfaces `{}*`",
        Subnet::INTERFACE_PREFIX
    )))
}
