//! Authentication state: join tokens, certificates, the deny list, OIDC keys and web sessions.

pub(crate) mod enrollment;
pub(crate) mod enrollment_rows;
mod oidc;
pub(crate) mod oidc_rows;
pub(crate) mod web_sessions;
