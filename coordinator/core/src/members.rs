//! Rows of who belongs to the farm: the coordinators and their CAs, join tokens, members, and whom nobody is to
//! believe any more.

use std::collections::BTreeMap;

use steading_model::codec::record;
use steading_model::{Principal, Timestamp};

use crate::proposal::NewToken;

/// A member of the group, or one that was.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// Raft's name for it. Counted, so that an empty disk is always somebody new.
    pub id: u64,
    /// Names its directory, and the replica in its certificate.
    pub storage_id: String,
    /// Where it listens.
    pub endpoint: String,
    /// The newest kinds of proposals that its version knows.
    pub level: u32,
    pub admitted: Timestamp,
    /// Asked to leave. Absorbs; the row stays, so that it is refused when it comes back.
    pub removed: bool,
    /// It leaves even where that makes the number of voters even.
    pub forced: bool,
    pub version: u64,
}

record! { Replica { id, storage_id, endpoint, level, admitted, removed, forced, version } }

/// A coordinator's CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Authority {
    /// Names the coordinator.
    pub storage_id: String,
    /// The CA's certificate, DER.
    pub certificate: Vec<u8>,
    /// Those above it, the nearest first.
    pub ancestors: Vec<Vec<u8>>,
    pub added: Timestamp,
    /// When the coordinator was asked to leave; zero while it is a member. What the CA
    /// signed before is believed until it is over.
    pub retired: Timestamp,
}

record! { Authority { storage_id, certificate, ancestors, added, retired } }

/// A join token that was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    pub definition: NewToken,
    pub created: Timestamp,
    pub expires: Timestamp,
    /// The keys that used it, and the names under which they did.
    pub redeemed: BTreeMap<[u8; 32], String>,
}

record! { Token { definition, created, expires, redeemed } }

impl Token {
    /// How many more keys can use it.
    pub fn uses_left(&self) -> u32 {
        self.definition.uses.saturating_sub(self.redeemed.len() as u32)
    }
}

/// Somebody who joined, and has certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Enrolled {
    /// SHA-256 of the public key.
    pub key: [u8; 32],
    /// No certificate of the key lasts longer.
    pub until: Timestamp,
    /// Where an agent must register; empty: anywhere.
    pub pool: String,
}

record! { Enrolled { key, until, pool } }

/// Somebody whom nobody is to believe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    pub reason: String,
    pub by: Principal,
    pub at: Timestamp,
}

record! { Denial { reason, by, at } }
