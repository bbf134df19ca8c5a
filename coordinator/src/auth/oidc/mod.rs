//! OpenID Connect, in both directions.
//!
//! - As a provider, the farm signs facts about a job (`claims`) with a key that operators publish
//!   (`signing_keys`).
//! - As a relying party, the farm accepts another system's token as proof of a client's identity
//!   (`issuers`).

mod claims;
mod issuers;
mod jwt;
mod key_refresh;
mod signing_keys;

pub(crate) use claims::Subject;
pub(crate) use issuers::{check_claims, issuer_of};
pub(crate) use jwt::{read_jwks, sign as sign_claims};
pub(crate) use key_refresh::IssuerKeyRefresh;
pub use key_refresh::fetch_jwks;
pub(crate) use signing_keys::{documents, new_key, sign};
