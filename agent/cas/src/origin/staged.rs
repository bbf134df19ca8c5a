//! What a writer that was killed leaves in a directory.
//!
//! 1. `object_store` writes `NAME#1`, or the next free number, and renames it. Its lists hide such files.
//! 2. Nothing says whose one is: it may be of a coordinator on another machine that writes just now.
//! 3. To remove that one is worse than an error: its name is free then, and its writer would rename what
//!    a second one has half written.
//! 4. So only those go that nobody wrote to for a day, by the clock of the file system, not of this machine.
//! 5. Only in folders that are named, and through no link: the directory may have things of others.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use steading_base::{if_there, off_thread};

use super::{Origin, OriginError};

/// For how long nobody wrote to a file that is taken to be left.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3_600);

impl Origin {
    /// Removes half-written files that were abandoned below these folders, and says how many. A bucket
    /// has none: its own rules end uploads that were not completed. May be dropped at any time.
    ///
    /// # Errors
    ///
    /// [`OriginError::Setting`]; some may be gone.
    pub async fn sweep_staged(&self, folders: &[&str]) -> Result<usize, OriginError> {
        let Some(dir) = self.0.dir.clone() else { return Ok(0) };
        let failed = |error: io::Error| OriginError::Setting {
            place: self.0.place.clone(),
            why: format!("cannot remove leftover temporary files: {error}"),
        };
        let mut left: Vec<PathBuf> = folders.iter().map(|folder| dir.join(folder)).collect();
        let now = off_thread(move || tempfile::tempfile_in(dir)?.metadata()?.modified());
        let (now, mut removed) = (now.await.map_err(failed)?, 0);
        while let Some(folder) = left.pop() {
            let swept = off_thread(move || sweep(&folder, now)).await;
            if let Some((count, below)) = if_there(swept).map_err(failed)? {
                removed += count;
                left.extend(below);
            }
        }
        Ok(removed)
    }
}

/// Sweeps one folder: how many files went, and the folders in it. Blocks.
fn sweep(folder: &Path, now: SystemTime) -> io::Result<(usize, Vec<PathBuf>)> {
    let (mut removed, mut below) = (0, Vec::new());
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        // It may be gone by now, here and further down.
        let Ok(kind) = entry.file_type() else { continue };
        if kind.is_dir() {
            below.push(entry.path());
        } else if kind.is_file() && is_staged(&entry.file_name()) {
            let written = entry.metadata().and_then(|metadata| metadata.modified());
            let age = written.ok().and_then(|written| now.duration_since(written).ok());
            if age.is_some_and(|age| age >= ABANDONED_AFTER) {
                removed += usize::from(fs::remove_file(entry.path()).is_ok());
            }
        }
    }
    Ok((removed, below))
}

/// As `object_store` tells them. In the name of an object it writes `#` as `%23`.
fn is_staged(name: &OsStr) -> bool {
    let number = name.to_str().and_then(|name| name.split_once('#')).map(|(_, number)| number);
    number.is_some_and(|number| !number.is_empty() && number.bytes().all(|it| it.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use object_store::ObjectStoreExt as _;

    use super::*;

    #[tokio::test]
    async fn what_a_killed_writer_left_goes_and_who_still_writes_is_not_disturbed() {
        let dir = tempfile::tempdir().unwrap();
        let (sweeper, other) = (Origin::directory(dir.path()), Origin::directory(dir.path()));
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

        assert_eq!(sweeper.sweep_staged(&["cas", "none"]).await.unwrap(), 1);
        assert!(!dir.path().join("cas/ab/blob#1").exists());
        alive.complete().await.unwrap();
        assert_eq!(sweeper.object(&["cas", "ab", "blob"]).await.unwrap().unwrap(), "whole");
    }
}
