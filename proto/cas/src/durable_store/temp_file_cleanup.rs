//! Removes the temporary files that killed writers leave in a directory store.
//!
//! The `object_store` crate writes to `NAME#1`, or the next free number, and then renames the file.
//! Its listings hide these files.
//!
//! A temporary file does not identify its writer, which may be a live coordinator on another
//! machine. Deleting a live writer's file could corrupt the store: a second writer could reuse the
//! name, and the first writer would then rename the second writer's partial file. A file is
//! therefore removed only if it has not been modified for a day, according to the file system's
//! clock rather than this machine's.
//!
//! The sweep covers only the given subdirectories and follows no symbolic links, because the
//! store's directory may contain unrelated files.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use steading_base::{if_exists, off_thread};

use super::{DurableStore, DurableStoreError};

/// A temporary file is considered abandoned if it has not been modified for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3_600);

impl DurableStore {
    /// Removes abandoned temporary files under the given top-level directories, and returns how
    /// many were removed. The future can safely be dropped at any time.
    ///
    /// This does nothing for a bucket, where lifecycle rules clean up incomplete uploads.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError::Setting`]. Some files may already have been removed.
    pub async fn sweep_temp_files(&self, folders: &[&str]) -> Result<usize, DurableStoreError> {
        let Some(dir) = self.0.dir.clone() else { return Ok(0) };
        let failed = |error: io::Error| DurableStoreError::Setting {
            place: self.0.location.clone(),
            why: format!("cannot remove leftover temporary files: {error}"),
        };
        let mut left: Vec<PathBuf> = folders.iter().map(|folder| dir.join(folder)).collect();
        let now = off_thread(move || tempfile::tempfile_in(dir)?.metadata()?.modified());
        let (now, mut removed) = (now.await.map_err(failed)?, 0);
        while let Some(folder) = left.pop() {
            let swept = off_thread(move || sweep(&folder, now)).await;
            if let Some((count, below)) = if_exists(swept).map_err(failed)? {
                removed += count;
                left.extend(below);
            }
        }
        Ok(removed)
    }
}

/// Sweeps one directory. Returns the number of removed files and the directory's subdirectories.
/// This function blocks.
fn sweep(folder: &Path, now: SystemTime) -> io::Result<(usize, Vec<PathBuf>)> {
    let (mut removed, mut below) = (0, Vec::new());
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        // The entry may be deleted concurrently, so errors are ignored here and below.
        let Ok(kind) = entry.file_type() else { continue };
        if kind.is_dir() {
            below.push(entry.path());
        } else if kind.is_file() && is_temp_file(&entry.file_name()) {
            let written = entry.metadata().and_then(|metadata| metadata.modified());
            let age = written.ok().and_then(|written| now.duration_since(written).ok());
            if age.is_some_and(|age| age >= ABANDONED_AFTER) {
                removed += usize::from(fs::remove_file(entry.path()).is_ok());
            }
        }
    }
    Ok((removed, below))
}

/// Whether `name` is a temporary file of the `object_store` crate. In real object names, the crate
/// escapes `#` as `%23`.
fn is_temp_file(name: &OsStr) -> bool {
    let number = name.to_str().and_then(|name| name.split_once('#')).map(|(_, number)| number);
    number.is_some_and(|number| !number.is_empty() && number.bytes().all(|it| it.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use object_store::ObjectStoreExt as _;

    use super::*;

    #[tokio::test]
    async fn abandoned_temp_files_are_removed_and_active_ones_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (sweeper, other) =
            (DurableStore::directory(dir.path()), DurableStore::directory(dir.path()));
        let (sweeper, other) = (sweeper.unwrap(), other.unwrap());
        let path = other.path(["cas", "ab", "blob"]);
        let mut killed = other.0.objects.put_multipart(&path).await.unwrap();
        killed.put_part("half".into()).await.unwrap();
        std::mem::forget(killed);
        let mut alive = other.0.objects.put_multipart(&path).await.unwrap();
        alive.put_part("whole".into()).await.unwrap();
        other.put_object(&["cas", "issue#1"], "an object".into()).await.unwrap();
        fs::create_dir(dir.path().join("theirs")).unwrap();
        fs::write(dir.path().join("theirs/notes#1"), "").unwrap();
        std::os::unix::fs::symlink("../theirs", dir.path().join("cas/link")).unwrap();
        let age = |name: &str, age: Duration| {
            let file = fs::File::open(dir.path().join(name)).unwrap();
            file.set_modified(SystemTime::now() - age).unwrap();
        };
        for name in ["cas/ab/blob#1", "cas/issue%231", "theirs/notes#1"] {
            age(name, ABANDONED_AFTER + Duration::from_secs(60));
        }
        age("cas/ab/blob#2", ABANDONED_AFTER - Duration::from_secs(600));

        assert_eq!(sweeper.sweep_temp_files(&["cas", "none"]).await.unwrap(), 1);
        assert!(!dir.path().join("cas/ab/blob#1").exists());
        alive.complete().await.unwrap();
        assert_eq!(sweeper.get_object(&["cas", "ab", "blob"]).await.unwrap().unwrap(), "whole");
    }
}
