//! What can happen to environments, releases and rollouts.

use std::collections::BTreeSet;
use std::sync::Arc;

use steading_model::codec::variants;
use steading_model::{Principal, Timestamp};

use super::Lease;
use crate::deploys::{EnvironmentKey, NewRelease, Policy, Standing};
use crate::tenancy::ProjectKey;

/// The proposals of promotion. They need feature level 6, unless stated otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Promotion {
    /// Replaces the aliases of a person; one without any can do nothing.
    SetPerson { name: String, aliases: BTreeSet<String>, by: Principal },
    /// Makes, changes or, without a `policy`, removes an environment; or asks for that, where it has approvers.
    /// `revision` must be the environment's, 0 where there is none.
    SetEnvironment {
        project: ProjectKey,
        name: String,
        revision: u64,
        policy: Option<Policy>,
        by: Principal,
    },
    /// Somebody's word on a request. `subject`: the digest, or the commit, that they were shown.
    Vote { project: ProjectKey, request: u64, subject: String, word: Word, by: Principal },
    /// Time has passed, or something else that requests wait for. `open`: environments, each at this revision, of
    /// which no window is closed until then; with the time 0, of which one is closed now.
    Review { open: Vec<((EnvironmentKey, u64), Timestamp)> },
    /// The job made a release. The same again changes nothing.
    RecordRelease { lease: Lease, release: Arc<NewRelease> },
    /// Where the job's rollout stands. `count`: of the words under this lease; the first, 0, begins it or takes
    /// it up, and one that is overtaken changes nothing.
    RecordPhase { lease: Lease, count: u32, one_way: bool, standing: Standing },
    /// A person has looked at the rollout of this request, which is stuck, and says which release serves.
    SettleRollout { project: ProjectKey, request: u64, serves_new: bool, by: Principal },
    /// The key after the one of this number.
    AddKey {
        after: u64,
        public: Vec<u8>,
        sealed: Vec<u8>,
        stolen_since: Option<Timestamp>,
        by: Principal,
    },
    /// Adds a project's signing key, while the shared key with the number `after` is active. Needs
    /// feature level 14.
    AddProjectKey {
        after: u64,
        project: ProjectKey,
        trusted: bool,
        public: Vec<u8>,
        sealed: Vec<u8>,
    },
    /// The records up to `last` are in this segment, which follows the one `before`.
    SealAudit { before: String, last: u64, segment: String },
    /// Somebody was refused.
    NoteRefusal { by: Principal, why: String },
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
    10 = NoteRefusal { by, why },
    11 = AddProjectKey { after, project, trusted, public, sealed },
} }

/// What somebody says of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Word {
    Approve,
    Withdraw,
    /// Ends it.
    Reject {
        reason: String,
    },
    /// Of one who manages the project.
    Emergency {
        reason: String,
    },
    /// Of another one, afterwards.
    SignOff,
}

variants! { Word {
    0 = Approve, 1 = Withdraw, 2 = Reject { reason }, 3 = Emergency { reason }, 4 = SignOff,
} }
