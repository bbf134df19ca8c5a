//! Isolates per-user state that a private `HOME` does not cover: rustup's settings and GnuPG's
//! agent sockets. A job would otherwise share that state with the developer and with other jobs.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::{env, io};

use nix::unistd::geteuid;

use super::{StaleFiles, Workspace};

/// rustup's settings file. It holds the default toolchain and per-directory overrides, which
/// collide because all jobs have the same workspace path.
pub(crate) const RUSTUP_SETTINGS: &str = "settings.toml";

impl Workspace {
    /// Returns the bind mounts that replace this state. State that does not exist on the machine is
    /// skipped.
    pub(super) fn developer_state_mounts(&self) -> Vec<(PathBuf, PathBuf)> {
        [self.rustup_settings(), self.gpg_sockets()].into_iter().flatten().collect()
    }

    /// Gives the job a copy of the settings, because the jobs of a matrix may each run
    /// `rustup default` with a different toolchain.
    fn rustup_settings(&self) -> io::Result<(PathBuf, PathBuf)> {
        let usual = || Path::new(&env::var_os("HOME").unwrap_or_default()).join(".rustup");
        let at = env::var_os("RUSTUP_HOME").map_or_else(usual, PathBuf::from).join(RUSTUP_SETTINGS);
        let (settings, own) = (fs::read(&at)?, self.root.join("rustup.toml"));
        if !at.is_absolute() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        // Overwrite the file in place, so that the next job can reuse the mounts.
        if fs::read(&own).ok().as_ref() != Some(&settings) {
            fs::write(&own, settings)?;
        }
        Ok((own, at))
    }

    /// Gives the job its own socket directory. Regardless of `HOME`, gpg would otherwise contact
    /// the developer's agent and hand it the job's keys.
    fn gpg_sockets(&self) -> io::Result<(PathBuf, PathBuf)> {
        let (at, own) =
            (PathBuf::from(format!("/run/user/{}/gnupg", geteuid())), self.root.join("gnupg"));
        if !at.is_dir() {
            // Create the mount point as gpg would. This fails if the user has no runtime directory.
            DirBuilder::new().mode(0o700).create(&at)?;
        }
        self.reset_dir(&own, 0o700, "", StaleFiles::Delete)?;
        Ok((own, at))
    }
}
