//! Prepares a job's directories for job containers and Docker actions.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{PermissionsExt as _, fchown, symlink};
use std::path::{Path, PathBuf};

use nix::unistd::{getegid, geteuid};

use super::layout::{FILES, HOME, TEMP, TOOLS, WORK};
use super::reset::DIR_MODE;
use super::{EVENT_FILE, Workspace};

/// The name that GitHub's runner gives to the home directory of containers, under `RUNNER_TEMP`.
pub(crate) const DOCKER_ACTION_HOME: &str = "_github_home";

impl Workspace {
    /// Adapts unused directories for steps that run in a container as `user`, or as root if `None`.
    ///
    /// The job gets its own tool cache, because the machine's cache may link to files that the
    /// container lacks.
    ///
    /// # Errors
    ///
    /// A file system operation failed.
    pub(crate) fn for_container(mut self, user: Option<(u32, u32)>) -> io::Result<Self> {
        (self.user, self.has_home, self.is_contained) = (user, true, true);
        self.step_paths.tools = self.step_paths.temp.join("_tools");
        let (owner, group) = user.unwrap_or((geteuid().as_raw(), getegid().as_raw()));
        self.restrict_access()?;
        self.make_shared_dir_traversable()?;
        let unused = self.root.join(TOOLS);
        for dir in self.writable_dirs().iter().filter(|dir| dir.path != unused) {
            // Use a confined handle, because a service may already have access to the directories.
            fchown(self.create_dir(&dir.path)?, Some(owner), Some(group))?;
        }
        self.create_dir(&self.step_paths.tools)?;
        // In a job container, steps and Docker actions share one home directory.
        match symlink(self.root.join(HOME), self.root.join(TEMP).join(DOCKER_ACTION_HOME)) {
            // The engine has already created the directory for a volume.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(self),
            linked => linked.map(|()| self),
        }
    }

    /// Returns the `HOME` of Docker actions, as steps see it. As on GitHub, steps share this home
    /// only if they run in a container. An action's Git configuration therefore does not affect
    /// steps on the host.
    pub(crate) fn docker_action_home(&self) -> PathBuf {
        match self.is_contained {
            true => self.step_paths.home.clone(),
            false => self.step_paths.temp.join(DOCKER_ACTION_HOME),
        }
    }

    /// Returns the writable directory in which Docker actions find the event payload.
    pub(crate) fn docker_action_workflow_dir(&self) -> PathBuf {
        self.step_paths.temp.join("_github_workflow")
    }

    /// Creates the home and workflow directories of Docker actions. The event payload is rewritten,
    /// because an earlier action may have changed it.
    pub(crate) fn prepare_for_docker_action(&self) -> io::Result<()> {
        // Make a new directory accessible to any container user, regardless of the agent's umask. A
        // directory that a step created is left unchanged.
        let open = |path: &Path| {
            self.open_dir(path).or_else(|_| {
                let made = self.create_dir(path)?;
                fs::set_permissions(made.fd_path(), Permissions::from_mode(DIR_MODE)).map(|()| made)
            })
        };
        let (home, folder) =
            (open(&self.docker_action_home()), open(&self.docker_action_workflow_dir())?);
        self.replace_in(&folder, EVENT_FILE, &self.event()?)?;
        home.map(drop)
    }

    /// Writes a world-readable file into one of the job's directories. The write is atomic, because
    /// a background step may be reading the file.
    pub(crate) fn replace_in(
        &self,
        folder: &steading_cas::Dir,
        name: &str,
        bytes: &[u8],
    ) -> io::Result<()> {
        let new = self.own_file(&format!("{name}.new"));
        folder.remove(&new)?;
        let mut file = File::create_new(folder.fd_path().join(&new))?;
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.write_all(bytes)?;
        fs::rename(folder.fd_path().join(new), folder.fd_path().join(name))
    }

    /// Returns the directories that containers mount. Steps cannot replace any of them, and cannot
    /// write to the first one.
    pub(crate) fn container_mount_dirs(&self) -> [PathBuf; 4] {
        [FILES, WORK, TEMP, HOME].map(|folder| self.root.join(folder))
    }

    /// Lets other users traverse the shared directory. They still need access to the job's root.
    pub(crate) fn make_shared_dir_traversable(&self) -> io::Result<()> {
        fs::set_permissions(self.root.join(FILES), Permissions::from_mode(0o711))
    }
}
