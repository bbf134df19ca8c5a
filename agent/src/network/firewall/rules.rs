//! The contents of an agent's nftables tables.
//!
//! The rules identify the agent's jobs by the group of their interfaces, so they do not change when
//! a job starts or ends, and agents with different settings can share a host.

use std::ffi::CStr;
use std::net::{IpAddr, Ipv4Addr};

use netlink_bindings::nftables::{RejectTypes, VerdictCode};
use nix::libc::{
    IPPROTO_TCP, IPPROTO_UDP, NF_INET_FORWARD, NF_INET_LOCAL_IN, NF_INET_LOCAL_OUT,
    NF_INET_POST_ROUTING, NF_INET_PRE_ROUTING, NF_IP_PRI_FILTER, NF_IP_PRI_NAT_DST,
    NF_IP_PRI_NAT_SRC, NF_IP_PRI_RAW, NFPROTO_IPV4, NFPROTO_IPV6, NFT_NAT_DNAT, NFT_NAT_SNAT,
};

use super::nftables::{Field, Hook, Rule, Table, Transaction};
use crate::network::addresses::{HOST_LOOPBACK, MIRROR, Subnet};
use crate::network::job_owners::JobOwners;
use crate::network::name_files::DNS_PORT;

/// The starts of the names of the bridges that Docker and Podman create.
const ENGINE_BRIDGES: [&str; 4] = ["docker0", "br-", "podman", "cni-podman"];

/// The codes for "administratively prohibited".
const ICMP_PROHIBITED: u8 = 13;
const ICMPV6_PROHIBITED: u8 = 1;

/// The chain that rejects packets for metadata servers, and the chain that rejects all packets.
const METADATA: &str = "metadata";
const REFUSE: &str = "refuse";

/// Where the jobs that the rules apply to run.
#[derive(Debug)]
pub(in crate::network) enum Jobs {
    BehindVeth,
    /// In the host's network, or behind a user-mode stack that is in the host's network.
    OnHost(JobOwners),
}

/// The parameters of an agent's rules.
#[derive(Debug)]
pub(super) struct Rules<'a> {
    pub(super) table_name: &'a str,
    /// The interface group of the agent's jobs.
    pub(super) group: u32,
    pub(super) blocked: &'a [IpAddr],
    pub(super) guards_host_engine: bool,
    /// Whether the host already forwards packets from all of its interfaces.
    pub(super) is_router: bool,
}

impl Rules<'_> {
    /// Returns the transaction that creates the tables.
    pub(super) fn tables(&self, jobs: &Jobs, has_ipv6: bool) -> Transaction {
        let mut changes = Transaction::new();
        for family in [NFPROTO_IPV4].into_iter().chain(has_ipv6.then_some(NFPROTO_IPV6)) {
            match jobs {
                Jobs::OnHost(owners) => self.add_shared_table(&mut changes, family, owners),
                Jobs::BehindVeth if family == NFPROTO_IPV4 => self.add_ipv4_table(&mut changes),
                Jobs::BehindVeth => self.add_ipv6_table(&mut changes),
            }
        }
        changes
    }

    fn add_ipv4_table(&self, changes: &mut Transaction) {
        let table = self.add_table(changes, NFPROTO_IPV4);
        let mut chain = |name, kind, number, priority, rules: Vec<Rule>| {
            changes.add_chain(&table, name, hook(kind, number, priority), rules);
        };
        let from_job = || self.when_from_job();

        let spoofed = from_job().when(Field::ReversePath, [0; 4]).verdict(VerdictCode::Drop);
        let loopback = from_job().when(Field::DestinationIpv4, [127]).verdict(VerdictCode::Drop);
        chain("validate", c"filter", NF_INET_PRE_ROUTING, NF_IP_PRI_RAW, vec![spoofed, loopback]);

        let to_host = from_job().when_destination(HOST_LOOPBACK.into());
        let to_host = to_host.translate_to(NFT_NAT_DNAT, Ipv4Addr::LOCALHOST);
        let mirror = from_job().when_destination(MIRROR.into()).reflect();
        let priority = NF_IP_PRI_NAT_DST - 1;
        chain("destination", c"nat", NF_INET_PRE_ROUTING, priority, vec![to_host, mirror]);

        // The kernel forwards a reply only if forwarding is enabled on the interface on which it
        // arrives. That setting would outlive a killed agent and make the host a router for its
        // neighbours, so the agent leaves it alone and resends the replies instead.
        if !self.is_router {
            let reply = Rule::default()
                .when(Field::DestinationIpv4, Subnet::RANGE)
                .when_reply()
                .when(Field::RouteName, Subnet::INTERFACE_PREFIX)
                .resend();
            chain("replies", c"filter", NF_INET_PRE_ROUTING, NF_IP_PRI_FILTER, vec![reply]);
        }

        let metadata = from_job().jump(METADATA);
        chain("input", c"filter", NF_INET_LOCAL_IN, NF_IP_PRI_FILTER, vec![metadata.clone()]);

        let mirrored = from_job().when_original_destination(MIRROR.into());
        let to_job = Rule::default().when(Field::OutputGroup, self.group.to_ne_bytes());
        let mut forward = vec![
            metadata,
            mirrored.verdict(VerdictCode::Accept),
            to_job.when_unsolicited().jump(REFUSE),
        ];
        forward.extend(self.engine_rules());
        chain("forward", c"filter", NF_INET_FORWARD, NF_IP_PRI_FILTER, forward);

        // Servers on the loopback interface often accept only loopback clients.
        let local = from_job().when_original_destination(HOST_LOOPBACK.into());
        let local = local.translate_to(NFT_NAT_SNAT, Ipv4Addr::LOCALHOST);
        chain("local-source", c"nat", NF_INET_LOCAL_IN, NF_IP_PRI_NAT_SRC, vec![local]);

        let outbound = from_job().masquerade();
        chain("source", c"nat", NF_INET_POST_ROUTING, NF_IP_PRI_NAT_SRC, vec![outbound]);
    }

    /// Jobs have no IPv6 route, but root in a job could send router advertisements to the host.
    fn add_ipv6_table(&self, changes: &mut Transaction) {
        let table = self.add_table(changes, NFPROTO_IPV6);
        let early = hook(c"filter", NF_INET_PRE_ROUTING, NF_IP_PRI_RAW);
        let all = self.when_from_job().verdict(VerdictCode::Drop);
        changes.add_chain(&table, "validate", early, [all]);
        if self.guards_host_engine {
            let forward = hook(c"filter", NF_INET_FORWARD, NF_IP_PRI_FILTER);
            changes.add_chain(&table, "forward", forward, self.engine_rules());
        }
    }

    /// Adds a table that only guards metadata servers, for jobs that use the host's network.
    fn add_shared_table(&self, changes: &mut Transaction, family: i32, owners: &JobOwners) {
        let table = self.add_table(changes, family);
        let output = hook(c"filter", NF_INET_LOCAL_OUT, NF_IP_PRI_FILTER);
        let users = owners.users.iter().map(|users| Rule::default().when_user(users));
        let stack = Rule::default().when(Field::Group, owners.stack_group.to_ne_bytes());
        let from_jobs = users.chain([stack]).map(|rule| rule.jump(METADATA));
        changes.add_chain(&table, "output", output, from_jobs);
        let forward = hook(c"filter", NF_INET_FORWARD, NF_IP_PRI_FILTER);
        changes.add_chain(&table, "forward", forward, self.engine_rules());
    }

    /// Adds a table with the chains [`REFUSE`] and [`METADATA`].
    fn add_table(&self, changes: &mut Transaction, family: i32) -> Table {
        let table = Table { family, name: self.table_name.to_owned() };
        let is_ipv4 = family == NFPROTO_IPV4;
        changes.add_owned_table(&table);

        let code = if is_ipv4 { ICMP_PROHIBITED } else { ICMPV6_PROHIBITED };
        let reset = Rule::default().when_protocol(IPPROTO_TCP).reject(RejectTypes::TcpRst, 0);
        let prohibit = Rule::default().reject(RejectTypes::IcmpUnreach, code);
        changes.add_chain(&table, REFUSE, None, [reset, prohibit]);

        // Some clouds serve DNS at the address of their metadata server.
        let dns = [IPPROTO_TCP, IPPROTO_UDP].map(|protocol| {
            let rule = Rule::default().when_protocol(protocol);
            rule.when(Field::DestinationPort, DNS_PORT.to_be_bytes()).verdict(VerdictCode::Return)
        });
        // Some hosts redirect the metadata address to a local proxy, so match before and after NAT.
        let servers = self.blocked.iter().filter(|address| address.is_ipv4() == is_ipv4);
        let servers = servers.flat_map(|address| {
            let before = Rule::default().when_original_destination(*address);
            [before.jump(REFUSE), Rule::default().when_destination(*address).jump(REFUSE)]
        });
        changes.add_chain(&table, METADATA, None, dns.into_iter().chain(servers));
        table
    }

    fn engine_rules(&self) -> impl Iterator<Item = Rule> {
        let bridges = ENGINE_BRIDGES.into_iter().filter(|_| self.guards_host_engine);
        bridges.map(|bridge| Rule::default().when(Field::InputName, bridge).jump(METADATA))
    }

    fn when_from_job(&self) -> Rule {
        Rule::default().when(Field::InputGroup, self.group.to_ne_bytes())
    }
}

fn hook(kind: &'static CStr, number: i32, priority: i32) -> Option<Hook> {
    Some(Hook { kind, number, priority })
}
