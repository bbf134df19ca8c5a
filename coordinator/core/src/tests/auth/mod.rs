//! Tests of join tokens, the deny list and OIDC keys.

mod membership;
mod oidc;
