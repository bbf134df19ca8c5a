//! Rows of who signs identity tokens: the farm's own keys, and the issuers of other systems.

use std::collections::BTreeMap;

use steading_model::codec::{record, variants};
use steading_model::{Principal, Timestamp};

/// An RSA public key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicKey {
    /// What tokens call it: `kid`.
    pub id: String,
    /// Big-endian, without zeros in front.
    pub modulus: Vec<u8>,
    pub exponent: Vec<u8>,
}

record! { PublicKey { id, modulus, exponent } }

/// A key of the farm's own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SigningKey {
    pub public: PublicKey,
    /// The private half, as the coordinators sealed it.
    pub sealed: Vec<u8>,
    /// It signs from then on, until the next one does.
    pub from: Timestamp,
}

record! { SigningKey { public, sealed, from } }

/// Why a key is added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rotation {
    /// There is none. It signs at once; where another one came first, nothing changes.
    First,
    /// It signs in a day; where another one waits for that, nothing changes.
    Planned,
    /// It signs at once, and all others go: one of them may be known to strangers.
    Now,
}

variants! { Rotation { 0 = First, 1 = Planned, 2 = Now } }

/// Which tokens of another system stand for a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issuer {
    /// What they have as `iss`, and among `aud`.
    pub url: String,
    pub audience: String,
    /// What else they must say, exactly.
    pub claims: BTreeMap<String, String>,
    /// One of them signed it.
    pub keys: Vec<PublicKey>,
    /// The name that its holder gets, and for how many milliseconds.
    pub client: String,
    pub ttl_ms: u64,
    pub by: Principal,
    /// An admin supplied the keys in a file, so they are not refreshed and do not expire.
    pub pinned: bool,
    /// When the keys were last known to be current. Absent if they are pinned, or if the issuer was
    /// added below feature level 14 and no leader has reached it since. Such keys do not expire.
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
