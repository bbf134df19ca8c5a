//! The gRPC client: selects a farm, connects to its coordinators, retries requests and maps errors.

pub(crate) mod context;
pub(crate) mod coordinators;
pub(crate) mod errors_and_retries;
mod http;
pub(crate) mod oidc_login;
pub(crate) mod services;
