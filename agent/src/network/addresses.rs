//! The addresses and ports that job networks use or block.
//!
//! Job networks use 198.19.0.0/16. That range is reserved for benchmarks (RFC 2544), so cloud
//! networks, clusters and container engines rarely use it. The host gets a route only for the four
//! addresses of each running job.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use steading_base::random_bytes;
use tokio::net::TcpListener;

/// The address of [`super::HOST_NAME`]. slirp4netns requires the second address of its subnet.
pub(super) const HOST_LOOPBACK: Ipv4Addr = Ipv4Addr::new(198, 19, 128, 2);

/// The /24 subnet of a user-mode stack, and the job's address in it.
pub(super) const USER_MODE_SUBNET: Ipv4Addr = Ipv4Addr::new(198, 19, 128, 0);
pub(super) const USER_MODE_JOB: Ipv4Addr = Ipv4Addr::new(198, 19, 128, 100);

/// The addresses at which a job reaches the host's name servers. They are not loopback addresses,
/// so the job's containers can use them too. The C library uses at most three servers.
pub(super) const NAME_SERVERS: [Ipv4Addr; 3] = [
    Ipv4Addr::new(198, 19, 129, 1),
    Ipv4Addr::new(198, 19, 129, 2),
    Ipv4Addr::new(198, 19, 129, 3),
];

/// The host forwards packets for this address back to the job that sent them.
pub(super) const MIRROR: Ipv4Addr = Ipv4Addr::new(198, 19, 130, 1);

/// The servers from which a cloud machine gets its credentials.
pub(super) const METADATA_SERVERS: [IpAddr; 9] = [
    // Most clouds.
    IpAddr::V4(Ipv4Addr::new(169, 254, 169, 254)),
    // Google Kubernetes Engine and Compute Engine.
    IpAddr::V4(Ipv4Addr::new(169, 254, 169, 252)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
    // Amazon EC2, ECS and EKS Pod Identity.
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 2)),
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 23)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)),
    // Azure's WireServer.
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    // Alibaba Cloud.
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
];

/// The ports above the range from which a new network namespace assigns ephemeral ports.
const ENDPOINT_PORTS: RangeInclusive<u16> = 61000..=u16::MAX;

/// One of the /30 subnets of 198.19.0.0/17, which connects one job to the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Subnet(u16);

impl Subnet {
    pub(super) const COUNT: u16 = 8192;
    pub(super) const PREFIX_LENGTH: u8 = 30;
    /// The first two bytes of the addresses in all subnets.
    pub(super) const RANGE: [u8; 2] = [198, 19];
    /// The start of the name of every job's interface on the host.
    pub(super) const INTERFACE_PREFIX: &str = "steadjob";

    /// Returns the subnet with this number. Numbers wrap around.
    pub(super) fn new(number: u16) -> Self {
        Self(number % Self::COUNT)
    }

    /// The name of the interface on the host. Names are unique, so creating the interface reserves
    /// the subnet among all agents of the host.
    pub(super) fn interface(self) -> String {
        format!("{}{}", Self::INTERFACE_PREFIX, self.0)
    }

    pub(super) fn host(self) -> Ipv4Addr {
        self.address(1)
    }

    pub(super) fn job(self) -> Ipv4Addr {
        self.address(2)
    }

    fn address(self, offset: u16) -> Ipv4Addr {
        let ([a, b], [c, d]) = (Self::RANGE, (self.0 * 4 + offset).to_be_bytes());
        Ipv4Addr::new(a, b, c, d)
    }
}

/// Listens on the host's loopback interface, on a port that can later be forwarded into the network
/// of a running job or container. A port that the kernel chose could be in use there as an
/// ephemeral port.
pub(crate) async fn listen_for_jobs() -> io::Result<TcpListener> {
    let count = ENDPOINT_PORTS.len();
    let start = usize::from(u16::from_ne_bytes(random_bytes()?)) % count;
    for port in ENDPOINT_PORTS.cycle().skip(start).take(count) {
        match TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => (),
            result => return result,
        }
    }
    TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnets_stay_below_the_fixed_addresses_and_have_valid_names() {
        let (first, last) = (Subnet::new(Subnet::COUNT), Subnet::new(u16::MAX));
        assert_eq!(first.host(), Ipv4Addr::new(198, 19, 0, 1));
        assert_eq!(last.job(), Ipv4Addr::new(198, 19, 127, 254));
        assert!(last.job() < USER_MODE_SUBNET);
        assert_eq!(last.interface(), "steadjob8191");
    }

    #[tokio::test]
    async fn endpoints_avoid_the_ephemeral_ports_of_jobs() {
        let listener = listen_for_jobs().await.unwrap();
        assert!(listener.local_addr().unwrap().port() > 60999);
    }
}
