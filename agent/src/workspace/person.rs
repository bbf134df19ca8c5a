//! What a job with a home of its own would still share with the person as whom it runs, and with that person's other jobs.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::{env, io};

use nix::unistd::geteuid;

use super::{Left, Workspace};

/// Of rustup, with the default toolchain, and those of folders: all jobs have the same folder.
pub(crate) const RUSTUP_SETTINGS: &str = "settings.toml";

impl Workspace {
    /// What stands in for these, and where. What the machine does not have needs nothing.
    pub(super) fn instead_of_the_persons(&self) -> Vec<(PathBuf, PathBuf)> {
        [self.rustup_settings(), self.gpg_sockets()].into_iter().flatten().collect()
    }

    /// A copy: the legs of a matrix say `rustup default`, each with another toolchain.
    fn rustup_settings(&self) -> io::Result<(PathBuf, PathBuf)> {
        let usual = || Path::new(&env::var_os("HOME").unwrap_or_default()).join(".rustup");
        let at = env::var_os("RUSTUP_HOME").map_or_else(usual, PathBuf::from).join(RUSTUP_SETTINGS);
        let (settings, own) = (fs::read(&at)?, self.root.join("rustup.toml"));
        if !at.is_absolute() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        // In its place, so that the next job can have the same mounts.
        if fs::read(&own).ok().as_ref() != Some(&settings) {
            fs::write(&own, settings)?;
        }
        Ok((own, at))
    }

    /// gpg looks for its agent there whatever HOME is, and gives it the keys that a job makes or imports.
    fn gpg_sockets(&self) -> io::Result<(PathBuf, PathBuf)> {
        let (at, own) =
            (PathBuf::from(format!("/run/user/{}/gnupg", geteuid())), self.root.join("gnupg"));
        if !at.is_dir() {
            // As gpg would, where there is a folder for the user.
            DirBuilder::new().mode(0o700).create(&at)?;
        }
        self.fresh(&own, 0o700, "", Left::Goes)?;
        Ok((own, at))
    }
}
