//! Row types for OpenID Connect: the farm's signing keys and external issuers.

use std::collections::BTreeMap;

use steading_model::codec::{record, variants};
use steading_model::{Principal, Timestamp};

/// An RSA public key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicKey {
    /// The key ID, which tokens carry as `kid`.
    pub id: String,
    /// Big-endian, without leading zeros.
    pub modulus: Vec<u8>,
    pub exponent: Vec<u8>,
}

record! { PublicKey { id, modulus, exponent } }

/// A key with which the farm signs job identity tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SigningKey {
    pub public: PublicKey,
    /// The private key, encrypted by the coordinators.
    pub sealed: Vec<u8>,
    /// When the key becomes active. It stays active until the next key's `from`.
    pub from: Timestamp,
}

record! { SigningKey { public, sealed, from } }

/// The reason for adding a signing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rotation {
    /// The farm has no key yet, so the new key is active immediately. Ignored if a key already
    /// exists.
    First,
    /// A routine rotation: the new key becomes active after a day. Ignored if another key is
    /// already pending.
    Planned,
    /// A key may be compromised. The new key is active immediately, and all other keys are removed.
    Now,
}

variants! { Rotation { 0 = First, 1 = Planned, 2 = Now } }

/// An external OIDC issuer whose tokens authenticate a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issuer {
    /// The required `iss` claim. A token's `aud` claim must contain `audience`.
    pub url: String,
    pub audience: String,
    /// Additional claims that a token must match exactly.
    pub claims: BTreeMap<String, String>,
    /// A token must be signed with one of these keys.
    pub keys: Vec<PublicKey>,
    /// The client name that a token's bearer gets, for `ttl_ms` milliseconds.
    pub client: String,
    pub ttl_ms: u64,
    pub by: Principal,
    /// An admin supplied the keys in a file, so they are not refreshed and do not expire.
    pub pinned: bool,
    /// When the keys were last known to be current. `None` means that the keys do not expire:
    /// either they are pinned, or the issuer was added below feature level 14 and its keys have
    /// never been fetched.
    pub refreshed: Option<Timestamp>,
}

record! { Issuer { url, audience, claims, keys, client, ttl_ms, by; pinned, refreshed } }

/// How long an issuer's keys are accepted after their last refresh, in milliseconds. A day outlasts
/// an outage of the issuer, and bounds the life of a withdrawn key.
const ISSUER_KEYS_MS: u64 = 24 * 3_600_000;

impl Issuer {
    /// When the keys stop being accepted unless they are refreshed.
    pub fn keys_expire(&self) -> Option<Timestamp> {
        self.refreshed.map(|at| at.plus_ms(ISSUER_KEYS_MS))
    }
}
