//! Exempts jobs from the default `drop` policy of other programs' chains.
//!
//! A packet must pass every chain of a hook, so the agent's own table cannot undo the policy that
//! Docker or ufw sets. The agent appends an `accept` rule to such chains instead. The rules that
//! precede it still apply.
//!
//! These rules outlive a killed agent. Each has the name of its agent's table as a comment, so the
//! next agent can delete those whose table is gone.

use std::ffi::CStr;
use std::io;

use netlink_bindings::nftables::{Nfgenmsg, OpGetchainDump, OpGetruleDump, Request, VerdictCode};
use netlink_bindings::traits::NetlinkRequest as _;
use nix::libc;

use super::nftables::{Field, Rule, Table, Transaction};
use crate::network::addresses::Subnet;
use crate::util::netlink::Netlink;

/// The start of the name of every agent's table.
pub(super) const TABLE_PREFIX: &str = "steading-";

/// The type of a comment in a rule's user data, as `nft` and `iptables` encode it.
const COMMENT: u8 = 0;

/// A base chain of another program that filters IPv4 input or forwarding.
#[derive(Debug)]
struct Chain {
    table: Table,
    name: String,
    is_forward: bool,
    drops: bool,
}

/// A rule that an agent has added to a [`Chain`].
#[derive(Debug)]
struct Exception {
    handle: u64,
    owner: String,
}

/// Adds the missing exceptions of the agent whose table is `owner`, and deletes those of agents
/// that have died. Errors are only logged, because the caller tests whether forwarding works.
pub(super) fn update(netlink: &Netlink, owner: &str) {
    for_each_chain(netlink, |chain, exceptions| {
        let stale = exceptions.iter().filter(|exception| is_gone(netlink, &exception.owner));
        // Another agent may be deleting the same rules.
        let _ = delete(netlink, chain, stale);
        if !chain.drops || exceptions.iter().any(|exception| exception.owner == owner) {
            return Ok(());
        }
        // These rules match by name, because iptables cannot read a rule that matches by group.
        let mut changes = Transaction::new();
        let replies = chain.is_forward.then_some(Field::OutputName);
        for field in [Field::InputName].into_iter().chain(replies) {
            let rule = Rule::default().when(field, Subnet::INTERFACE_PREFIX);
            let rule = rule.verdict(VerdictCode::Accept);
            changes.append_rule(&chain.table, &chain.name, &rule, &comment(owner));
        }
        changes.commit(netlink)
    });
}

/// Deletes the exceptions of the agent whose table is `owner`.
pub(super) fn remove(netlink: &Netlink, owner: &str) {
    for_each_chain(netlink, |chain, exceptions| {
        delete(netlink, chain, exceptions.iter().filter(|exception| exception.owner == owner))
    });
}

fn for_each_chain(netlink: &Netlink, change: impl Fn(&Chain, &[Exception]) -> io::Result<()>) {
    let replies = netlink.request(&Request::new().op_getchain_dump(&Nfgenmsg::default()));
    for chain in replies.iter().flatten().filter_map(|reply| parse_chain(reply)) {
        if let Err(error) = exceptions(netlink, &chain).and_then(|found| change(&chain, &found)) {
            tracing::debug!(%error, ?chain, "cannot change a firewall chain");
        }
    }
}

fn parse_chain(reply: &[u8]) -> Option<Chain> {
    let (header, chain) = OpGetchainDump::decode_reply(reply);
    let text = |name: &CStr| name.to_str().ok().map(str::to_owned);
    let table = Table { family: header.nfgen_family.into(), name: text(chain.get_table().ok()?)? };
    let hook = chain.get_hook().ok()?.get_num().ok()? as i32;
    let is_relevant = [libc::NFPROTO_IPV4, libc::NFPROTO_INET].contains(&table.family)
        && [libc::NF_INET_LOCAL_IN, libc::NF_INET_FORWARD].contains(&hook)
        && !table.name.starts_with(TABLE_PREFIX);
    is_relevant.then_some(Chain {
        table,
        name: text(chain.get_name().ok()?)?,
        is_forward: hook == libc::NF_INET_FORWARD,
        drops: chain.get_policy().ok()? == libc::NF_DROP as u32,
    })
}

fn exceptions(netlink: &Netlink, chain: &Chain) -> io::Result<Vec<Exception>> {
    let mut request = Request::new().op_getrule_dump(&chain.table.header());
    request
        .encode()
        .push_table_bytes(chain.table.name.as_bytes())
        .push_chain_bytes(chain.name.as_bytes());
    let parse = |reply: &Vec<u8>| {
        let (_, rule) = OpGetruleDump::decode_reply(reply);
        let owner = owner_of(rule.get_userdata().ok()?)?.to_owned();
        Some(Exception { handle: rule.get_handle().ok()?, owner })
    };
    Ok(netlink.request(&request)?.iter().filter_map(parse).collect())
}

fn delete<'a>(
    netlink: &Netlink,
    chain: &Chain,
    exceptions: impl Iterator<Item = &'a Exception>,
) -> io::Result<()> {
    let mut exceptions = exceptions.peekable();
    if exceptions.peek().is_none() {
        return Ok(());
    }
    let mut changes = Transaction::new();
    for exception in exceptions {
        changes.delete_rule(&chain.table, &chain.name, exception.handle);
    }
    changes.commit(netlink)
}

fn is_gone(netlink: &Netlink, table_name: &str) -> bool {
    let table = Table { family: libc::NFPROTO_IPV4, name: table_name.to_owned() };
    let mut request = Request::new().op_gettable_do(&table.header());
    request.encode().push_name_bytes(table_name.as_bytes());
    netlink.request(&request).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

fn comment(owner: &str) -> Vec<u8> {
    [&[COMMENT, owner.len() as u8 + 1], owner.as_bytes(), &[0]].concat()
}

fn owner_of(user_data: &[u8]) -> Option<&str> {
    let [COMMENT, _, text @ .., 0] = user_data else { return None };
    let text = str::from_utf8(text).ok()?;
    text.strip_prefix(TABLE_PREFIX)?.parse::<u32>().ok().map(|_| text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_comments_that_name_an_agents_table_mark_an_exception() {
        assert_eq!(owner_of(&comment("steading-1234")), Some("steading-1234"));
        assert_eq!(owner_of(&comment("steading-coordinator")), None);
        assert_eq!(owner_of(&comment("allow ssh")), None);
        assert_eq!(owner_of(&[]), None);
    }
}
