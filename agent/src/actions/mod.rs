//! Support for the actions that jobs use: fetching third-party actions, and the runtime API that
//! they call for caches, artifacts and OIDC tokens.

pub(crate) mod fetch;
pub(crate) mod runtime_api;
