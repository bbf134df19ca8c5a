//! Commands that control access to a farm: join tokens, the deny list and OIDC.

pub(crate) mod oidc;
pub(crate) mod token;
