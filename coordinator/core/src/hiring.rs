//! Rows of bridges to the CI of forges, and of the runs that they hired.

use std::collections::BTreeMap;
use std::sync::Arc;

use steading_model::codec::record;
use steading_model::{Digest, Forge, Principal, Timestamp, Trust};

use crate::tenancy::ProjectKey;

/// A bridge as an admin sets it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewBridge {
    pub forge: Forge,
    /// Of an organisation, a repository or all of the forge; no slash at its end.
    pub url: String,
    pub project: ProjectKey,
    /// By what workflows write in `runs-on`.
    pub labels: BTreeMap<String, BridgeLabel>,
    /// Runs that go on at once.
    pub most: u32,
    /// Its runs are foreign ones.
    pub foreign: bool,
    /// GitHub's runner group; empty for the default one.
    pub group: String,
    /// The GitHub App whose private key is sealed; empty where that is a token.
    pub app: String,
    pub sealed: Vec<u8>,
    /// How long a runner waits for a job, milliseconds.
    pub idle_ms: u64,
    pub by: Principal,
}

record! { NewBridge { forge, url, project, labels, most, foreign, group, app, sealed, idle_ms, by } }

/// What a label of the forge stands for here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BridgeLabel {
    /// Its jobs may run twice.
    pub spot: bool,
    /// Labels of agents.
    pub needs: Vec<String>,
}

record! { BridgeLabel { spot, needs } }

/// The files of a forge's own runner, in the bridge's project.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForgeRunner {
    pub root: Digest,
    pub version: String,
    /// `apply` sets it.
    pub since: Timestamp,
}

record! { ForgeRunner { root, version, since } }

/// Where the farm is a forge's runners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bridge {
    pub definition: Arc<NewBridge>,
    pub runner: Option<ForgeRunner>,
    /// Runs that it ever had. Who hires names the number, so that two leaders hire once.
    pub hired: u64,
    /// By label: what the forge knows the leader by, sealed. The next one takes it over.
    pub sessions: BTreeMap<String, Vec<u8>>,
    /// It hires no more. The row goes with its last hire and session.
    pub removed: bool,
}

record! { Bridge { definition, runner, hired, sessions, removed } }

/// A run that is a runner of a forge. The row outlasts the run until nothing of it is left at the forge,
/// and nothing is owed there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hire {
    pub bridge: String,
    pub label: String,
    /// As its label was then.
    pub spot: bool,
    /// Where the farm executes the forge's job itself: what every attempt reports with, sealed. Empty for
    /// a forge's own runner, whose attempts have a registration each.
    pub registration: Vec<u8>,
    /// Whose job it has, where the forge said so.
    pub job: Option<ForgeJob>,
    /// Steps of that job may have run.
    pub begun: bool,
}

record! { Hire { bridge, label, spot, registration, job, begun } }

/// What a forge says of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForgeJob {
    /// `OWNER/NAME`.
    pub repository: String,
    /// The forge's numbers of the workflow's run, and of its attempt.
    pub run: u64,
    pub attempt: u32,
    pub trust: Trust,
    /// Whose caches it reads, first those that it writes.
    pub refs: Vec<String>,
}

record! { ForgeJob { repository, run, attempt, trust, refs } }

/// What people are shown of a run from the beginning of its forge's job on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Title {
    pub name: String,
    /// The job's page at the forge.
    pub link: String,
}

record! { Title { name, link } }
