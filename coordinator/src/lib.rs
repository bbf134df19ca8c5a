//! The coordinator: gRPC and HTTP services on top of the replicated state machine, and the
//! background tasks that carry out its effects. The `server` module wires all components together.

mod api;
mod auth;
pub mod cluster;
mod config;
mod deploy;
mod forge;
mod insights;
mod logs;
pub mod recovery;
mod runs;
mod scheduler;
mod server;
mod storage;
mod util;
mod web;

pub use auth::identity::join_cluster;
pub use auth::methods;
pub use auth::oidc::fetch_jwks;
pub use config::{Config, GivenCa, ObjectStore, PoolsSetting};
pub use deploy::signing;
pub use runs::retry::keys_to_plan_again;
pub use scheduler::leases::{DeadlineCheck, LeaseDeadlines};
pub use scheduler::pools::Kubernetes;
pub use util::metric_definitions::{describe, observe_certificate, observe_start};
pub use web::HttpCertificate;

pub use runs::intake::secrets::SecretsError;
pub use server::Coordinator;
