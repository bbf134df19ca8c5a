//! The directories of one job: the workspace, the temporary and home directories, the tool cache,
//! and the files shared with the agent. They are prepared before the job and cleaned after it.

mod clean_dirs;
mod confined_paths;
mod container_dirs;
mod developer_state;
mod shared_files;
#[cfg(test)]
mod tests;

use std::env;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown, lchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, LazyLock};

use nix::unistd::{getegid, geteuid};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use steading_base::if_exists;
use steading_cas::{Dir, remove_tree};

use clean_dirs::CleanDirs;
pub(crate) use confined_paths::leaves_workspace;
pub(crate) use developer_state::RUSTUP_SETTINGS;

pub(crate) use container_dirs::DOCKER_ACTION_HOME;

use crate::exec::mount_namespace::{Home, View};
use crate::sandbox;

/// Name of the shared file that holds the run's event payload.
pub(crate) const EVENT_FILE: &str = "event.json";

/// Mode of the directories that steps may write to.
const DIR_MODE: u32 = 0o755;

/// The directories of one job.
///
/// Steps may see the directories at other paths than the agent does. [`Workspace::step_paths`]
/// returns the steps' paths, and [`Workspace::host_path`] translates such a path for the agent.
#[derive(Clone, Debug)]
pub struct Workspace {
    root: PathBuf,
    /// The owner of all directories except the root and the shared files. `None` means the agent's
    /// user.
    user: Option<(u32, u32)>,
    /// Whether the job has its own `HOME`.
    has_home: bool,
    /// Whether the steps run in a container.
    is_contained: bool,
    step_paths: StepPaths,
    /// The bind mounts, as in [`View::folders`].
    mounts: Vec<(PathBuf, PathBuf)>,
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

/// How to handle files that the previous job left behind. Deleting them can be slow.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StaleFiles {
    Delete,
    /// Fail with [`io::ErrorKind::WouldBlock`] if there are any such files.
    FailIfPresent,
}

impl StaleFiles {
    fn remove(self, remove: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        match self {
            Self::Delete => remove(),
            Self::FailIfPresent => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

/// Subdirectories of the job's directory. The steps' user also owns the workspace's parent, so that
/// steps can delete and recreate the workspace.
const WORKSPACE_PARENT: &str = "w";
const NAME: &str = "w";
const DIR: &str = "w/w";
const TEMP: &str = "t";
const HOME: &str = "h";
const FILES: &str = "c";
/// Directory for downloaded actions, which steps may modify.
const ACTIONS: &str = "_actions";
/// The tool cache. It persists across the slot's jobs if steps run as the agent's user.
const TOOLS: &str = "tools";
/// The tool cache is emptied when it holds more than this many tool versions.
const TOOLS_MAX: usize = 50;
/// The private temporary directories of a job with its own home, each with the machine's directory
/// that it replaces.
const PRIVATE: [(&str, &str); 2] = [("tmp", "/tmp"), ("vartmp", "/var/tmp")];

const PROGRAMS: [&str; 2] = [".local/bin", ".cargo/bin"];

/// Fixed paths at which steps see the job's directories. They are the same for every job on every
/// machine.
const CONSTANT_WORKSPACE: &str = sandbox::WORKSPACE;
/// Mount the workspace's parent instead of the workspace, because steps may delete the workspace
/// and a mount point cannot be deleted.
pub(crate) const CONSTANT_WORKSPACE_PARENT: &str = "/runner/work";
pub(crate) const CONSTANT_TEMP: &str = "/runner/temp";
const CONSTANT_HOME: &str = sandbox::HOME;
const CONSTANT_FILES: &str = "/runner/files";
pub(crate) const CONSTANT_TOOLS: &str = "/runner/tools";

/// Name prefix of the shared files that hold a checkout's token.
pub(crate) const TOKEN_FILES: &str = "git-credentials-";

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
        let workspace = Self::of(root, user);
        workspace.renew(StaleFiles::Delete).map(|()| workspace)
    }

    /// Like `create`, after a job that ran in its own mount namespace. Such a job leaves no mounts
    /// to detach.
    pub(crate) fn create_again(&self, left: StaleFiles) -> io::Result<Self> {
        let (spare, cleared) = (Arc::clone(&self.spare), Arc::clone(&self.clean_dirs));
        let workspace =
            Self { spare, clean_dirs: cleared, ..Self::of(self.root.clone(), self.user) };
        workspace.renew(left).map(|()| workspace)
    }

    fn of(root: PathBuf, user: Option<(u32, u32)>) -> Self {
        let seen = StepPaths {
            workspace: root.join(DIR),
            temp: root.join(TEMP),
            home: root.join(HOME),
            files: root.join(FILES),
            tools: root.join(TOOLS),
        };
        let (has_home, is_contained) = (user.is_some(), false);
        let (shown, steps, scripts, spare, cleared, mark) = Default::default();
        Self {
            root,
            user,
            has_home,
            is_contained,
            step_paths: seen,
            mounts: shown,
            steps,
            scripts,
            spare,
            clean_dirs: cleared,
            file_prefix: mark,
        }
    }

    /// Deletes the job's files, and keeps the directories for the next job.
    ///
    /// # Errors
    ///
    /// A file system operation failed.
    pub fn clear(&self) -> io::Result<()> {
        steading_cas::detach_below(&self.root)?;
        self.renew(StaleFiles::Delete)
    }

    fn renew(&self, left: StaleFiles) -> io::Result<()> {
        // The steps' user can traverse the root and the shared directory, but not modify them.
        // Other users cannot enter, whatever modes the job sets inside.
        let (mode, inner) = if self.user.is_some() { (0o710, 0o711) } else { (0o700, 0o700) };
        let files = self.root.join(FILES);
        let is_changed = |it: fs::Metadata| it.is_dir() && !self.is_reusable(&files, &it, inner);
        if self.user.is_some() || fs::symlink_metadata(&files).is_ok_and(is_changed) {
            left.remove(|| remove_tree(&files))?;
        }
        for (folder, mode) in [(&self.root, mode), (&files, inner)] {
            let is_so = |it: fs::Metadata| it.is_dir() && it.mode() & 0o7777 == mode;
            if !fs::symlink_metadata(folder).is_ok_and(is_so) {
                DirBuilder::new().recursive(true).mode(mode).create(folder)?;
                fs::set_permissions(folder, Permissions::from_mode(mode))?;
            }
        }
        match self.user {
            Some((_, group)) => chown(&self.root, None, Some(group))?,
            None => self.clear_shared(left)?,
        }
        self.writable_dirs()
            .try_for_each(|(folder, mode, kept)| self.reset_dir(&folder, mode, kept, left))?;
        if self.user.is_none() {
            let tools = &self.root.join(TOOLS);
            match fs::symlink_metadata(tools) {
                // A symlink points to a user's own tools, which the agent must not delete.
                Ok(meta) if meta.is_symlink() && tools.is_dir() => return Ok(()),
                Ok(meta) if !meta.is_dir() => {
                    fs::remove_file(tools).and_then(|()| fs::create_dir(tools))?
                }
                Ok(meta) if meta.mode() & 0o700 != 0o700 => {
                    fs::set_permissions(tools, Permissions::from_mode(meta.mode() | 0o700))?;
                }
                Ok(_) => (),
                Err(_) => DirBuilder::new().recursive(true).create(tools)?,
            }
            return if exceeds_tool_limit(tools) {
                left.remove(|| Dir::open_nofollow(tools)?.clear())
            } else {
                Ok(())
            };
        }
        Ok(())
    }

    /// Empties the directories without recreating them, which is about 100 times cheaper. This is
    /// safe only if no job process has had access to them.
    pub(crate) fn empty(&self) -> io::Result<()> {
        self.clear_shared(StaleFiles::Delete)?;
        self.writable_dirs()
            .try_for_each(|(folder, _, kept)| Dir::open_nofollow(&folder)?.clear_except(kept))
    }

    /// Lists the directories that steps may write to. Each comes with its mode and the name of the
    /// subdirectory to keep when it is emptied.
    fn writable_dirs(&self) -> impl Iterator<Item = (PathBuf, u32, &str)> {
        let tools = self.user.map(|_| (TOOLS, ""));
        let own =
            [(WORKSPACE_PARENT, NAME), (DIR, ""), (TEMP, ""), (HOME, "")].into_iter().chain(tools);
        let own = own.map(|(folder, kept)| (self.root.join(folder), DIR_MODE, kept));
        own.chain(PRIVATE.iter().flat_map(|(folder, at)| self.private(folder, at)))
    }

    /// Returns the [`Self::writable_dirs`] entries for the private directory that replaces the
    /// machine's directory `at`, such as `/tmp`.
    ///
    /// If the job's directory lies under `at`, it is mounted inside the private directory. The
    /// directories leading to that mount point are then listed too, so that cleanup keeps them and
    /// the next job can reuse the mounts.
    fn private(&self, folder: &str, at: &str) -> Vec<(PathBuf, u32, &str)> {
        let way = self.root.strip_prefix(at).ok().and_then(Path::to_str);
        let way = way.filter(|_| self.user.is_none()).into_iter().flat_map(|way| way.split('/'));
        let (mut all, mut folder, mut mode) = (Vec::new(), self.root.join(folder), 0o1777);
        for next in way.chain([""]) {
            all.push((folder.clone(), mode, next));
            (folder, mode) = (folder.join(next), 0o711);
        }
        all
    }

    /// If the job's directory lies under `/tmp`, returns the name of the entry in the job's private
    /// `/tmp` that leads to its mount point. Returns `None` if the entry contains anything else.
    pub(crate) fn mount_path_in_tmp(&self) -> Option<&str> {
        let (folder, at) = PRIVATE[0];
        let way = self.root.strip_prefix(at).ok()?;
        let folders = way.ancestors().filter(|folder| *folder != Path::new(""));
        for (above, folder) in folders.map(|it| self.root.join(folder).join(it)).enumerate() {
            // The innermost directory must be empty, and every other one must have exactly one
            // entry.
            if Dir::open_nofollow(&folder).ok()?.entries().ok()?.len() != above.min(1) {
                return None;
            }
        }
        way.iter().next()?.to_str()
    }

    /// Ensures that `path` is a directory of the steps' user that is empty except for the entry
    /// `kept`.
    fn reset_dir(&self, path: &Path, mode: u32, kept: &str, left: StaleFiles) -> io::Result<()> {
        match if_exists(fs::symlink_metadata(path))? {
            Some(meta) if self.clean_dirs.is_clean(path, &meta) => return Ok(()),
            Some(meta) if self.is_reusable(path, &meta, mode) => {
                let folder = Dir::open(path)?;
                if !folder.has_only(kept) {
                    return left.remove(|| folder.clear_except(kept));
                }
                self.clean_dirs.record(&folder, &meta);
                return Ok(());
            }
            Some(_) => left.remove(|| remove_tree(path))?,
            None => (),
        }
        DirBuilder::new().mode(mode).create(path)?;
        // Set the mode explicitly, because the agent's umask may have restricted it.
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        self.chown_to_job_user(path)
    }

    /// Whether the directory's owner, mode and attributes are unchanged, so that it can be reused.
    fn is_reusable(&self, path: &Path, meta: &fs::Metadata, mode: u32) -> bool {
        // Check the owner, because the directory may have been given to a container's user.
        let is_same =
            is_own(meta.uid(), meta.gid()) && meta.is_dir() && meta.mode() & 0o7777 == mode;
        self.user.is_none() && is_same && !has_attributes(path) && !is_locked(path)
    }

    /// Adds the mounts for the steps' mount namespace. With `constant`, the directories appear at
    /// the same fixed paths on every machine. A job with its own `HOME` also gets a private `/tmp`
    /// and `/var/tmp`.
    #[must_use]
    pub fn with_mounts(mut self, constant: bool) -> Self {
        let mut shown = Vec::new();
        if self.has_home {
            // Do not hide a temporary directory that contains tools on the developer's `PATH`.
            let path =
                self.user.is_none().then(|| env::var_os("PATH")).flatten().unwrap_or_default();
            let is_free = |at: &str| {
                !env::split_paths(&path).any(|entry| entry.starts_with(at) && entry.exists())
            };
            let free = PRIVATE.iter().filter(|(_, at)| is_free(at));
            shown.extend(free.map(|(folder, at)| (self.root.join(folder), PathBuf::from(at))));
            if self.user.is_none() {
                let is_hidden = |at: &Path, by: &[(PathBuf, PathBuf)]| {
                    by.iter().any(|it| at.starts_with(&it.1))
                };
                let own = self.developer_state_mounts().into_iter();
                let own = Vec::from_iter(own.filter(|(_, at)| !is_hidden(at, &shown)));
                shown.extend(own);
            }
        }
        if constant {
            let seen = &mut self.step_paths;
            seen.workspace = PathBuf::from(CONSTANT_WORKSPACE);
            shown
                .push((self.root.join(WORKSPACE_PARENT), PathBuf::from(CONSTANT_WORKSPACE_PARENT)));
            let places = [
                (&mut seen.temp, CONSTANT_TEMP),
                (&mut seen.files, CONSTANT_FILES),
                (&mut seen.tools, CONSTANT_TOOLS),
            ];
            // Do not mount over an existing home directory at that path, which may contain the
            // user's tools.
            let hides = self.user.is_none() && Path::new(CONSTANT_HOME).exists();
            let home = (self.has_home && !hides).then_some((&mut seen.home, CONSTANT_HOME));
            shown.extend(places.into_iter().chain(home).map(|(folder, at)| {
                let at = PathBuf::from(at);
                (std::mem::replace(folder, at.clone()), at)
            }));
        }
        self.mounts = shown;
        self
    }

    /// Returns the mounts for the steps' mount namespace, or `None` if steps use the machine's file
    /// system unchanged.
    pub fn view(&self) -> Option<View> {
        let (job, folders, memory) = (self.root.clone(), self.mounts.clone(), self.user.is_some());
        let home =
            self.has_home.then(|| Home { path: self.step_paths.home.clone(), user: self.user });
        (!folders.is_empty()).then_some(View { job, folders, memory, home })
    }

    /// Returns the paths of the workspace, temporary, home and tool directories under `root`.
    pub(crate) fn main_dirs(root: &Path) -> [PathBuf; 4] {
        [DIR, TEMP, HOME, TOOLS].map(|name| root.join(name))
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

    /// Returns the job's private directories other than the workspace, as steps see them.
    pub fn private_dirs(&self) -> Vec<PathBuf> {
        let StepPaths { temp, home, files, tools, .. } = &self.step_paths;
        let home = self.has_home.then_some(home);
        let private = PRIVATE.map(|(_, at)| PathBuf::from(at));
        let private = private.into_iter().filter(|at| self.host_path(at) != *at);
        [temp, tools, files].into_iter().chain(home).cloned().chain(private).collect()
    }

    /// Returns the paths of the job's directories as steps see them.
    pub fn step_paths(&self) -> &StepPaths {
        &self.step_paths
    }

    /// Translates a path that steps see to the agent's path. Symlinks are not resolved.
    pub fn host_path(&self, seen: &Path) -> PathBuf {
        let places = self.mounts.iter().filter(|_| !seen.starts_with(&self.root));
        let found = places.filter_map(|(folder, at)| Some((folder, seen.strip_prefix(at).ok()?)));
        match found.min_by_key(|(_, inside)| inside.as_os_str().len()) {
            Some((folder, inside)) if inside.as_os_str().is_empty() => folder.clone(),
            Some((folder, inside)) => folder.join(inside),
            None => seen.to_owned(),
        }
    }

    /// Returns the directory that contains all of the job's directories.
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the agent's path of `GITHUB_WORKSPACE`.
    pub fn dir(&self) -> PathBuf {
        self.root.join(DIR)
    }

    /// Opens `GITHUB_WORKSPACE`, recreating it if a step deleted it.
    ///
    /// # Errors
    ///
    /// A file system operation failed.
    pub fn open(&self) -> io::Result<Dir> {
        let (above, name) = (Dir::open(&self.root.join(WORKSPACE_PARENT))?, Path::new(NAME));
        above.beneath(name).or_else(|_| above.make_beneath(name, self.user))
    }

    /// Returns the UID and GID of steps, or `None` if they run as the agent's user.
    pub fn user(&self) -> Option<(u32, u32)> {
        self.user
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
}

/// Whether these are the effective UID and GID of this process.
fn is_own(user: u32, group: u32) -> bool {
    static OWN: LazyLock<(u32, u32)> = LazyLock::new(|| (geteuid().as_raw(), getegid().as_raw()));
    (user, group) == *OWN
}

/// The attributes set by `chattr +i` and `chattr +a`, which prevent ordinary writes.
const LOCKED: StatxAttributes = StatxAttributes::IMMUTABLE.union(StatxAttributes::APPEND);

fn is_locked(folder: &Path) -> bool {
    let about = statx(CWD, folder, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty());
    about.is_ok_and(|it| it.stx_attributes.intersects(LOCKED))
}

/// Whether the tool cache holds more tool versions than the limit.
fn exceeds_tool_limit(tools: &Path) -> bool {
    let of = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
    of(tools).flat_map(|tool| of(&tool.path())).count() > TOOLS_MAX
}

/// Whether the path has extended attributes other than security labels. For example, `setfacl -d`
/// sets one that affects the mode of every new file.
fn has_attributes(folder: &Path) -> bool {
    let mut names = [0; 256];
    match rustix::fs::llistxattr(folder, &mut names[..]) {
        Ok(length) => names[..length]
            .split(|byte| *byte == 0)
            .any(|name| !name.is_empty() && !name.starts_with(b"security.")),
        Err(errno) => errno != rustix::io::Errno::OPNOTSUPP,
    }
}
