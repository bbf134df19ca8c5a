//! The right to read one project's blobs at another agent.
//!
//! 1. The holder makes up a key when it starts, and tells it to the leader alone.
//! 2. The leader gives who asks a ticket, `@7/END/HASH`: a keyed hash of project, end and the asker's name.
//! 3. The ticket is the instance name of the asker's requests, and its certificate says the name.
//!
//! Attacked. *Stolen*: it is of no use with another certificate. *Late*: it ends after ten minutes, by the holder's clock,
//! and with the holder's process. *Old leader*: its tickets are for who had a lease in the project, as all are.

use steading_model::Space;

/// For how long a ticket is good, milliseconds.
const TICKET_MS: u64 = 600_000;

/// What lets the agent `asker` read the blobs of a space at the holder that has this key.
pub fn ticket(key: &[u8; 32], space: Space, asker: &str, now_ms: u64) -> String {
    let end_ms = now_ms.saturating_add(TICKET_MS);
    format!("{space}/{end_ms}/{}", seal(key, space, end_ms, asker).to_hex())
}

fn seal(key: &[u8; 32], space: Space, end_ms: u64, asker: &str) -> blake3::Hash {
    blake3::keyed_hash(key, format!("{space}/{end_ms}/{asker}").as_bytes())
}

/// What the ticket opens for this agent.
pub(super) fn opens(key: &[u8; 32], ticket: &str, asker: &str, now_ms: u64) -> Option<Space> {
    let mut parts = ticket.splitn(3, '/');
    let (space, end_ms) = (Space::parse(parts.next()?)?, parts.next()?.parse().ok()?);
    let shown = blake3::Hash::from_hex(parts.next()?).ok()?;
    (shown == seal(key, space, end_ms, asker) && now_ms < end_ms).then_some(space)
}
