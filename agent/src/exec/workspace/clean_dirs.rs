//! Remembers which of a slot's directories are still clean from an earlier job.
//!
//! Most jobs write to few of the directories, and checking a directory's change time is several
//! times cheaper than listing it.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use parking_lot::Mutex;
use steading_base::since_epoch;
use steading_cas::{Dir, file_system_fingerprint};

use crate::util::clock::{RACY_NS, nanoseconds};

/// A directory's device, inode and change time. Any change to its entries, mode, owner or
/// attributes updates the change time, which a process cannot forge.
type Stamp = (u64, u64, i64);

/// The stamps of a slot's clean directories.
#[derive(Debug, Default)]
pub(super) struct CleanDirs(Mutex<HashMap<OsString, Stamp>>);

impl CleanDirs {
    /// Whether the directory was recorded as clean and has not changed since.
    pub(super) fn is_clean(&self, path: &Path, about: &Metadata) -> bool {
        self.0.lock().get(path.as_os_str()) == Some(&stamp(about))
    }

    /// Records the directory as clean. `about` must have been read before the directory was listed.
    pub(super) fn record(&self, folder: &Dir, about: &Metadata) {
        self.record_at(folder, about, i64::try_from(since_epoch().as_nanos()).unwrap_or(0));
    }

    fn record_at(&self, folder: &Dir, about: &Metadata, now_ns: i64) {
        let stamp @ (.., changed_ns) = stamp(about);
        if changed_ns <= now_ns - RACY_NS && file_system_fingerprint(folder).is_some() {
            self.0.lock().insert(folder.path().into(), stamp);
        }
    }
}

fn stamp(about: &Metadata) -> Stamp {
    (about.dev(), about.ino(), nanoseconds(about.ctime(), about.ctime_nsec()))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt as _;
    use steading_capabilities::skip;

    use super::super::{StaleFiles, Workspace};
    use super::*;

    #[test]
    fn any_change_invalidates_a_clean_directory() {
        let dir = tempfile::tempdir().unwrap();
        let above = Dir::open(dir.path()).unwrap();
        if file_system_fingerprint(&above).is_none() {
            return skip("change-times", "the file system has no reliable change times");
        }
        let changes: [fn(&Path); 4] = [
            |it| fs::write(it.join("left"), "").unwrap(),
            |it| fs::set_permissions(it, Permissions::from_mode(0o777)).unwrap(),
            |it| fs::remove_dir(it).and_then(|()| fs::create_dir(it)).unwrap(),
            |it| {
                let dated = fs::metadata(it).unwrap().modified().unwrap();
                fs::write(it.join("left"), "").unwrap();
                fs::File::open(it).unwrap().set_modified(dated).unwrap();
            },
        ];
        for (number, change) in changes.into_iter().enumerate() {
            let (cleared, path) = (CleanDirs::default(), dir.path().join(number.to_string()));
            fs::create_dir(&path).unwrap();
            let (folder, about) = (Dir::open(&path).unwrap(), || fs::metadata(&path).unwrap());
            let made_ns = stamp(&about()).2;
            cleared.record_at(&folder, &about(), made_ns + RACY_NS - 1);
            assert!(!cleared.is_clean(&path, &about()), "it may change again without a new time");
            // Wait for the file system's clock to advance, as it would have in real use.
            while above.touch().unwrap() <= made_ns {}
            cleared.record_at(&folder, &about(), made_ns + RACY_NS);
            assert!(cleared.is_clean(&path, &about()));
            assert!(
                !cleared.is_clean(&dir.path().join("other"), &about()),
                "in another one's place"
            );
            change(&path);
            assert!(!cleared.is_clean(&path, &about()), "change {number}");
        }
    }

    #[test]
    fn new_files_in_a_long_clean_directory_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let job = Workspace::create(dir.path().join("0"), None).unwrap();
        let folders = Vec::from_iter(job.writable_dirs().into_iter().map(|dir| dir.path));
        let above = Dir::open(dir.path()).unwrap();
        let made_ns = above.touch().unwrap();
        while above.touch().unwrap() <= made_ns {}
        for folder in &folders {
            let about = fs::metadata(folder).unwrap();
            job.clean_dirs.record_at(&Dir::open(folder).unwrap(), &about, i64::MAX);
        }
        for folder in &folders {
            fs::write(folder.join("left"), "").unwrap();
            job.create_again(StaleFiles::Delete).unwrap();
            assert!(!folder.join("left").exists(), "{}", folder.display());
        }
    }
}
