//! Row types for membership of the farm: coordinators and their CAs, join tokens, enrolled members
//! and the deny list.

use std::collections::BTreeMap;

use steading_model::codec::record;
use steading_model::{Principal, Timestamp};

use crate::machine::proposal::NewToken;

/// A current or former coordinator of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The Raft node ID. IDs come from a counter, so a coordinator with an empty data directory
    /// always gets a new ID.
    pub id: u64,
    /// Identifies the coordinator's data directory. Also the coordinator's name in its certificate.
    pub storage_id: String,
    /// The address that the coordinator listens on.
    pub endpoint: String,
    /// The newest feature level that the coordinator's version supports.
    pub level: u32,
    pub admitted: Timestamp,
    /// Whether the coordinator was removed. Removal is permanent, and the row is kept so that the
    /// coordinator is rejected if it returns.
    pub removed: bool,
    /// Whether to remove the coordinator even if that leaves an even number of voters.
    pub forced: bool,
    pub version: u64,
}

record! { Replica { id, storage_id, endpoint, level, admitted, removed, forced, version } }

/// A coordinator's CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Authority {
    /// Identifies the coordinator.
    pub storage_id: String,
    /// The CA's certificate, DER-encoded.
    pub certificate: Vec<u8>,
    /// The certificates of the CA's issuers, nearest first.
    pub ancestors: Vec<Vec<u8>>,
    pub added: Timestamp,
    /// When the coordinator was removed, or zero while it is a member. Certificates that the CA
    /// signed earlier stay trusted until they expire.
    pub retired: Timestamp,
}

record! { Authority { storage_id, certificate, ancestors, added, retired } }

/// A join token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    pub definition: NewToken,
    pub created: Timestamp,
    pub expires: Timestamp,
    /// Maps each public key hash that redeemed the token to the name that it joined under.
    pub redeemed: BTreeMap<[u8; 32], String>,
}

record! { Token { definition, created, expires, redeemed } }

impl Token {
    /// How many more keys can redeem the token.
    pub fn uses_left(&self) -> u32 {
        self.definition.uses.saturating_sub(self.redeemed.len() as u32)
    }
}

/// A user, agent or coordinator that has joined the farm and holds a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EnrolledMember {
    /// SHA-256 of the public key.
    pub key: [u8; 32],
    /// The latest expiry time of any certificate for the key.
    pub until: Timestamp,
    /// The pool in which an agent must register, or empty for any pool.
    pub pool: String,
}

record! { EnrolledMember { key, until, pool } }

/// An entry in the deny list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    pub reason: String,
    pub by: Principal,
    pub at: Timestamp,
}

record! { Denial { reason, by, at } }
