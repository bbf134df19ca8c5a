//! The agent's configuration.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use steading_cas::Store;
use steading_model::Resources;

use crate::actions::fetch::ActionSettings;
use crate::cluster::peers::PeerSettings;
use crate::exec::limits;
use crate::exec::uids;
use crate::network::NetworkSetting;
use crate::preemption::Preemption;
use crate::telemetry::Health;

/// Settings of one agent. There are no defaults here, because the embedding program can choose
/// better ones.
#[derive(Clone, Debug)]
pub struct Config {
    /// The agent's name, unique within the farm.
    pub name: String,
    pub pool: String,
    /// Whether the machine can be preempted.
    pub spot: bool,
    /// Labels that `runs-on` can select, in addition to `self-hosted` and the labels derived from
    /// the host.
    pub labels: Vec<String>,
    /// Which jobs this agent accepts.
    pub takes: steading_model::AcceptedJobs,
    /// Maximum number of concurrent jobs.
    pub slots: u32,
    /// Number of jobs to accept beyond `slots`, so that the next job is ready when a slot becomes
    /// free. Other agents cannot run a job that waits here, so use 0 unless this is the
    /// coordinator's only agent.
    pub leases_ahead: u32,
    pub resources: Resources,
    /// Directory for all of the agent's data, with mode 0700. Workspaces are under `work/`.
    pub data_dir: PathBuf,
    pub blobs: BlobsSetting,
    /// Settings for blob transfers between agents. `None` disables such transfers.
    pub sharing: Option<PeerSettings>,
    pub user: RunAs,
    pub isolation: IsolationSetting,
    /// Whether the directories of failed jobs are moved to `kept/` in the data directory instead of
    /// being deleted.
    pub keeps_failed: bool,
    /// The fraction of step cache hits, from 0 to 1, for which the step is executed anyway and its
    /// result is compared with the stored one.
    pub verify_cache_rate: f64,
    /// Descriptive properties of the machine, such as its zone and machine type.
    pub properties: BTreeMap<String, String>,
    /// Resource limits for jobs. `None` applies no limits, as on a developer's machine.
    pub limits: Option<limits::Setting>,
    /// Sources of preemption notices.
    pub preemption: Preemption,
    /// Time between a signal or preemption notice and the machine's shutdown, in milliseconds.
    /// `None` means [`LEAVE_WINDOW_MS_DEFAULT`], with one exception: after a signal, an agent on a
    /// non-spot machine also waits for jobs that cannot be retried.
    pub leave_window_ms: Option<u64>,
    pub containers: ContainersSetting,
    /// Maps lower-case runner labels to container images. A job that requests such a label runs its
    /// steps in the image, as if on a dedicated machine.
    pub images: BTreeMap<String, String>,
    /// Where actions are downloaded from, and which runtimes execute them.
    pub actions: ActionSettings,
    /// Reports the agent's readiness to health checks.
    pub health: Health,
    /// The command that re-executes this binary for hidden subcommands: the path of the executable,
    /// followed by any arguments that precede the subcommand.
    pub program: Vec<String>,
}

impl Config {
    /// Whether the agent has its own blob store, and must therefore manage free disk space itself.
    pub(crate) fn manages_disk_space(&self) -> bool {
        matches!(self.blobs, BlobsSetting::Own { .. })
    }
}

/// Default for [`Config::leave_window_ms`]. This is the grace period of an ordinary GKE pod on a
/// spot machine.
pub const LEAVE_WINDOW_MS_DEFAULT: u64 = 15_000;

/// Lock file, relative to the data directory, that a running agent holds.
pub(crate) const LOCK: &str = "work/LOCK";

/// How jobs are separated from each other and from the machine.
#[derive(Clone, Debug, Default)]
pub struct IsolationSetting {
    /// Whether each job gets its own processes, network and root, as far as the machine allows.
    pub enabled: bool,
    /// Whether steps may run the machine's own `sudo`, which rules out a user namespace.
    pub needs_host_sudo: bool,
    /// Directories of the machine that all jobs share.
    pub mounts: Vec<PathBuf>,
    pub network: NetworkSetting,
}

/// Whether jobs may use containers, and in which engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ContainersSetting {
    #[default]
    None,
    /// Jobs have unrestricted access to the machine's engine, which is equivalent to root access.
    HostEngine,
    /// Each job gets a private engine with the same permissions as its steps. Requires
    /// [`RunAs::PerSlotUid`].
    PrivateEngine,
    /// Like [`Self::PrivateEngine`] once the agent has run a container. Until then, the agent runs
    /// jobs without containers and reports no problem.
    PrivateEngineIfAvailable,
}

/// Where the agent stores blobs.
#[derive(Clone, Debug)]
pub enum BlobsSetting {
    /// In the agent's own store under the data directory, filled over the network.
    Own {
        /// Maximum size of the store on disk, in bytes.
        bytes_max: u64,
    },
    /// In the store of a coordinator that runs in the same process.
    Shared(Store),
}

/// The user that steps run as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunAs {
    /// The agent's user, with its home directory and environment. Suitable for a developer's
    /// machine and for agents whose jobs all trust each other.
    SelfUser,
    /// The agent's user, with a fresh home directory per job and a minimal environment. This makes
    /// a developer's machine behave like other agents.
    SelfInNewHome {
        /// Whether steps may use `sudo`. If false, `sudo` fails.
        sudo: bool,
    },
    /// A dedicated user per slot, with UID `base` plus the slot index. The user owns only the job's
    /// workspace. Requires root.
    PerSlotUid { base: u32 },
}

impl RunAs {
    /// Returns the UID and GID of steps in `slot`, or `None` if steps run as the agent's user.
    pub fn slot_user(self, slot: u32) -> Option<(u32, u32)> {
        match self {
            Self::SelfUser | Self::SelfInNewHome { .. } => None,
            Self::PerSlotUid { base } => Some((base + slot, base + slot)),
        }
    }

    /// Returns the number of usable slot indices for an agent with `count` concurrent slots. Spare
    /// indices replace slots that cannot be cleaned.
    pub(crate) fn indices(self, count: u32) -> u32 {
        match self {
            Self::SelfUser | Self::SelfInNewHome { .. } => u32::MAX,
            Self::PerSlotUid { base } => uids::locked_count(base, count),
        }
    }

    /// Returns the UIDs of the first `slots` slots. The range is empty if steps run as the agent's
    /// user.
    pub(crate) fn users(self, slots: u32) -> Range<u32> {
        match self {
            Self::SelfUser | Self::SelfInNewHome { .. } => 0..0,
            Self::PerSlotUid { base } => base..base.saturating_add(slots),
        }
    }
}
