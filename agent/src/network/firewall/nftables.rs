//! Encodes nftables rules and transactions.

use std::ffi::CStr;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;

use netlink_bindings::nftables::{
    CmpOps, CtKeys, MetaKeys, Nfgenmsg, PayloadBase, PushExprListAttrs, Registers, RejectTypes,
    Request, TableFlags, VerdictCode,
};
use nix::libc;

use crate::util::netlink::{Messages, Netlink, append, attribute};

/// The register through which one expression passes a value to the next.
const REGISTER: u32 = Registers::Reg1 as u32;

// From the kernel's `nf_tables.h` and `nf_conntrack_common.h`.
const NFT_FIB_RESULT_OIF: u32 = 1;
const NFT_FIB_RESULT_OIFNAME: u32 = 2;
const NFTA_FIB_F_SADDR: u32 = 1;
const NFTA_FIB_F_DADDR: u32 = 2;
const NFTA_FIB_F_IIF: u32 = 8;
const NFTA_EXPR_DATA: u16 = 2 | libc::NLA_F_NESTED as u16;
const NFTA_DUP_SREG_ADDR: u16 = 1;
const STATE_ESTABLISHED_OR_RELATED: u32 = 0b110;
const DIRECTION_ORIGINAL: u8 = 0;
const DIRECTION_REPLY: u8 = 1;

/// Identifies a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Table {
    /// One of the `NFPROTO_` constants.
    pub(super) family: i32,
    pub(super) name: String,
}

/// Where a base chain sees packets.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hook {
    /// `filter` or `nat`.
    pub(super) kind: &'static CStr,
    /// One of the `NF_INET_` constants.
    pub(super) number: i32,
    pub(super) priority: i32,
}

/// A property of a packet.
#[derive(Clone, Copy, Debug)]
pub(super) enum Field {
    InputName,
    OutputName,
    InputGroup,
    OutputGroup,
    /// The UID that owns the sending socket.
    User,
    /// The GID that owns the sending socket.
    Group,
    Protocol,
    DestinationPort,
    SourceIpv4,
    DestinationIpv4,
    DestinationIpv6,
    /// The destination of the connection before NAT.
    OriginalDestinationIpv4,
    OriginalDestinationIpv6,
    /// The name of the interface to which the destination is routed.
    RouteName,
    /// The index of the input interface if the source is routed to it, and zero otherwise.
    ReversePath,
    Direction,
    State,
}

/// The expressions of one rule. Conditions come first, and an action ends the rule.
#[derive(Clone, Debug, Default)]
pub(super) struct Rule(Vec<u8>);

/// Changes that the kernel applies together or not at all.
#[derive(Debug)]
pub(super) struct Transaction(Messages);

impl Table {
    pub(super) fn header(&self) -> Nfgenmsg {
        Nfgenmsg { nfgen_family: self.family as u8, ..Nfgenmsg::default() }
    }
}

impl Rule {
    /// Matches if `field` starts with `prefix`.
    pub(super) fn when(self, field: Field, prefix: impl AsRef<[u8]>) -> Self {
        self.load(field).compare(CmpOps::Eq, prefix.as_ref())
    }

    pub(super) fn when_protocol(self, protocol: i32) -> Self {
        self.when(Field::Protocol, [protocol as u8])
    }

    pub(super) fn when_destination(self, address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => self.when(Field::DestinationIpv4, address.octets()),
            IpAddr::V6(address) => self.when(Field::DestinationIpv6, address.octets()),
        }
    }

    pub(super) fn when_original_destination(self, address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => self.when(Field::OriginalDestinationIpv4, address.octets()),
            IpAddr::V6(address) => self.when(Field::OriginalDestinationIpv6, address.octets()),
        }
    }

    /// Matches packets from the sockets of the host's `users`.
    pub(super) fn when_user(self, users: &Range<u32>) -> Self {
        let mut rule = self.load(Field::User);
        // Comparisons are bytewise, so convert the UID to big-endian. The attributes are the two
        // registers, the direction, the length, and the size of an element.
        let values = (1..).zip([REGISTER, REGISTER, libc::NFT_BYTEORDER_HTON as u32, 4, 4]);
        let data = values.flat_map(|(kind, value)| attribute(kind, &value.to_be_bytes()));
        let data = attribute(NFTA_EXPR_DATA, &Vec::from_iter(data));
        append(rule.list().nested_elem().push_name(c"byteorder"), &data);
        rule.compare(CmpOps::Gte, &users.start.to_be_bytes())
            .compare(CmpOps::Lt, &users.end.to_be_bytes())
    }

    pub(super) fn when_reply(self) -> Self {
        self.when(Field::Direction, [DIRECTION_REPLY])
    }

    /// Matches packets that belong to no established connection.
    pub(super) fn when_unsolicited(self) -> Self {
        let mut rule = self.load(Field::State);
        (rule.list().nested_elem().nested_data_bitwise())
            .push_sreg(REGISTER)
            .push_dreg(REGISTER)
            .push_len(4)
            .nested_mask()
            .push_value(&STATE_ESTABLISHED_OR_RELATED.to_ne_bytes())
            .end_nested()
            .nested_xor()
            .push_value(&[0; 4]);
        rule.compare(CmpOps::Eq, &[0; 4])
    }

    pub(super) fn verdict(mut self, code: VerdictCode) -> Self {
        (self.list().nested_elem().nested_data_immediate())
            .push_dreg(Registers::RegVerdict as u32)
            .nested_data()
            .nested_verdict()
            .push_code(code as u32);
        self
    }

    pub(super) fn jump(mut self, chain: &str) -> Self {
        (self.list().nested_elem().nested_data_immediate())
            .push_dreg(Registers::RegVerdict as u32)
            .nested_data()
            .nested_verdict()
            .push_code(VerdictCode::Jump as u32)
            .push_chain_bytes(chain.as_bytes());
        self
    }

    pub(super) fn reject(mut self, kind: RejectTypes, icmp_code: u8) -> Self {
        (self.list().nested_elem().nested_data_reject())
            .push_type(kind as u32)
            .push_icmp_code(icmp_code);
        self
    }

    pub(super) fn masquerade(mut self) -> Self {
        self.list().nested_elem().push_name(c"masq");
        self
    }

    /// Translates an address to `address`. `kind` is `NFT_NAT_SNAT` or `NFT_NAT_DNAT`.
    pub(super) fn translate_to(mut self, kind: i32, address: Ipv4Addr) -> Self {
        (self.list().nested_elem().nested_data_immediate())
            .push_dreg(REGISTER)
            .nested_data()
            .push_value(&address.octets());
        self.translate(kind)
    }

    /// Translates the destination to the packet's source.
    pub(super) fn reflect(self) -> Self {
        self.load(Field::SourceIpv4).translate(libc::NFT_NAT_DNAT)
    }

    /// Sends the packet to its destination as if it came from the host, instead of forwarding it.
    pub(super) fn resend(self) -> Self {
        let mut rule = self.load(Field::DestinationIpv4);
        let data =
            attribute(NFTA_EXPR_DATA, &attribute(NFTA_DUP_SREG_ADDR, &REGISTER.to_be_bytes()));
        append(rule.list().nested_elem().push_name(c"dup"), &data);
        rule.verdict(VerdictCode::Drop)
    }

    fn translate(mut self, kind: i32) -> Self {
        (self.list().nested_elem().nested_data_nat())
            .push_type(kind as u32)
            .push_family(libc::NFPROTO_IPV4 as u32)
            .push_reg_addr_min(REGISTER);
        self
    }

    fn load(mut self, field: Field) -> Self {
        match field {
            Field::InputName => self.load_meta(MetaKeys::Iifname),
            Field::OutputName => self.load_meta(MetaKeys::Oifname),
            Field::InputGroup => self.load_meta(MetaKeys::Iifgroup),
            Field::OutputGroup => self.load_meta(MetaKeys::Oifgroup),
            Field::User => self.load_meta(MetaKeys::Skuid),
            Field::Group => self.load_meta(MetaKeys::Skgid),
            Field::Protocol => self.load_meta(MetaKeys::L4Proto),
            Field::DestinationPort => self.load_payload(PayloadBase::TransportHeader, 2, 2),
            Field::SourceIpv4 => self.load_payload(PayloadBase::NetworkHeader, 12, 4),
            Field::DestinationIpv4 => self.load_payload(PayloadBase::NetworkHeader, 16, 4),
            Field::DestinationIpv6 => self.load_payload(PayloadBase::NetworkHeader, 24, 16),
            Field::OriginalDestinationIpv4 => self.load_original(CtKeys::DstIp),
            Field::OriginalDestinationIpv6 => self.load_original(CtKeys::DstIp6),
            Field::RouteName => self.load_route(NFT_FIB_RESULT_OIFNAME, NFTA_FIB_F_DADDR),
            Field::ReversePath => {
                self.load_route(NFT_FIB_RESULT_OIF, NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF);
            }
            Field::Direction => self.load_connection(CtKeys::Direction),
            Field::State => self.load_connection(CtKeys::State),
        }
        self
    }

    fn load_meta(&mut self, key: MetaKeys) {
        self.list().nested_elem().nested_data_meta().push_dreg(REGISTER).push_key(key as u32);
    }

    fn load_payload(&mut self, base: PayloadBase, offset: u32, length: u32) {
        (self.list().nested_elem().nested_data_payload())
            .push_dreg(REGISTER)
            .push_base(base as u32)
            .push_offset(offset)
            .push_len(length);
    }

    fn load_connection(&mut self, key: CtKeys) {
        self.list().nested_elem().nested_data_ct().push_dreg(REGISTER).push_key(key as u32);
    }

    fn load_original(&mut self, key: CtKeys) {
        (self.list().nested_elem().nested_data_ct())
            .push_dreg(REGISTER)
            .push_key(key as u32)
            .push_direction(DIRECTION_ORIGINAL);
    }

    fn load_route(&mut self, result: u32, flags: u32) {
        (self.list().nested_elem().nested_data_fib())
            .push_dreg(REGISTER)
            .push_result(result)
            .push_flags(flags);
    }

    fn compare(mut self, operator: CmpOps, value: &[u8]) -> Self {
        (self.list().nested_elem().nested_data_cmp())
            .push_sreg(REGISTER)
            .push_op(operator as u32)
            .nested_data()
            .push_value(value);
        self
    }

    fn list(&mut self) -> PushExprListAttrs<&mut Vec<u8>> {
        PushExprListAttrs::new(&mut self.0)
    }
}

impl Transaction {
    pub(super) fn new() -> Self {
        let mut messages = Messages::default();
        messages.push(&Request::new().op_batch_begin_do(&batch_header()));
        Self(messages)
    }

    /// Adds a table that only the committing socket can change. The kernel deletes the table when
    /// that socket is closed.
    pub(super) fn add_owned_table(&mut self, table: &Table) {
        let mut request = Request::new().set_create().set_excl().op_newtable_do(&table.header());
        request
            .encode()
            .push_name_bytes(table.name.as_bytes())
            .push_flags(TableFlags::Owner as u32);
        self.0.push(&request);
    }

    pub(super) fn add_chain(
        &mut self,
        table: &Table,
        name: &str,
        hook: Option<Hook>,
        rules: impl IntoIterator<Item = Rule>,
    ) {
        let mut request = Request::new().set_create().op_newchain_do(&table.header());
        request.encode().push_table_bytes(table.name.as_bytes()).push_name_bytes(name.as_bytes());
        if let Some(Hook { kind, number, priority }) = hook {
            let attributes = request.encode().push_type(kind);
            attributes.nested_hook().push_num(number as u32).push_priority(priority);
        }
        self.0.push(&request);
        for rule in rules {
            self.append_rule(table, name, &rule, &[]);
        }
    }

    pub(super) fn append_rule(&mut self, table: &Table, chain: &str, rule: &Rule, note: &[u8]) {
        let mut request = Request::new().set_create().set_append().op_newrule_do(&table.header());
        let mut attributes = request
            .encode()
            .push_table_bytes(table.name.as_bytes())
            .push_chain_bytes(chain.as_bytes());
        if !note.is_empty() {
            attributes = attributes.push_userdata(note);
        }
        append(attributes.nested_expressions(), &rule.0);
        self.0.push(&request);
    }

    pub(super) fn delete_rule(&mut self, table: &Table, chain: &str, handle: u64) {
        let mut request = Request::new().op_delrule_do(&table.header());
        request
            .encode()
            .push_table_bytes(table.name.as_bytes())
            .push_chain_bytes(chain.as_bytes())
            .push_handle(handle);
        self.0.push(&request);
    }

    pub(super) fn commit(mut self, netlink: &Netlink) -> io::Result<()> {
        self.0.push(&Request::new().op_batch_end_do(&batch_header()));
        netlink.send(&self.0).map(drop)
    }
}

fn batch_header() -> Nfgenmsg {
    let mut header = Nfgenmsg::default();
    header.set_res_id(libc::NFNL_SUBSYS_NFTABLES as u16);
    header
}
