//! Reads and changes the interfaces, addresses and routes of one network namespace.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsRawFd as _, BorrowedFd};

use netlink_bindings::rt_addr::{self, Ifaddrmsg};
use netlink_bindings::rt_link::{self, Ifinfomsg, OpGetlinkDo, PushLinkAttrs};
use netlink_bindings::rt_route::{self, OpGetrouteDo, Rtmsg};
use netlink_bindings::traits::NetlinkRequest as _;
use nix::libc;
use socket2::Type;

use crate::exec::isolation::Namespaces;
use crate::util::netlink::{LOOPBACK, Netlink, append, attribute};

/// The name of a job's interface in its own network.
pub(super) const JOB_INTERFACE: &str = "eth0";

/// Documentation addresses, which only a default route covers. Nothing is sent to them.
const ANY_IPV4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const ANY_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));

// From the kernel's `if_link.h`, `veth.h` and `ip.h`.
const IFLA_INET_CONF: u16 = 1;
const IN6_ADDR_GEN_MODE_NONE: u8 = 1;
const VETH_INFO_PEER: u16 = 1;
const IPV4_DEVCONF_FORWARDING: u16 = 1;
const IPV4_DEVCONF_ROUTE_LOCALNET: u16 = 26;

/// A routing socket. Changes wait for a kernel lock, so make them on a blocking thread.
#[derive(Debug)]
pub(super) struct Routing(Netlink);

/// The way to the internet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Uplink {
    pub(super) mtu: u32,
    pub(super) source: Option<IpAddr>,
}

/// The kind of route that the kernel would use for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Destination {
    /// The address belongs to this network namespace.
    Local,
    /// The address is directly reachable on a bridge that does not lead to the internet.
    Bridge,
    /// The address has any other route, or is unreachable.
    Other,
}

/// The state of an interface.
#[derive(Clone, Copy, Debug)]
pub(super) struct Link {
    pub(super) index: u32,
    /// Whether the kernel has seen the carrier. It discards outgoing packets until then.
    pub(super) is_running: bool,
}

/// A veth pair between the host and a job.
#[derive(Debug)]
pub(super) struct VethPair<'a> {
    pub(super) name: &'a str,
    pub(super) hardware_address: [u8; 6],
    /// The interface group of the host's end.
    pub(super) group: u32,
    pub(super) mtu: u32,
    pub(super) job_network: BorrowedFd<'a>,
}

impl From<Netlink> for Routing {
    fn from(socket: Netlink) -> Self {
        Self(socket)
    }
}

impl Routing {
    pub(super) fn of_host() -> io::Result<Self> {
        Netlink::open(libc::NETLINK_ROUTE).map(Self)
    }

    pub(super) async fn of_job(namespaces: &Namespaces) -> io::Result<Self> {
        let socket =
            namespaces.socket(libc::AF_NETLINK.into(), Type::RAW, Some(libc::NETLINK_ROUTE.into()));
        Netlink::new(socket.await?).map(Self)
    }

    /// Returns `None` if there is no IPv4 default route.
    pub(super) fn uplink(&self) -> Option<Uplink> {
        let reply = self.route_to(ANY_IPV4)?;
        let (_, route) = OpGetrouteDo::decode_reply(&reply);
        let mtu = route.get_metrics().and_then(|metrics| metrics.get_mtu()).ok().or_else(|| {
            let request = rt_link::Request::new().op_getlink_do(&header(route.get_oif().ok()?));
            let reply = self.0.request(&request).ok()?.pop()?;
            OpGetlinkDo::decode_reply(&reply).1.get_mtu().ok()
        })?;
        Some(Uplink { mtu, source: route.get_prefsrc().ok() })
    }

    pub(super) fn destination(&self, address: IpAddr) -> Destination {
        let Some(reply) = self.route_to(address) else { return Destination::Other };
        let (header, route) = OpGetrouteDo::decode_reply(&reply);
        if header.rtm_type == libc::RTN_LOCAL {
            return Destination::Local;
        }
        let is_uplink = |index| {
            let mut replies = [ANY_IPV4, ANY_IPV6].into_iter().filter_map(|it| self.route_to(it));
            replies.any(|reply| OpGetrouteDo::decode_reply(&reply).1.get_oif().ok() == Some(index))
        };
        match route.get_oif() {
            Ok(index)
                if route.get_gateway().is_err() && self.is_bridge(index) && !is_uplink(index) =>
            {
                Destination::Bridge
            }
            _ => Destination::Other,
        }
    }

    pub(super) fn is_ipv6_only(&self) -> bool {
        self.route_to(ANY_IPV4).is_none() && self.route_to(ANY_IPV6).is_some()
    }

    pub(super) fn link(&self, name: &str) -> io::Result<Link> {
        let mut request = rt_link::Request::new().op_getlink_do(&header(0));
        request.encode().push_ifname_bytes(name.as_bytes());
        let reply = self.0.request(&request)?.pop().ok_or(io::ErrorKind::NotFound)?;
        let (link, _) = OpGetlinkDo::decode_reply(&reply);
        let is_running = link.ifi_flags & libc::IFF_RUNNING as u32 != 0;
        Ok(Link { index: link.ifi_index as u32, is_running })
    }

    /// # Errors
    ///
    /// [`io::ErrorKind::AlreadyExists`] if the name is taken.
    pub(super) fn add_veth(&self, pair: &VethPair<'_>) -> io::Result<()> {
        let mut peer = header(0).as_slice().to_vec();
        PushLinkAttrs::new(&mut peer)
            .push_ifname_bytes(JOB_INTERFACE.as_bytes())
            .push_mtu(pair.mtu)
            .push_num_tx_queues(1)
            .push_num_rx_queues(1)
            .push_net_ns_fd(pair.job_network.as_raw_fd() as u32);
        let mut request = rt_link::Request::new().set_create().set_excl().op_newlink_do(&header(0));
        let info = request
            .encode()
            .push_ifname_bytes(pair.name.as_bytes())
            .push_address(&pair.hardware_address)
            .push_group(pair.group)
            .push_mtu(pair.mtu)
            .push_num_tx_queues(1)
            .push_num_rx_queues(1)
            .nested_linkinfo()
            .push_kind(c"veth");
        append(info, &attribute(libc::IFLA_INFO_DATA, &attribute(VETH_INFO_PEER, &peer)));
        self.0.request(&request).map(drop)
    }

    pub(super) fn delete_link(&self, index: u32) -> io::Result<()> {
        self.0.request(&rt_link::Request::new().op_dellink_do(&header(index))).map(drop)
    }

    /// Lets the packets that arrive on this interface be forwarded, or be translated to a loopback
    /// address. Unlike `sysctl`, this works in a pod, where `/proc/sys` is read-only.
    pub(super) fn allow_forwarding(&self, index: u32) -> io::Result<()> {
        let settings = [IPV4_DEVCONF_FORWARDING, IPV4_DEVCONF_ROUTE_LOCALNET]
            .map(|setting| attribute(setting, &1u32.to_ne_bytes()));
        let mut request = rt_link::Request::new().op_setlink_do(&header(index));
        let settings = attribute(IFLA_INET_CONF, &settings.concat());
        append(request.encode().nested_af_spec().nested_inet(), &settings);
        self.0.request(&request).map(drop)
    }

    /// Brings the interface up without an IPv6 address. Such an address would appear after a delay,
    /// and browsers abort their requests when an address appears.
    pub(super) fn set_up(&self, index: u32) -> io::Result<()> {
        let mut request = rt_link::Request::new().op_setlink_do(&header(index));
        request.encode().nested_af_spec().nested_inet6().push_addr_gen_mode(IN6_ADDR_GEN_MODE_NONE);
        // This fails if the kernel has no IPv6.
        let _ = self.0.request(&request);
        self.0.enable_interface(index)
    }

    pub(super) fn add_address(&self, index: u32, address: Ipv4Addr, prefix: u8) -> io::Result<()> {
        let header = Ifaddrmsg {
            ifa_family: libc::AF_INET as u8,
            ifa_prefixlen: prefix,
            ifa_scope: if index == LOOPBACK {
                libc::RT_SCOPE_HOST
            } else {
                libc::RT_SCOPE_UNIVERSE
            },
            ifa_index: index,
            ..Ifaddrmsg::default()
        };
        let mut request = rt_addr::Request::new().set_create().set_replace().op_newaddr_do(&header);
        request.encode().push_local(address.into());
        self.0.request(&request).map(drop)
    }

    pub(super) fn add_default_route(&self, gateway: Ipv4Addr) -> io::Result<()> {
        let header = new_route(libc::RTN_UNICAST, 0);
        let mut request = rt_route::Request::new().set_create().op_newroute_do(&header);
        request.encode().push_gateway(gateway.into());
        self.0.request(&request).map(drop)
    }

    pub(super) fn add_unreachable_route(&self, address: Ipv4Addr) -> io::Result<()> {
        let header = new_route(libc::RTN_UNREACHABLE, 32);
        let mut request =
            rt_route::Request::new().set_create().set_replace().op_newroute_do(&header);
        request.encode().push_dst(address.into());
        self.0.request(&request).map(drop)
    }

    fn is_bridge(&self, index: u32) -> bool {
        let replies = self.0.request(&rt_link::Request::new().op_getlink_do(&header(index)));
        replies.iter().flatten().any(|reply| {
            let info = OpGetlinkDo::decode_reply(reply).1.get_linkinfo();
            info.is_ok_and(|info| info.get_kind().is_ok_and(|kind| kind == c"bridge"))
        })
    }

    fn route_to(&self, address: IpAddr) -> Option<Vec<u8>> {
        let (family, bits) =
            if address.is_ipv4() { (libc::AF_INET, 32) } else { (libc::AF_INET6, 128) };
        let header = Rtmsg { rtm_family: family as u8, rtm_dst_len: bits, ..Rtmsg::default() };
        let mut request = rt_route::Request::new().op_getroute_do(&header);
        request.encode().push_dst(address);
        self.0.request(&request).ok()?.pop()
    }
}

fn header(index: u32) -> Ifinfomsg {
    Ifinfomsg { ifi_index: index as i32, ..Ifinfomsg::default() }
}

fn new_route(kind: u8, prefix: u8) -> Rtmsg {
    Rtmsg {
        rtm_family: libc::AF_INET as u8,
        rtm_dst_len: prefix,
        rtm_table: libc::RT_TABLE_MAIN,
        rtm_protocol: libc::RTPROT_STATIC,
        rtm_type: kind,
        ..Rtmsg::default()
    }
}
