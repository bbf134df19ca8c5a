//! The gRPC client: selects a farm, connects to its coordinators, retries requests and maps errors.

pub(crate) mod context;
pub(crate) mod coordinators;
mod curl;
pub(crate) mod errors_and_retries;
pub(crate) mod oidc_login;
pub(crate) mod services;
