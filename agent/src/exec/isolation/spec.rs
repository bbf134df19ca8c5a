//! Describes the namespaces of one job. The agent sends the description to the job's supervisor.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::exec::uids::SUBORDINATES;

/// The namespaces that a job's processes run in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    /// A directory that the job cannot reach, for the writable layers and the control socket. It is
    /// created with the namespaces, and the agent deletes it after the job.
    pub dir: PathBuf,
    pub view: View,
    pub root: Root,
    /// Files to replace in the job's root, such as `/etc/hosts`, with their contents.
    pub files: Vec<(PathBuf, String)>,
    pub network: Network,
    /// Whether the job gets its own PID and IPC namespaces, and its own `/dev/shm`.
    pub own_processes: bool,
}

/// Where a job's own directories appear in its root.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The job's directory. It is also visible at its real path, which container engines use.
    pub job: PathBuf,
    /// Bind mounts of directories, files or sockets, as pairs of source and target.
    pub folders: Vec<(PathBuf, PathBuf)>,
    /// Symlinks, as pairs of path and target. They replace what the host has at those paths.
    pub links: Vec<(PathBuf, PathBuf)>,
    /// The home directory to put in `/etc/passwd`, for programs that ignore `HOME`, such as ssh and
    /// Java.
    pub home: Option<PathBuf>,
    /// The UID and GID of steps, or `None` for the agent's user.
    pub user: Option<(u32, u32)>,
}

/// What a job sees besides its own directories.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Root {
    /// The host's whole file system, with the permissions of the steps' user.
    Host {
        /// Directories in which the job's changes are discarded.
        overlays: Vec<PathBuf>,
    },
    /// A writable copy of the host's system directories, in which steps can use `sudo`.
    Disposable(DisposableRoot),
}

impl Default for Root {
    fn default() -> Self {
        Self::Host { overlays: Vec::new() }
    }
}

/// The host's files that make up a disposable root.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisposableRoot {
    pub ids: Ids,
    /// Directories that the job gets a copy of. A parent precedes the directories below it.
    pub layers: Vec<Layer>,
    /// Files that the host has mounted below those directories. They are read-only for the job.
    pub mounted_files: Vec<PathBuf>,
    /// The symlinks in the host's root directory, such as `/bin`, as pairs of path and target.
    pub links: Vec<(PathBuf, PathBuf)>,
    /// The devices that every user of the host may use.
    pub devices: Vec<PathBuf>,
}

/// One of the host's directories in a disposable root.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    pub path: PathBuf,
    /// A directory that is laid over the host's. It has an empty stand-in for each private entry.
    pub mask: PathBuf,
    /// Whether the mask covers every private entry. Otherwise the kernel has to hide the others.
    pub is_fully_masked: bool,
}

/// How the users in a disposable root map to the agent's users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ids {
    /// The job's users are the slot's subordinate IDs, starting at `first`. Root in the job owns
    /// nothing on the host.
    Subordinate { first: u32 },
    /// The job's system users are the agent's own. This is safe only if the agent itself runs in a
    /// user namespace, as in a pod.
    Pod,
    /// All users are the host's, for jobs that may control the host anyway.
    Host,
}

/// The network namespace of a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Network {
    /// The agent's network.
    #[default]
    Host,
    /// A new network. It has only a loopback interface until the agent connects it.
    Own,
    /// The network of the process with this ID. Requires root.
    Join(u32),
}

/// A directory in which a job's changes are discarded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overlay {
    /// The directory's path, which is the same for the job and on the host.
    pub path: PathBuf,
    /// The upper directory of the overlay file system, which holds the job's changes.
    pub changes: PathBuf,
}

impl Ids {
    /// Returns the agent's UID and GID for root in the job.
    pub(super) const fn root(self) -> u32 {
        match self {
            Self::Subordinate { first } => first + SUBORDINATES - 1,
            Self::Pod | Self::Host => 0,
        }
    }
}
