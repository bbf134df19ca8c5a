//! Tickets, which permit an agent to read one project's blobs from a peer.
//!
//! 1. The peer generates a key when it starts and sends the key only to the leader. As a result, no
//!    secret has to be in the Raft log or in the `Welcome` message.
//! 2. The leader gives a requesting agent the ticket `@7/END/HASH`. The hash is keyed with the
//!    peer's key, and covers the project, the expiry time and the agent's name.
//! 3. The agent sends the ticket as the instance name of its requests. The peer takes the agent's
//!    name from the agent's certificate.
//!
//! # Failure cases
//!
//! - A stolen ticket is useless with another certificate.
//! - A ticket expires after ten minutes by the peer's clock, or when the peer's process exits.
//! - A former leader may still issue tickets. Like any leader, it issues them only to agents that
//!   had a lease in the project.

use steading_model::Space;

/// Lifetime of a ticket.
const TICKET_MS: u64 = 600_000;

/// Issues a ticket that lets the agent `client` read the blobs of `space` from the peer that owns
/// `key`.
pub fn ticket(key: &[u8; 32], space: Space, client: &str, now_ms: u64) -> String {
    let end_ms = now_ms.saturating_add(TICKET_MS);
    format!("{space}/{end_ms}/{}", signature(key, space, end_ms, client).to_hex())
}

fn signature(key: &[u8; 32], space: Space, end_ms: u64, client: &str) -> blake3::Hash {
    blake3::keyed_hash(key, format!("{space}/{end_ms}/{client}").as_bytes())
}

/// Verifies a ticket presented by the agent `client`, and returns the cache namespace that the
/// ticket grants access to.
pub(super) fn verify(key: &[u8; 32], ticket: &str, client: &str, now_ms: u64) -> Option<Space> {
    let mut parts = ticket.splitn(3, '/');
    let (space, end_ms) = (Space::parse(parts.next()?)?, parts.next()?.parse().ok()?);
    let shown = blake3::Hash::from_hex(parts.next()?).ok()?;
    (shown == signature(key, space, end_ms, client) && now_ms < end_ms).then_some(space)
}
