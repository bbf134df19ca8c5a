//! Stores the state image in a single sled tree, written in atomic batches.
#![cfg_attr(
    not(any(test, feature = "testkit")),
    allow(unreachable_pub, reason = "reached from outside by tests only")
)]

use std::fs::File;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use steading_base::if_exists;

use super::state_image::{ImageError, ImageStore, Write, quarantine_path, quarantined_copies};

/// The name of sled's data file within its directory.
const DATA_FILE: &str = "db";

/// The size of sled's cache, in bytes. The cache is small because the image is read only at startup,
/// and because sled counts a page at its size on disk, which is a fraction of its size in memory.
const CACHE_BYTES: u64 = 4 << 20;

/// How long to wait for sled's background threads to release the file lock of a dropped handle.
/// Other processes are already excluded by the directory lock.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between attempts to take the file lock.
const UNLOCK_PERIOD: Duration = Duration::from_millis(5);

/// Number of moved-aside images that are kept for inspection.
const SET_ASIDE_MAX: usize = 3;

/// A sled database in its own directory. The database is created at the first checkpoint, so
/// short-lived replicas never pay for opening sled.
#[derive(Debug)]
pub struct SledStore {
    dir: PathBuf,
    open: Option<Open>,
}

#[derive(Debug)]
struct Open {
    db: sled::Db,
    /// sled's data file. sled's `flush` does not reach the disk on Linux, so this file is synced
    /// after each flush.
    file: File,
}

impl SledStore {
    /// Creates a store that appears empty, whatever `dir` contains.
    pub(crate) const fn unopened(dir: PathBuf) -> Self {
        Self { open: None, dir }
    }

    /// Opens the database in `dir`. An unreadable database is moved aside, and the store starts
    /// empty.
    ///
    /// # Errors
    ///
    /// [`ImageError::Store`] if the unreadable database cannot be moved.
    pub fn open(dir: PathBuf) -> Result<Self, ImageError> {
        let mut store = Self::unopened(dir);
        if store.dir.exists() {
            wait_until_unlocked(&store.dir.join(DATA_FILE));
            match open(&store.dir) {
                Ok(open) => store.open = Some(open),
                Err(error) => {
                    tracing::warn!(
                        dir = %store.dir.display(), %error,
                        "cannot open the state image, moving it aside"
                    );
                    store.set_aside()?;
                }
            }
        }
        Ok(store)
    }
}

impl ImageStore for SledStore {
    fn scan(&self, each: &mut dyn FnMut(&[u8], &[u8])) -> Result<(), ImageError> {
        let Some(Open { db, .. }) = &self.open else { return Ok(()) };
        catch_panic(|| {
            for row in db.iter() {
                let (key, value) = row?;
                each(&key, &value);
            }
            Ok(())
        })
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ImageError> {
        let Some(Open { db, .. }) = &self.open else { return Ok(None) };
        Ok(catch_panic(|| db.get(key))?.map(|value| value.to_vec()))
    }

    fn write(&mut self, batch: Vec<Write>) -> Result<(), ImageError> {
        let mut sled_batch = sled::Batch::default();
        for (key, value) in batch {
            match value {
                Some(value) => sled_batch.insert(key, value),
                None => sled_batch.remove(key),
            }
        }
        let Open { db, file } = match &mut self.open {
            Some(open) => open,
            // The old image could not be moved aside. Refuse to write, so that old and new rows are
            // never mixed.
            None if self.dir.exists() => {
                return Err(ImageError::Store(
                    "a failed state image could not be moved aside".into(),
                ));
            }
            none => none.insert(open(&self.dir)?),
        };
        catch_panic(|| {
            db.apply_batch(sled_batch)?;
            db.flush()
        })?;
        file.sync_data().map_err(|error| ImageError::Store(error.to_string()))
    }

    fn set_aside(&mut self) -> Result<(), ImageError> {
        // Drop the handle, because sled keeps returning an error for as long as the handle lives.
        self.open = None;
        if self.dir.exists() {
            let aside = quarantine_path(&self.dir);
            std::fs::rename(&self.dir, &aside)
                .map_err(|error| ImageError::Store(error.to_string()))?;
            remove_old_copies(&self.dir);
        }
        Ok(())
    }
}

/// Removes all but the newest `SET_ASIDE_MAX` images that were moved aside, so that repeated
/// failures cannot fill the disk.
fn remove_old_copies(dir: &Path) {
    for old in quarantined_copies(dir).into_values().rev().skip(SET_ASIDE_MAX) {
        if let Err(error) = if_exists(std::fs::remove_dir_all(old)) {
            tracing::warn!(%error, "cannot remove an old state image");
        }
    }
}

/// Waits until the file is unlocked or the timeout expires. Other errors are left for sled to
/// report.
fn wait_until_unlocked(path: &Path) {
    let until = Instant::now() + UNLOCK_TIMEOUT;
    let Ok(mut file) = File::open(path) else { return };
    while let Err((locked, Errno::EWOULDBLOCK)) = Flock::lock(file, FlockArg::LockExclusiveNonblock)
        && Instant::now() < until
    {
        file = locked;
        std::thread::park_timeout(UNLOCK_PERIOD);
    }
}

fn open(dir: &Path) -> Result<Open, ImageError> {
    let failed = |error: std::io::Error| ImageError::Store(error.to_string());
    let config = sled::Config::new().path(dir).cache_capacity(CACHE_BYTES).flush_every_ms(None);
    let db = catch_panic(|| config.open())?;
    let file = File::open(dir.join(DATA_FILE)).map_err(failed)?;
    file.sync_all().map_err(failed)?;
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed)?;
    if let Some(parent) = dir.parent() {
        File::open(parent).and_then(|dir| dir.sync_all()).map_err(failed)?;
    }
    Ok(Open { db, file })
}

/// Runs a sled operation and converts a panic into an error, because sled panics on some kinds of
/// corruption. The caller then moves the store aside, so its half-updated state is never used.
fn catch_panic<T>(run: impl FnOnce() -> sled::Result<T>) -> Result<T, ImageError> {
    std::panic::catch_unwind(AssertUnwindSafe(run))
        .map_err(|_| ImageError::Store("sled panicked".into()))?
        .map_err(|error| ImageError::Store(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_failed_images_are_kept() {
        let parent = tempfile::tempdir().unwrap();
        let (dir, other) = (parent.path().join("image"), parent.path().join("replica.bad.1"));
        std::fs::create_dir(&other).unwrap();
        let mut store = SledStore::unopened(dir.clone());
        for failure in 1..=10_usize {
            std::fs::create_dir(&dir).unwrap();
            std::fs::write(dir.join(DATA_FILE), failure.to_string()).unwrap();
            store.set_aside().unwrap();
            let read = |copy: PathBuf| std::fs::read_to_string(copy.join(DATA_FILE)).unwrap();
            let kept = Vec::from_iter(quarantined_copies(&dir).into_values().map(read));
            let newest = failure.saturating_sub(SET_ASIDE_MAX) + 1..=failure;
            assert_eq!(kept, Vec::from_iter(newest.map(|it| it.to_string())));
        }
        assert!(other.exists());
    }
}
