//! What an agent is told by whoever starts it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use steading_cas::Store;
use steading_model::Resources;

use crate::limits;
use crate::observed::Health;
use crate::peers::Sharing;
use crate::preemption::Preemption;
use crate::uids;
use crate::uses::ActionSettings;

/// One agent. All required: whoever composes the process knows better defaults.
#[derive(Clone, Debug)]
pub struct Config {
    /// Unique in the cluster.
    pub name: String,
    pub pool: String,
    /// Its machine may be taken away.
    pub spot: bool,
    /// What `runs-on` may ask for, besides `self-hosted` and the host's own.
    pub labels: Vec<String>,
    /// Whose jobs.
    pub takes: steading_model::Takes,
    /// Jobs that it runs at once.
    pub slots: u32,
    /// Leases that it takes besides, to have the next job at hand when a slot frees. What
    /// it holds so, another agent cannot have: 0, unless it is its coordinator's only one.
    pub leases_ahead: u32,
    pub resources: Resources,
    /// Everything it keeps; mode 0700. Workspaces are under `work/`.
    pub data_dir: PathBuf,
    pub blobs: BlobsSetting,
    /// None: it has nothing to do with other agents.
    pub sharing: Option<Sharing>,
    pub user: RunAs,
    /// The folders of failed jobs are moved to `kept/` in the data folder, not removed.
    pub keeps_failed: bool,
    /// Zone, machine type, and what else is to be known of the machine.
    pub properties: BTreeMap<String, String>,
    /// What jobs are held to; none: nothing, as on a person's own machine.
    pub limits: Option<limits::Setting>,
    /// Who says that the machine is about to go.
    pub preemption: Preemption,
    /// How long the machine remains after a signal or a preemption notice, in milliseconds. With
    /// `None`, the window is [`LEAVE_WINDOW_MS_DEFAULT`], and an on-demand agent that was only
    /// signalled also waits for the jobs that cannot be repeated.
    pub leave_window_ms: Option<u64>,
    pub containers: ContainersSetting,
    /// Images that stand for labels, in lower case: the steps of a job that asks for one run there,
    /// as on a machine of its own.
    pub images: BTreeMap<String, String>,
    /// Where actions come from, and what runs them.
    pub actions: ActionSettings,
    /// Tells those who watch whether it takes jobs.
    pub health: Health,
    /// How this program is started again for its hidden sub-commands: the path of the
    /// current executable, and arguments before the sub-command if it wants any.
    pub program: Vec<String>,
}

impl Config {
    /// It serves others, with a store and a disk that nobody else looks after.
    pub(crate) fn keeps_room(&self) -> bool {
        matches!(self.blobs, BlobsSetting::Own { .. })
    }
}

/// [`Config::leave_window_ms`] where nothing else is known: what an ordinary pod of GKE
/// gets on a spot machine.
pub const LEAVE_WINDOW_MS_DEFAULT: u64 = 15_000;

/// What an agent holds locked in its data folder while it runs.
pub(crate) const LOCK: &str = "work/LOCK";

/// Whether jobs may have containers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ContainersSetting {
    #[default]
    None,
    /// From the machine's engine, with which they can do what they like: it is as good as root.
    OfMachine,
    /// From an engine that each job has to itself and that may do what its steps may. Wants
    /// [`RunAs::PerSlotUid`].
    OfJob,
}

/// Where blobs are.
#[derive(Clone, Debug)]
pub enum BlobsSetting {
    /// In a store of its own under the data directory, filled over the wire.
    Own {
        /// What it may take on disk, bytes.
        bytes_max: u64,
    },
    /// In the coordinator's own store, in the same process.
    Shared(Store),
}

/// Who steps run as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunAs {
    /// The agent's own user, with its home and its environment: for a person's own
    /// machine, and for agents that serve one trust scope.
    SelfUser,
    /// The agent's own user in a home of the job's own, with a short environment: a person's
    /// machine then behaves as others do.
    SelfInNewHome {
        /// `sudo` does what it says; else it refuses.
        sudo: bool,
    },
    /// A user of its own for each slot, `base` for slot 0 and so on, which owns the
    /// job's workspace and nothing else. Needs root.
    PerSlotUid { base: u32 },
}

impl RunAs {
    /// User and group of the steps in `slot`; none: the agent's own.
    pub fn of_slot(self, slot: u32) -> Option<(u32, u32)> {
        match self {
            Self::SelfUser | Self::SelfInNewHome { .. } => None,
            Self::PerSlotUid { base } => Some((base + slot, base + slot)),
        }
    }

    /// How many slots there can be over all, for an agent that has `count` at once: one that
    /// cannot be cleaned is replaced by a new one.
    pub(crate) fn indices(self, count: u32) -> u32 {
        match self {
            Self::SelfUser | Self::SelfInNewHome { .. } => u32::MAX,
            Self::PerSlotUid { base } => uids::held(base, count),
        }
    }

    /// Users of so many slots; none that is the agent's own.
    pub(crate) fn users(self, slots: u32) -> Range<u32> {
        match self {
            Self::SelfUser | Self::SelfInNewHome { .. } => 0..0,
            Self::PerSlotUid { base } => base..base.saturating_add(slots),
        }
    }
}
