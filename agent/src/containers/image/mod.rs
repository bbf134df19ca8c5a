//! Pulling container images, and evicting them when the disk fills up.

pub(crate) mod eviction;
pub(crate) mod pull;
pub(crate) mod registry_credentials;
