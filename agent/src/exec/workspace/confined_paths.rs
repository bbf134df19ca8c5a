//! Opens directories that steps specify, without letting a path or symlink escape the job's
//! directories.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use steading_cas::Dir;

use super::Workspace;
use super::layout::{ACTIONS, FILES, WORK};

impl Workspace {
    /// Opens a directory on behalf of a step. `path` is relative to the workspace, or absolute as
    /// the step sees it.
    ///
    /// If the job has a dedicated user, the path and all symlinks in it must stay within the job's
    /// directories, because the agent must not read files that the job cannot. The handle keeps
    /// referring to the same directory even if a background process renames it.
    ///
    /// # Errors
    ///
    /// The directory cannot be opened. [`leaves_workspace`] identifies the error for a path that
    /// escapes.
    pub fn open_dir(&self, path: &Path) -> io::Result<Dir> {
        match self.beneath(path)? {
            Some((root, inside)) => Dir::open(&root)?.beneath(&inside),
            None => Dir::open(&self.dir().join(self.visible_path(path))),
        }
    }

    /// Like [`Self::open_dir`], but creates missing directories.
    ///
    /// # Errors
    ///
    /// See [`Self::open_dir`].
    pub fn create_dir(&self, path: &Path) -> io::Result<Dir> {
        match self.beneath(path)? {
            Some((root, inside)) => Dir::open(&root)?.make_beneath(&inside, self.user),
            None => {
                let path = self.dir().join(self.visible_path(path));
                fs::create_dir_all(&path)?;
                Dir::open(&path)
            }
        }
    }

    /// Splits `path` into the job directory that confines it and the remainder. Returns `None` if
    /// paths are not confined.
    fn beneath(&self, path: &Path) -> io::Result<Option<(PathBuf, PathBuf)>> {
        if self.user.is_none() {
            return Ok(None);
        }
        if path.is_relative() {
            return Ok(Some((self.root.join(WORK), self.path_in_work().join(path))));
        }
        let path = self.host_path(path);
        // Parents come first, so the match is a directory that steps cannot replace.
        let roots = self.writable_dirs().into_iter().map(|dir| dir.path);
        let actions = self.root.join(FILES).join(ACTIONS);
        let found = roots.chain([actions]).find_map(|root| {
            let inside = path.strip_prefix(&root).ok()?.to_owned();
            Some((root, inside))
        });
        found.map(Some).ok_or_else(|| Errno::EXDEV.into())
    }
}

/// Whether `error` means that a path escapes the job's directories.
pub(crate) fn leaves_workspace(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::EXDEV as i32)
}
