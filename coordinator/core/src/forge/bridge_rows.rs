//! Row types for runner bridges, which provide ephemeral self-hosted runners to a forge's CI
//! system, and for those runners.

use std::collections::BTreeMap;
use std::sync::Arc;

use steading_model::codec::record;
use steading_model::{Digest, Forge, Principal, Timestamp, Trust};

use crate::projects::rows::ProjectKey;

/// A bridge's settings, as configured by an admin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewBridge {
    pub forge: Forge,
    /// The URL of an organization, a repository or the whole forge, without a trailing slash.
    pub url: String,
    pub project: ProjectKey,
    /// The labels that the bridge serves, keyed by the name that workflows use in `runs-on`.
    pub labels: BTreeMap<String, BridgeLabel>,
    /// Maximum number of concurrent runners.
    pub max_runners: u32,
    /// Whether the bridge's runs are untrusted.
    pub foreign: bool,
    /// GitHub's runner group; empty for the default one.
    pub group: String,
    /// The GitHub App whose private key is in `sealed`. Empty if `sealed` holds a token.
    pub app: String,
    pub sealed: Vec<u8>,
    /// How long a runner waits for a job, in milliseconds.
    pub idle_ms: u64,
    pub by: Principal,
}

record! { NewBridge { forge, url, project, labels, max_runners, foreign, group, app, sealed, idle_ms, by } }

/// How jobs with one forge label are placed on the farm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BridgeLabel {
    /// Whether the jobs are safe to run twice, and so may use spot machines.
    pub spot: bool,
    /// The labels that an agent must have.
    pub agent_labels: Vec<String>,
}

record! { BridgeLabel { spot, agent_labels } }

/// The files of the forge's own runner software, stored in the bridge's project.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForgeRunner {
    pub root: Digest,
    pub version: String,
    /// When these files were stored. Set by `apply`.
    pub since: Timestamp,
}

record! { ForgeRunner { root, version, since } }

/// A connection through which the farm provides self-hosted runners to a forge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bridge {
    pub definition: Arc<NewBridge>,
    pub runner: Option<ForgeRunner>,
    /// The total number of runners ever provisioned. A proposal to provision runners must include
    /// this number, so that an old and a new leader cannot both provision runners for the same
    /// jobs.
    pub provisioned: u64,
    /// The leader's encrypted session with the forge, per label. A new leader takes over these
    /// sessions.
    pub sessions: BTreeMap<String, Vec<u8>>,
    /// Whether the bridge is being removed. It provisions no more runners, and its row is deleted
    /// with its last runner and session.
    pub removed: bool,
}

record! { Bridge { definition, runner, provisioned, sessions, removed } }

/// Marks a run as an ephemeral self-hosted runner for a forge. The row is kept after the run ends,
/// until the runner has been removed from the forge and its result has been reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EphemeralRunner {
    pub bridge: String,
    pub label: String,
    /// The label's `spot` setting when the runner was provisioned.
    pub spot: bool,
    /// The encrypted credentials with which every attempt reports to the forge, if the farm
    /// executes the forge's job itself. Empty if the job runs in the forge's own runner software,
    /// which registers separately for each attempt.
    pub registration: Vec<u8>,
    /// The forge job that the runner executes, if the forge has reported it.
    pub job: Option<ForgeJob>,
    /// Whether steps of the forge job may have run.
    pub begun: bool,
}

record! { EphemeralRunner { bridge, label, spot, registration, job, begun } }

/// A job's metadata, as reported by the forge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForgeJob {
    /// `OWNER/NAME`.
    pub repository: String,
    /// The forge's ID of the workflow run. `attempt` is that run's attempt number.
    pub run: u64,
    pub attempt: u32,
    pub trust: Trust,
    /// The refs whose caches the job reads, starting with the refs that it also writes to.
    pub refs: Vec<String>,
}

record! { ForgeJob { repository, run, attempt, trust, refs } }

/// The name and link that are shown for a runner's run once its forge job has started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunnerTitle {
    pub name: String,
    /// The URL of the job's page on the forge.
    pub link: String,
}

record! { RunnerTitle { name, link } }
