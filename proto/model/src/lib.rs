//! Domain types shared by all Steading crates: IDs, digests, timestamps, limits, and job attempts
//! with their outcomes.
//!
//! The crate does no I/O, reads no clock and uses no serialization framework. [`codec`] is the
//! binary encoding of Raft proposals and of the rows in the replicated state. The wire types are
//! separate, in `steading-proto`.

pub mod codec;
mod digest;
mod forge;
mod ids;
mod job_attempt;
pub mod labels;
pub mod limits;
mod name;
mod pluralize;
mod spiffe;
mod tenancy;
mod time;

pub use digest::{Digest, DigestFunction, ParseDigestError, is_commit};
pub use forge::{Forge, ParseForgeError};
pub use ids::{AgentId, Epoch, Incarnation, JobId, ParseIdError, ProjectId, ReplicaId, RunId};
pub use job_attempt::{
    Conclusion, FailureClass, ParseConclusionError, Provisioning, Resources, Spot, StepCounts, Work,
};
pub use name::{ParseNameError, Principal, ProjectName, RequestId};
pub use pluralize::counted;
pub use spiffe::{ParseSpiffeError, Role, SpiffeId};
pub use tenancy::{
    AcceptedJobs, Right, Space, Trust, UNTRUSTED_LABEL_PREFIX, is_untrusted_pool, plain_label,
};
pub use time::{Timestamp, format_duration_ms, parse_duration_s};
