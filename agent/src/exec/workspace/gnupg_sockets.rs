//! Isolates GnuPG's agent sockets, which a private `HOME` does not cover. gpg would otherwise
//! contact the developer's agent and hand it the job's keys.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use nix::unistd::geteuid;

use super::Workspace;
use super::layout::GNUPG;
use super::reset::{StaleFiles, WritableDir};

impl Workspace {
    /// Returns the bind mount that gives the job its own socket directory.
    pub(super) fn gnupg_mount(&self) -> io::Result<(PathBuf, PathBuf)> {
        let target = PathBuf::from(format!("/run/user/{}/gnupg", geteuid()));
        if !target.is_dir() {
            // Create the mount point as gpg would. This fails if the user has no runtime directory.
            DirBuilder::new().mode(0o700).create(&target)?;
        }
        let sockets = WritableDir { path: self.root.join(GNUPG), mode: 0o700, kept: Vec::new() };
        self.reset_dir(&sockets, StaleFiles::Delete)?;
        Ok((sockets.path, target))
    }
}
