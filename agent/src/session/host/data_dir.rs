//! Locks the agent's data directory, defines its layout, and cleans up after an earlier agent
//! process.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use anyhow::Context;
use nix::unistd::Pid;
use parking_lot::Mutex;
use steading_base::try_lock;
use steading_cas::remove_tree;

use super::orphans::ProcessMatcher;
use crate::config::{Config, LOCK};
use crate::exec::workspace::JOB_DIR;
use crate::util::traversable_dirs::{closed_to_others, command_to_open};

/// Subdirectory for the data of private container engines.
const ENGINES: &str = "engines";

/// The directory for the masks of disposable roots, relative to the data directory.
pub(crate) const MASKS: &str = "work/masks";

/// The file in which the step cache remembers the digests of files, relative to the data directory.
pub(crate) const DIGEST_MEMO: &str = "file-digests";

/// The agent's data directory, locked by this process.
#[derive(Debug)]
pub(crate) struct DataDir {
    work: PathBuf,
    /// Prefix of the [`TRACKING_VARIABLE`] value of every process that this agent runs.
    tracking: String,
    lock: File,
    /// The numbers of the log directories in use. Each lease has at most one.
    logs: Mutex<BTreeSet<usize>>,
}

/// A log directory that is reserved for one job until this value is dropped.
#[derive(Debug)]
pub(crate) struct LogDir<'a> {
    data_dir: &'a DataDir,
    number: usize,
}

impl LogDir<'_> {
    pub(crate) fn path(&self) -> PathBuf {
        self.data_dir.work.join("logs").join(self.number.to_string())
    }
}

impl Drop for LogDir<'_> {
    fn drop(&mut self) {
        self.data_dir.logs.lock().remove(&self.number);
    }
}

impl DataDir {
    /// Creates the data directory if necessary, and locks it.
    pub(crate) fn open_locked(config: &Config) -> anyhow::Result<Self> {
        // Dedicated job users must be able to traverse the directory, but not to list it.
        let mode = match config.user.slot_user(0) {
            Some(_) => 0o711,
            None => 0o700,
        };
        let dir = &config.data_dir;
        let work = dir.join("work");
        make(dir, mode)?;
        make(&work, mode)?;
        if config.user.slot_user(0).is_some() {
            check_traversable(&work)?;
        }
        let lock = lock(&dir.join(LOCK))?;
        let real =
            dir.canonicalize().with_context(|| format!("cannot find `{}`", dir.display()))?;
        let hash = blake3::hash(real.as_os_str().as_encoded_bytes()).to_hex();
        let tracking = format!("steading_{}_", &hash[..16]);
        Ok(Self { work, tracking, lock, logs: Mutex::default() })
    }

    /// Kills the processes of an earlier agent process and all processes of the job `users`, and
    /// deletes old job files.
    pub(crate) async fn clean(&self, users: Range<u32>) -> anyhow::Result<()> {
        let mark = self.work.join("RUNNING");
        let dirty = mark.exists();
        if dirty || !users.is_empty() {
            let marks = ProcessMatcher { tracking: self.tracking.clone(), users, group: None };
            if let Err(pids) = marks.kill_all().await {
                let pids: Vec<String> = pids.iter().map(Pid::to_string).collect();
                anyhow::bail!(
                    "cannot kill the processes left by an earlier agent process: {}; kill them and \
                     restart the agent",
                    pids.join(", ")
                );
            }
        }
        if dirty {
            remove_work(&self.work)?;
            let masks = self.work.with_file_name(MASKS);
            remove_tree(&masks).with_context(|| format!("cannot delete `{}`", masks.display()))?;
        }
        fs::write(&mark, "").with_context(|| format!("cannot write `{}`", mark.display()))
    }

    /// Whether the locked directory still exists and has not been replaced.
    pub(crate) fn still_exists(&self) -> bool {
        !steading_base::is_replaced(&self.lock, &self.work.with_file_name(LOCK))
    }

    /// Returns a slot's working directory.
    pub(crate) fn slot(&self, index: u32) -> PathBuf {
        self.work.join(index.to_string())
    }

    /// Returns the directory for the layers of a slot's root file system.
    pub(crate) fn namespaces(&self, index: u32) -> PathBuf {
        self.slot(index).join("ns")
    }

    /// Returns the directory of a slot's private container engine.
    pub(crate) fn engine(&self, index: u32) -> PathBuf {
        self.work.join(ENGINES).join(index.to_string())
    }

    /// Returns the [`TRACKING_VARIABLE`] value of a slot's processes.
    pub(crate) fn tracking(&self, slot: u32) -> String {
        format!("{}{slot}.", self.tracking)
    }

    /// Reserves the lowest-numbered free log directory. Logs are kept outside the slot, because
    /// they may outlive the job's use of the slot.
    pub(crate) fn logs(&self) -> LogDir<'_> {
        let mut taken = self.logs.lock();
        let number = (0..).zip(taken.iter()).take_while(|(at, number)| at == *number).count();
        taken.insert(number);
        LogDir { data_dir: self, number }
    }

    /// Returns the path of the file that reserves disk space for logs.
    pub(crate) fn reserve(&self) -> PathBuf {
        self.work.join("reserve")
    }

    /// Removes the `RUNNING` marker to record a clean shutdown.
    pub(crate) fn mark_clean_shutdown(&self) {
        if let Err(error) = fs::remove_file(self.work.join("RUNNING")) {
            tracing::debug!(%error, "cannot remove the agent's `RUNNING` marker file");
        }
    }
}

/// Creates a slot's directory, which only the agent and the slot's `user` may enter. Returns the
/// path for the job's directory in it.
pub(crate) fn create_slot_dir(slot: &Path, user: Option<(u32, u32)>) -> io::Result<PathBuf> {
    // Release 0.2.0 kept the job's directories directly in the slot's.
    if slot.join("w").exists() {
        remove_tree(slot)?;
    }
    let mode = if user.is_some() { 0o710 } else { 0o700 };
    DirBuilder::new().recursive(true).mode(mode).create(slot)?;
    fs::set_permissions(slot, Permissions::from_mode(mode))?;
    if let Some((_, group)) = user {
        chown(slot, None, Some(group))?;
    }
    Ok(slot.join(JOB_DIR))
}

fn make(dir: &Path, mode: u32) -> anyhow::Result<()> {
    let made = DirBuilder::new().recursive(true).mode(mode).create(dir);
    made.and_then(|()| fs::set_permissions(dir, Permissions::from_mode(mode)))
        .with_context(|| format!("cannot create the agent's directory `{}`", dir.display()))
}

/// Checks that dedicated job users can reach their workspaces. Otherwise every step would fail with
/// an unexplained permission error.
fn check_traversable(work: &Path) -> anyhow::Result<()> {
    let looked = || {
        format!("cannot check the permissions of the parent directories of `{}`", work.display())
    };
    let closed = closed_to_others(work).with_context(looked)?;
    if let Some(first) = closed.first() {
        anyhow::bail!(
            "jobs run as separate users, and the permissions of `{}` keep them from reaching `{}`; \
             run `{}`, choose another `--data-dir`, or run jobs as the agent's user (`stead agent \
             --user self`)",
            first.display(),
            work.display(),
            command_to_open(&closed)
        );
    }
    Ok(())
}

/// Checks that no agent is running in `data_dir`, so that its certificate can be replaced safely.
///
/// # Errors
///
/// An agent holds the directory's lock.
pub fn check_unused(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join(LOCK);
    if path.exists() { lock(&path).map(drop) } else { Ok(()) }
}

fn lock(path: &Path) -> anyhow::Result<File> {
    let taken = try_lock(path, 0o600);
    taken.with_context(|| format!("cannot lock `{}`", path.display()))?.with_context(|| {
        format!(
            "`{}` is locked: another agent is using this data directory; stop that agent or choose \
             another directory",
            path.display()
        )
    })
}

/// Deletes the slot, log and engine directories, and keeps everything else. A slot whose directory
/// cannot be deleted is not used.
fn remove_work(work: &Path) -> anyhow::Result<()> {
    for entry in fs::read_dir(work)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name == "logs" || name == ENGINES || name.bytes().all(|byte| byte.is_ascii_digit()) {
            let path = entry.path();
            if let Err(error) = remove_tree(&path) {
                tracing::warn!(%error, path = %path.display(), "cannot remove old job files");
            }
        }
    }
    Ok(())
}
