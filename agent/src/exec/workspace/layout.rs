//! The names of a job's directories, and the fixed paths at which steps see them.
//!
//! All directories are below one job directory, which is mounted at [`CONSTANT_ROOT`]. A single
//! mount is necessary because `rename` and hard links fail across mounts, even within one file
//! system. For the same reason, `HOME` is a symlink into that mount.

use std::path::{Path, PathBuf};

/// Name of the job's directory inside its slot's directory.
pub(crate) const JOB_DIR: &str = "job";

/// The directory that contains `NAME/NAME`, the workspace. The steps' user owns it, so that steps
/// can delete and recreate the workspace.
pub(super) const WORK: &str = "work";
pub(super) const TEMP: &str = "_temp";
pub(super) const HOME: &str = "home/runner";
pub(super) const FILES: &str = "files";
/// The tool cache. It persists across the slot's jobs if steps run as the agent's user.
pub(super) const TOOLS: &str = "_tool";
pub(super) const GNUPG: &str = "gnupg";
/// Subdirectory of [`FILES`] for downloaded actions, which steps may modify.
pub(super) const ACTIONS: &str = "_actions";

/// The private temporary directories of a job with its own home, each with the machine's directory
/// that it replaces.
pub(super) const PRIVATE: [(&str, &str); 2] = [("tmp", "/tmp"), ("var/tmp", "/var/tmp")];

/// The job's directory and its subdirectories that only hold other directories, each with its
/// entries.
pub(super) const PARENTS: [(&str, &[&str]); 3] = [
    ("", &[WORK, TEMP, FILES, TOOLS, GNUPG, "home", "tmp", "var"]),
    ("home", &["runner"]),
    ("var", &["tmp"]),
];

/// Fixed paths at which steps see the job's directories. They are the same on every machine.
pub(crate) const CONSTANT_ROOT: &str = "/runner";
pub(crate) const CONSTANT_WORK: &str = "/runner/work";
pub(crate) const CONSTANT_TEMP: &str = "/runner/_temp";
pub(crate) const CONSTANT_FILES: &str = "/runner/files";
pub(crate) const CONSTANT_TOOLS: &str = "/runner/_tool";
/// `HOME`, as on GitHub. It is a symlink to [`CONSTANT_REAL_HOME`].
pub(crate) const CONSTANT_HOME: &str = "/home/runner";
pub(crate) const CONSTANT_REAL_HOME: &str = "/runner/home/runner";

/// Name of the workspace if the job has no repository with a usable name.
pub(super) const DEFAULT_NAME: &str = "workspace";

/// Maximum length of the workspace's name, in bytes. GitHub has the same limit for repositories.
const NAME_BYTES_MAX: usize = 100;

/// The paths of a job's directories as its steps see them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepPaths {
    /// `GITHUB_WORKSPACE`.
    pub workspace: PathBuf,
    /// `RUNNER_TEMP`.
    pub temp: PathBuf,
    /// `HOME`, if the job has its own.
    pub home: PathBuf,
    /// The directory of files shared with the agent: scripts, the event payload, and command files
    /// such as `GITHUB_ENV`.
    pub files: PathBuf,
    /// `RUNNER_TOOL_CACHE`.
    pub tools: PathBuf,
}

impl StepPaths {
    /// Returns the real paths below the job directory `root`, for a workspace called `name`.
    pub(crate) fn below(root: &Path, name: impl AsRef<Path>) -> Self {
        Self {
            workspace: root.join(WORK).join(&name).join(&name),
            temp: root.join(TEMP),
            home: root.join(HOME),
            files: root.join(FILES),
            tools: root.join(TOOLS),
        }
    }
}

/// Returns the workspace's name for the repository `OWNER/NAME`. Like GitHub, this replaces unusual
/// characters with hyphens.
pub(super) fn workspace_name(repository: &str) -> String {
    let name = repository.rsplit('/').next().unwrap_or_default();
    if matches!(name, "" | "." | "..") {
        return DEFAULT_NAME.to_owned();
    }
    let safe = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '-' };
    name.chars().map(safe).take(NAME_BYTES_MAX).collect()
}
