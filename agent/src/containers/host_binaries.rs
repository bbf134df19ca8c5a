//! Provides containers with binaries from the host: `stead` itself, and tools that an image may
//! lack.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use steading_base::blocking;

use super::{Containers, portable_binary};
use crate::actions::fetch::PrepareError;

/// Subdirectory of the binaries directory that holds the `sudo` wrapper.
const TOOLS: &str = "tools";

/// A `sudo` replacement for images without one. Steps in such images already run as root.
const SUDO: &str = include_str!("sudo.sh");

impl Containers {
    /// Copies a binary into the directory that containers mount, and returns its path inside
    /// containers.
    pub(crate) async fn copy_binary(
        &self,
        program: &Path,
        name: &'static str,
    ) -> Result<String, PrepareError> {
        let carrying = Arc::clone(&self.0.copy_lock).lock_owned().await;
        let (dir, from) = (self.programs(), program.to_owned());
        // The closure holds the lock, because the copy continues even if this future is dropped.
        let carry = move || {
            let _carrying = carrying;
            portable_binary::carry(&from, name, &dir)
        };
        let carried = blocking(carry).await;
        let carried = carried.unwrap_or_else(|panicked| Err(io::Error::other(panicked)));
        carried.map_err(|error| {
            let program = program.display();
            PrepareError::config(format!("cannot copy `{program}` for use in containers: {error}"))
        })
    }

    pub(super) async fn program(&self) -> Result<&str, PrepareError> {
        // `/proc/self/exe` works even if the binary on disk was replaced after the agent started.
        let own = || self.copy_binary(Path::new("/proc/self/exe"), "steading");
        self.0.program.get_or_try_init(own).await.map(String::as_str)
    }

    /// Installs the `sudo` wrapper, and returns the path of its directory inside containers.
    pub(super) async fn tools(self) -> Result<String, PrepareError> {
        let dir = self.programs().join(TOOLS);
        let carrying = Arc::clone(&self.0.copy_lock).lock_owned().await;
        let made = blocking(move || {
            let (_carrying, sudo, new) = (carrying, dir.join("sudo"), dir.join("sudo.new"));
            // Do not rewrite an up-to-date wrapper, which another job may be executing.
            if fs::read_to_string(&sudo).is_ok_and(|text| text == SUDO) {
                return Ok(());
            }
            fs::create_dir_all(&dir)?;
            fs::write(&new, SUDO)?;
            fs::set_permissions(&new, Permissions::from_mode(0o755))?;
            fs::rename(new, sudo)
        });
        let made = made.await.unwrap_or_else(|panicked| Err(io::Error::other(panicked)));
        made.map_err(|error| {
            PrepareError::config(format!("cannot write the `sudo` wrapper for containers: {error}"))
        })?;
        Ok(format!("{}/{TOOLS}", portable_binary::MOUNT_POINT))
    }

    /// Returns the host directory with the binaries for containers. It is created on first use.
    pub(crate) fn programs(&self) -> PathBuf {
        self.0.data_dir.join("program")
    }
}
