//! The nouns of the farm as plain Rust: ids, digests, time, limits, and what
//! one piece of work is and how it ended.
//!
//! No I/O, no serialisation framework, no clock. [`codec`] is the one binary
//! encoding of rows and proposals; the wire has its own types in
//! `steading-proto`.

pub mod codec;
mod digest;
mod forge;
mod ids;
pub mod labels;
pub mod limits;
mod name;
mod spiffe;
mod tenancy;
mod text;
mod time;
mod work;

pub use digest::{Digest, DigestFunction, ParseDigestError, is_commit};
pub use forge::{Forge, ParseForgeError};
pub use ids::{AgentId, Epoch, Incarnation, JobId, ParseIdError, ProjectId, ReplicaId, RunId};
pub use name::{ParseNameError, Principal, ProjectName, RequestId};
pub use spiffe::{ParseSpiffeError, Role, SpiffeId};
pub use tenancy::{FOREIGN_PREFIX, Right, Space, Takes, Trust, is_foreign_pool, plain_label};
pub use text::counted;
pub use time::{Timestamp, duration_s, duration_text};
pub use work::{
    Conclusion, FailureClass, ParseConclusionError, Provisioning, Resources, Spot, StepCounts, Work,
};
