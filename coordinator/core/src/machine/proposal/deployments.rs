//! The proposals that change environments, approvals, releases and rollouts.

use std::collections::BTreeSet;
use std::sync::Arc;

use steading_model::codec::variants;
use steading_model::{Principal, Timestamp};

use super::Lease;
use crate::deploy::rows::{EnvironmentKey, NewRelease, Policy, RolloutStatus};
use crate::projects::rows::ProjectKey;

/// A proposal that concerns deployments. Requires feature level 13 unless stated otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Promotion {
    /// Replaces the certificates, forge logins and email addresses that are linked to a user. A
    /// user without any cannot approve anything.
    SetPerson { name: String, aliases: BTreeSet<String>, by: Principal },
    /// Creates or changes an environment, or removes it if `policy` is `None`. If the environment
    /// has approvers, this requests their approval instead. `revision` must equal the environment's
    /// revision, or 0 for a new environment.
    SetEnvironment {
        project: ProjectKey,
        name: String,
        revision: u64,
        policy: Option<Policy>,
        by: Principal,
    },
    /// A user's decision on a request. `subject` is the digest or commit that the user reviewed.
    Vote { project: ProjectKey, request: u64, subject: String, word: Word, by: Principal },
    /// Evaluates the waiting requests again, typically because time has passed.
    ///
    /// `open` lists environments, each with its expected revision and the time until which it has
    /// no deployment freeze. A time of 0 means that a freeze is in effect now.
    Review { open: Vec<((EnvironmentKey, u64), Timestamp)> },
    /// Records a release that the job created. Idempotent.
    RecordRelease { lease: Lease, release: Arc<NewRelease> },
    /// Reports the progress of the job's rollout. `count` numbers the reports under this lease.
    /// Report 0 starts or resumes the rollout, and an outdated report is ignored.
    RecordPhase { lease: Lease, count: u32, one_way: bool, standing: RolloutStatus },
    /// An operator resolves the request's stuck rollout by stating which release is serving.
    SettleRollout { project: ProjectKey, request: u64, serves_new: bool, by: Principal },
    /// Adds a farm-wide signing key, which replaces the key with the number `after`.
    AddKey {
        after: u64,
        public: Vec<u8>,
        sealed: Vec<u8>,
        stolen_since: Option<Timestamp>,
        by: Principal,
    },
    /// Adds a project's signing key. `after` must be the number of the active farm-wide key. Needs
    /// feature level 14.
    AddProjectKey {
        after: u64,
        project: ProjectKey,
        trusted: bool,
        public: Vec<u8>,
        sealed: Vec<u8>,
    },
    /// Removes the audit records up to `last`, which are now stored in `segment`. `before` must be
    /// the name of the previous segment.
    SealAudit { before: String, last: u64, segment: String },
    /// Counts a refused request for the audit trail.
    RecordRefusal { by: Principal, why: String },
}

variants! { Promotion {
    1 = SetPerson { name, aliases, by },
    2 = SetEnvironment { project, name, revision, policy, by },
    3 = Vote { project, request, subject, word, by },
    4 = Review { open },
    5 = RecordRelease { lease, release },
    6 = RecordPhase { lease, count, one_way, standing },
    7 = SettleRollout { project, request, serves_new, by },
    8 = AddKey { after, public, sealed, stolen_since, by },
    9 = SealAudit { before, last, segment },
    10 = RecordRefusal { by, why },
    11 = AddProjectKey { after, project, trusted, public, sealed },
} }

/// A user's decision on a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Word {
    Approve,
    Withdraw,
    /// Ends the request.
    Reject {
        reason: String,
    },
    /// A project manager bypasses the approvals.
    Emergency {
        reason: String,
    },
    /// An approver signs off an emergency deployment afterwards.
    SignOff,
}

variants! { Word {
    0 = Approve, 1 = Withdraw, 2 = Reject { reason }, 3 = Emergency { reason }, 4 = SignOff,
} }
