//! Authentication state: join tokens, certificates, the deny list, OIDC keys and web sessions.

pub(crate) mod membership;
pub(crate) mod membership_rows;
mod oidc;
pub(crate) mod oidc_rows;
pub(crate) mod web_sessions;
