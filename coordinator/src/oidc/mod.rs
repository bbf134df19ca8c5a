//! OpenID Connect, both ways. Out: the farm signs what it knows of a job (`claims`) with a key that
//! operators publish (`keys`). In: a token that another system signed stands for a client (`issuers`).

mod claims;
mod issuers;
mod jwt;
mod keys;
mod refresh;

pub(crate) use claims::Subject;
pub(crate) use issuers::{check_claims, issuer_of};
pub(crate) use jwt::{read_jwks, sign as sign_claims};
pub(crate) use keys::{documents, new_key, sign};
pub use refresh::fetch_jwks;
pub(crate) use refresh::keep_keys_current;
