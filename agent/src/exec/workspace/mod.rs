//! The directories of one job: the workspace, the temporary and home directories, the tool cache,
//! and the files shared with the agent. They are prepared before the job and cleaned after it.

mod clean_dirs;
mod confined_paths;
mod container_dirs;
mod gnupg_sockets;
mod layout;
mod legacy_links;
mod reset;
mod shared_files;
#[cfg(test)]
mod tests;

use std::fs;
use std::io;
use std::os::unix::fs::lchown;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use nix::unistd::geteuid;
use parking_lot::Mutex;
use steading_base::if_exists;
use steading_cas::Dir;

use clean_dirs::CleanDirs;
pub(crate) use confined_paths::leaves_workspace;
pub(crate) use container_dirs::DOCKER_ACTION_HOME;
pub use layout::StepPaths;
pub(crate) use layout::{
    CONSTANT_FILES, CONSTANT_HOME, CONSTANT_REAL_HOME, CONSTANT_ROOT, CONSTANT_TEMP,
    CONSTANT_TOOLS, CONSTANT_WORK, JOB_DIR,
};
use layout::{DEFAULT_NAME, PRIVATE, WORK, workspace_name};
pub(crate) use reset::StaleFiles;

use crate::exec::isolation::{Namespaces, View};
use crate::exec::uids::KEEPER;

/// Name of the shared file that holds the run's event payload.
pub(crate) const EVENT_FILE: &str = "event.json";

/// Name prefix of the shared files that hold a checkout's token.
pub(crate) const TOKEN_FILES: &str = "git-credentials-";

/// The directories in the job's home where tools install binaries.
const PROGRAMS: [&str; 2] = [".local/bin", ".cargo/bin"];

/// The directories of one job.
///
/// Steps may see the directories at other paths than the agent does. [`Workspace::step_paths`]
/// returns the steps' paths, and [`Workspace::host_path`] translates such a path for the agent.
#[derive(Clone, Debug)]
pub struct Workspace {
    root: PathBuf,
    /// The current name of the workspace on disk. Consecutive jobs in the slot share it.
    name: Arc<Mutex<String>>,
    /// The owner of the directories that steps may write to. `None` means the agent's user.
    user: Option<(u32, u32)>,
    /// The owner of the directories and files that steps must not change, even with `sudo`. `None`
    /// means the agent's user.
    keeper: Option<u32>,
    /// Whether the job has its own `HOME`.
    has_home: bool,
    /// Whether the steps run in a container.
    is_contained: bool,
    step_paths: StepPaths,
    /// The bind mounts, as in [`View::folders`].
    mounts: Vec<(PathBuf, PathBuf)>,
    /// The symlinks, as in [`View::links`].
    links: Vec<(PathBuf, PathBuf)>,
    namespaces: Option<Namespaces>,
    /// Number of steps that have had command files. It makes each step's file names unique.
    steps: Arc<AtomicU32>,
    /// Number of script files that must not be overwritten, because a step left a process running
    /// that may still read its script.
    scripts: Arc<AtomicU32>,
    /// Command files of an earlier step that no process has open. The next step reuses them under
    /// new names.
    spare: Arc<Mutex<Vec<String>>>,
    /// Tracks which directories are known to be clean. Consecutive jobs in the slot share it.
    clean_dirs: Arc<CleanDirs>,
    /// A file name prefix that keeps the files of concurrent steps apart.
    file_prefix: String,
}

impl Workspace {
    /// Creates the job's directories under `root`, and deletes anything that an earlier job left in
    /// them.
    ///
    /// If steps run as the agent's user, the directories are reused. On ext4, inode allocation
    /// skips recently freed inodes, so recreating the directories would cost more than a short job.
    /// A dedicated user always gets new directories, because an earlier job may have passed an open
    /// descriptor to another process or added permissions that the mode does not show.
    ///
    /// # Errors
    ///
    /// A file system operation failed.
    pub fn create(root: PathBuf, user: Option<(u32, u32)>) -> io::Result<Self> {
        // Unmount everything under `root` first, because mounted files do not belong to the job.
        steading_cas::detach_below(&root)?;
        let workspace = Self::new(root, user, Arc::new(Mutex::new(DEFAULT_NAME.to_owned())));
        workspace.reset(StaleFiles::Delete).map(|()| workspace)
    }

    /// Like `create`, after a job that ran in its own mount namespace. Such a job leaves no mounts
    /// to detach. The result does not hold that job's namespaces.
    pub(crate) fn create_again(&self, stale: StaleFiles) -> io::Result<Self> {
        let workspace = Self {
            spare: Arc::clone(&self.spare),
            clean_dirs: Arc::clone(&self.clean_dirs),
            ..Self::new(self.root.clone(), self.user, Arc::clone(&self.name))
        };
        workspace.reset(stale).map(|()| workspace)
    }

    fn new(root: PathBuf, user: Option<(u32, u32)>, name: Arc<Mutex<String>>) -> Self {
        let step_paths = StepPaths::below(&root, &*name.lock());
        Self {
            root,
            name,
            user,
            keeper: (user.is_some() && geteuid().is_root()).then_some(KEEPER),
            has_home: user.is_some(),
            is_contained: false,
            step_paths,
            mounts: Vec::new(),
            links: Vec::new(),
            namespaces: None,
            steps: Arc::default(),
            scripts: Arc::default(),
            spare: Arc::default(),
            clean_dirs: Arc::default(),
            file_prefix: String::new(),
        }
    }

    /// Deletes the job's files, and keeps the directories for the next job.
    ///
    /// # Errors
    ///
    /// A file system operation failed.
    pub fn clear(&self) -> io::Result<()> {
        steading_cas::detach_below(&self.root)?;
        self.reset(StaleFiles::Delete)
    }

    /// Names the workspace and its parent after `repository`, which is `OWNER/NAME` or empty. Call
    /// this before any process of the job starts.
    ///
    /// # Errors
    ///
    /// The directories cannot be renamed.
    pub fn for_repository(mut self, repository: &str) -> io::Result<Self> {
        let (old, new) = (self.name.lock().clone(), workspace_name(repository));
        if old != new {
            let work = self.root.join(WORK);
            if let Some((link, _)) = legacy_links::workspace_link(&old) {
                if_exists(fs::remove_file(work.join(link)))?;
            }
            fs::rename(work.join(&old), work.join(&new))?;
            self.name.lock().clone_from(&new);
            fs::rename(work.join(&new).join(&old), work.join(&new).join(&new))?;
            self.link_old_workspace(StaleFiles::Delete)?;
        }
        let root = if self.has_constant_paths() { Path::new(CONSTANT_ROOT) } else { &self.root };
        self.step_paths.workspace = StepPaths::below(root, new).workspace;
        Ok(self)
    }

    /// Adds the mounts for the steps' mount namespace. With `constant`, the directories appear at
    /// the same fixed paths on every machine. A job with its own `HOME` also gets a private `/tmp`
    /// and `/var/tmp`.
    #[must_use]
    pub fn with_mounts(mut self, constant: bool) -> Self {
        let (mut mounts, mut links) = (Vec::new(), Vec::new());
        if self.has_home {
            mounts.extend(PRIVATE.map(|(name, target)| (self.root.join(name), target.into())));
            if self.user.is_none() {
                mounts.extend(self.gnupg_mount().ok());
            }
        }
        let root = if constant { Path::new(CONSTANT_ROOT) } else { &self.root };
        self.step_paths = StepPaths::below(root, &*self.name.lock());
        if constant {
            mounts.push((self.root.clone(), CONSTANT_ROOT.into()));
            // Do not hide an existing home directory at that path, which may contain the user's
            // tools.
            if self.has_home && (self.user.is_some() || !Path::new(CONSTANT_HOME).exists()) {
                links.push((CONSTANT_HOME.into(), CONSTANT_REAL_HOME.into()));
                self.step_paths.home = CONSTANT_HOME.into();
            }
        }
        Self { mounts, links, ..self }
    }

    /// Returns the mounts for the steps' mount namespace, or `None` if steps use the machine's file
    /// system unchanged. The result does not depend on the repository.
    pub fn view(&self) -> Option<View> {
        (!self.mounts.is_empty()).then(|| View {
            job: self.root.clone(),
            folders: self.mounts.clone(),
            links: self.links.clone(),
            home: self.has_home.then(|| self.step_paths.home.clone()),
            user: self.user,
        })
    }

    /// Attaches the job's namespaces, so that the agent opens files as the job sees them. The
    /// result keeps the job's mounts alive, so do not keep it for the slot's next job.
    #[must_use]
    pub fn with_namespaces(self, namespaces: Namespaces) -> Self {
        Self { namespaces: Some(namespaces), ..self }
    }

    /// Returns the job's namespaces, or `None` if the job runs in the agent's.
    pub fn namespaces(&self) -> Option<&Namespaces> {
        self.namespaces.as_ref()
    }

    /// Whether steps see the job's directories at the fixed paths.
    pub(crate) fn has_constant_paths(&self) -> bool {
        self.step_paths.files == Path::new(CONSTANT_FILES)
    }

    /// Whether steps may be able to change the agent's files that they can reach. The job must then
    /// get no hard link to a file of the agent that outlives it.
    pub(crate) fn may_change_agent_files(&self) -> bool {
        let maps_agent = |namespaces: &Namespaces| {
            let map = fs::read_to_string(format!("/proc/{}/uid_map", namespaces.init()));
            // The second column holds the first ID of each range in the agent's namespace. An agent
            // with dedicated users is root, so only a range that starts at 0 contains its ID.
            map.ok()
                .is_none_or(|map| map.lines().any(|it| it.split_whitespace().nth(1) == Some("0")))
        };
        self.user.is_none() || self.namespaces().is_some_and(maps_agent)
    }

    /// Gives the job its own `HOME`, whichever user its steps run as.
    #[must_use]
    pub fn with_home(self) -> Self {
        Self { has_home: true, ..self }
    }

    /// Whether the job has its own `HOME`.
    pub fn has_home(&self) -> bool {
        self.has_home
    }

    /// Returns the directories in the job's home where tools install binaries. They are on `PATH`,
    /// as on GitHub's runners.
    pub fn user_bin_dirs(&self) -> Vec<String> {
        let home = self.has_home.then_some(&self.step_paths.home).into_iter();
        let programs = home.flat_map(|home| PROGRAMS.map(|folder| home.join(folder)));
        programs.map(|folder| folder.to_string_lossy().into_owned()).collect()
    }

    /// Returns the paths of the job's directories as steps see them.
    pub fn step_paths(&self) -> &StepPaths {
        &self.step_paths
    }

    /// Translates a path in the job's directories, as steps see it, to the agent's path. Other
    /// paths are returned unchanged. Symlinks that steps created are not resolved.
    pub fn host_path(&self, seen: &Path) -> PathBuf {
        if seen.starts_with(&self.root) {
            return seen.to_owned();
        }
        let rebase = |path: &Path, from: &Path, to: &Path| {
            let inside = path.strip_prefix(from).ok()?;
            Some(if inside.as_os_str().is_empty() { to.to_owned() } else { to.join(inside) })
        };
        let linked = self.links.iter().find_map(|(link, target)| rebase(seen, link, target));
        let path = linked.as_deref().unwrap_or(seen);
        let mounted = self.mounts.iter().find_map(|(source, target)| rebase(path, target, source));
        mounted.unwrap_or_else(|| seen.to_owned())
    }

    /// Returns a path through which the agent reaches what steps see at the absolute path `seen`,
    /// also outside the job's directories. Absolute symlinks in it still lead to the host's files,
    /// so use `job_file_access` if the job is not trusted.
    pub fn visible_path(&self, seen: &Path) -> PathBuf {
        let host = self.host_path(seen);
        // The private temporary directories can contain mounts that exist only for the job.
        let may_have_mounts = !seen.starts_with(&self.root)
            && (host == seen || PRIVATE.iter().any(|(_, target)| seen.starts_with(target)));
        match (self.namespaces(), seen.strip_prefix("/")) {
            (Some(namespaces), Ok(inside)) if may_have_mounts => {
                Path::new(&format!("/proc/{}/root", namespaces.init())).join(inside)
            }
            _ => host,
        }
    }

    /// Returns the directory that contains all of the job's directories.
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the agent's path of `GITHUB_WORKSPACE`.
    pub fn dir(&self) -> PathBuf {
        StepPaths::below(&self.root, &*self.name.lock()).workspace
    }

    /// Opens `GITHUB_WORKSPACE`, recreating it if a step deleted it.
    ///
    /// # Errors
    ///
    /// A file system operation failed.
    pub fn open(&self) -> io::Result<Dir> {
        let (work, inside) = (Dir::open(&self.root.join(WORK))?, self.path_in_work());
        work.beneath(&inside).or_else(|_| work.make_beneath(&inside, self.user))
    }

    /// Returns the UID and GID of steps, or `None` if they run as the agent's user.
    pub fn user(&self) -> Option<(u32, u32)> {
        self.user
    }

    /// Returns the owner for files that steps must not change even with `sudo`, or `None` for the
    /// agent's user.
    pub(crate) fn keeper(&self) -> Option<u32> {
        self.keeper
    }

    /// Makes the steps' user the owner of `path`, without following symlinks.
    ///
    /// # Errors
    ///
    /// The owner cannot be changed.
    pub fn chown_to_job_user(&self, path: &Path) -> io::Result<()> {
        match self.user {
            Some((uid, gid)) => lchown(path, Some(uid), Some(gid)),
            None => Ok(()),
        }
    }

    /// Returns the workspace's path relative to [`WORK`].
    fn path_in_work(&self) -> PathBuf {
        let name = self.name.lock();
        Path::new(&*name).join(&*name)
    }
}
