//! Programs of the machine that containers get: this one, and what images may lack.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use steading_base::blocking;

use super::{Containers, portable};
use crate::uses::NotHad;

/// Where `sudo` is among the programs.
const TOOLS: &str = "tools";

/// For images that have none: their steps are root.
const SUDO: &str = include_str!("sudo.sh");

impl Containers {
    /// Copies a program for containers, and says how they call it.
    pub(super) async fn carry(&self, program: &Path, name: &'static str) -> Result<String, NotHad> {
        let carrying = Arc::clone(&self.0.carrying).lock_owned().await;
        let (dir, from) = (self.programs(), program.to_owned());
        // It goes on where nobody waits for it any more.
        let carry = move || {
            let _carrying = carrying;
            portable::carry(&from, name, &dir)
        };
        let carried = blocking(carry).await;
        let carried = carried.unwrap_or_else(|panicked| Err(io::Error::other(panicked)));
        carried.map_err(|error| {
            let program = program.display();
            NotHad::config(format!("cannot copy `{program}` for use in containers: {error}"))
        })
    }

    pub(super) async fn program(&self) -> Result<&str, NotHad> {
        // Also where its file was replaced since it started.
        let own = || self.carry(Path::new("/proc/self/exe"), "steading");
        self.0.program.get_or_try_init(own).await.map(String::as_str)
    }

    /// The folder of what a machine has and an image may lack, as containers call it.
    pub(super) async fn tools(self) -> Result<String, NotHad> {
        let dir = self.programs().join(TOOLS);
        let carrying = Arc::clone(&self.0.carrying).lock_owned().await;
        let made = blocking(move || {
            let (_carrying, sudo, new) = (carrying, dir.join("sudo"), dir.join("sudo.new"));
            // Another job's steps may run it.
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
            NotHad::config(format!("cannot write the `sudo` wrapper for containers: {error}"))
        })?;
        Ok(format!("{}/{TOOLS}", portable::SEEN))
    }

    /// Programs for containers. It is there if the agent had any.
    pub(crate) fn programs(&self) -> PathBuf {
        self.0.data_dir.join("program")
    }
}
