//! The folders of a job whose steps run in a container.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _, chown, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::unistd::{getegid, geteuid};

use super::{ABOVE, EVENT_FILE, FILES, FOLDER_MODE, HOME, TEMP, Workspace};

/// What GitHub's runner calls that in RUNNER_TEMP.
pub(crate) const HOME_OF_IMAGES: &str = "_github_home";

impl Workspace {
    /// The same folders, which nobody has used yet, for steps in a container that run as this user
    /// there; none: as root. They have tools of their own: the machine's may be links to what the
    /// container lacks.
    ///
    /// # Errors
    ///
    /// What the file system says.
    pub(crate) fn for_container(mut self, user: Option<(u32, u32)>) -> io::Result<Self> {
        (self.user, self.has_home, self.is_contained) = (user, true, true);
        self.seen.tools = self.seen.temp.join("_tools");
        let (owner, group) = user.unwrap_or((geteuid().as_raw(), getegid().as_raw()));
        let (mode, inner) = (if user.is_some() { 0o710 } else { 0o700 }, 0o711);
        for (folder, mode) in [(self.root.clone(), mode), (self.root.join(FILES), inner)] {
            fs::set_permissions(folder, Permissions::from_mode(mode))?;
        }
        chown(&self.root, None, Some(group))?;
        for (folder, mode, _) in self.of_steps() {
            match DirBuilder::new().mode(mode).create(&folder) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => (),
                made => made?,
            }
            lchown(folder, Some(owner), Some(group))?;
        }
        self.make_folder(&self.seen.tools)?;
        // There the steps have this home, too.
        match symlink(self.root.join(HOME), self.root.join(TEMP).join(HOME_OF_IMAGES)) {
            // The engine has made it for a volume.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(self),
            linked => linked.map(|()| self),
        }
    }

    /// HOME of actions that are images, as steps call it. As on GitHub it is the steps' own only where
    /// these run in a container: what such an action sets up for git does not reach the machine's.
    pub(crate) fn home_of_images(&self) -> PathBuf {
        match self.is_contained {
            true => self.seen.home.clone(),
            false => self.seen.temp.join(HOME_OF_IMAGES),
        }
    }

    /// Where those actions have the event, and may write.
    pub(crate) fn workflow_of_images(&self) -> PathBuf {
        self.seen.temp.join("_github_workflow")
    }

    /// Makes these two. The event is written anew: an earlier action may have changed it.
    pub(crate) fn make_ready_for_image(&self) -> io::Result<()> {
        // For any user of an image, whatever the agent's umask is. One that a step made stays as it is.
        let open = |path: &Path| {
            self.folder(path).or_else(|_| {
                let made = self.make_folder(path)?;
                fs::set_permissions(made.place(), Permissions::from_mode(FOLDER_MODE))
                    .map(|()| made)
            })
        };
        let (home, folder) = (open(&self.home_of_images()), open(&self.workflow_of_images())?);
        self.replace_in(&folder, EVENT_FILE, &self.event()?)?;
        home.map(drop)
    }

    /// Writes a file that all may read into a folder of the job's, at once: a step in the background may be reading it.
    pub(crate) fn replace_in(
        &self,
        folder: &steading_cas::Dir,
        name: &str,
        bytes: &[u8],
    ) -> io::Result<()> {
        let new = self.own_file(&format!("{name}.new"));
        folder.remove(&new)?;
        let mut file = File::create_new(folder.place().join(&new))?;
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.write_all(bytes)?;
        fs::rename(folder.place().join(new), folder.place().join(name))
    }

    /// The folders that containers see: first the one that is the agent's own.
    pub(crate) fn for_containers(&self) -> [PathBuf; 4] {
        [FILES, ABOVE, TEMP, HOME].map(|folder| self.root.join(folder))
    }

    /// Lets others find their files among those of the steps, if the job lets them in at all.
    pub(crate) fn open_files(&self) -> io::Result<()> {
        fs::set_permissions(self.root.join(FILES), Permissions::from_mode(0o711))
    }
}
