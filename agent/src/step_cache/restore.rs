//! Applies a list of changes to a job's files, completely or not at all.
//!
//! An entry that is replaced or removed is first renamed within its directory. It is deleted only
//! after all other changes have succeeded, so a failure can be rolled back.

use std::collections::{BTreeMap, HashSet};
use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _, fchown};

use rustix::fs::{AtFlags, FileType, Gid, Mode, Uid};
use steading_cas::fs::name_encoding::to_os_name;
use steading_cas::fs::sparse_files;

use super::history::{now_ns, whole_second};
use super::in_parallel;
use super::job_files::{JobFiles, PERMISSIONS, Stat, below, split, timestamps, unused_name};
use super::manifest::{Change, Entry, Extent, PACKED_BYTES_MAX, Time};

/// A change, with its modification time.
type Dated<'a> = (&'a Change, Option<i64>);

/// Applies `changes`. `open_blob` opens the blob with the given index.
///
/// # Errors
///
/// Fails if a change cannot be made. All earlier changes are then rolled back.
pub(super) fn restore(
    files: &JobFiles,
    changes: &[Change],
    open_blob: impl Fn(usize) -> io::Result<File> + Sync,
) -> io::Result<()> {
    let now_ns = now_ns();
    let dated = changes.iter().map(|change| Ok((change, time(files, &change.time, now_ns)?)));
    let changes = dated.collect::<io::Result<Vec<_>>>()?;
    let mut journal = Journal { files, steps: Vec::new(), parents: BTreeMap::new() };
    let applied = journal.apply(&changes, open_blob);
    journal.finish(applied.is_ok());
    // Set the times of directories last, because every change inside a directory updates its mtime.
    // Errors are ignored, because only a directory's owner may set its mtime.
    for (change, time_ns) in changes.iter().filter(|it| applied.is_ok() && it.0.is_dir()) {
        let _ = time_ns.map(|time_ns| files.set_modified(&change.path, time_ns));
    }
    applied
}

/// The changes that have been made so far.
struct Journal<'a> {
    files: &'a JobFiles,
    steps: Vec<Step<'a>>,
    /// The original modification time of each existing directory in which an entry is replaced.
    parents: BTreeMap<&'a str, Option<i64>>,
}

enum Step<'a> {
    /// An entry in an existing directory was created, replaced or removed. `backup` is the path to
    /// which the original entry was moved, if there was an original.
    Replaced {
        path: &'a str,
        backup: Option<String>,
    },
    AttributesSet {
        path: &'a str,
        original: Stat,
    },
}

impl<'a> Journal<'a> {
    fn apply(
        &mut self,
        changes: &[Dated<'a>],
        open_blob: impl Fn(usize) -> io::Result<File> + Sync,
    ) -> io::Result<()> {
        let files = self.files;
        let (mut new_dirs, mut replaced) = (HashSet::new(), None);
        let mut by_blob: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for dated @ (change, _) in changes.iter().filter(|it| it.0.entry != Entry::Same) {
            let path = change.path.as_str();
            let is_gone = replaced.is_some_and(|dir| below(dir, path).is_some());
            if !is_gone && !new_dirs.contains(split(path).0) {
                self.make_room(path)?;
                replaced = Some(path);
            }
            match &change.entry {
                Entry::Directory => {
                    files.create_dir(path, 0o700)?;
                    new_dirs.insert(path);
                }
                Entry::Symlink(target) => files
                    .at(path, |dir, name| rustix::fs::symlinkat(&*to_os_name(target), dir, name))?,
                Entry::Special => files.at(path, |dir, name| {
                    let kind = FileType::from_raw_mode(change.mode);
                    rustix::fs::mknodat(dir, name, kind, Mode::RUSR, 0)
                })?,
                Entry::File(extent) => {
                    by_blob.entry(extent.blob).or_default().push((*dated, extent))
                }
                Entry::Nothing | Entry::Same | Entry::HardLink(_) => (),
            }
        }
        in_parallel(&Vec::from_iter(by_blob), |(index, outputs)| {
            let mut blob = open_blob(*index)?;
            outputs.iter().try_for_each(|(dated, extent)| write(files, *dated, &mut blob, extent))
        })?;
        for (change, _) in changes {
            if let Entry::HardLink(source) = &change.entry {
                files.link(source, &change.path)?;
            }
        }
        // Set the attributes of children first, because a directory's new mode may deny access.
        changes.iter().rev().try_for_each(|dated| self.set_attributes(*dated))
    }

    fn make_room(&mut self, path: &'a str) -> io::Result<()> {
        let parent = split(path).0;
        if !self.parents.contains_key(parent) {
            self.parents.insert(parent, self.files.state(parent)?.stat().map(|it| it.modified));
        }
        let exists = self.files.state(path)?.stat().is_some();
        let backup = exists.then(|| unused_name(parent));
        if let Some(backup) = &backup {
            self.files.rename(path, backup)?;
        }
        self.steps.push(Step::Replaced { path, backup });
        Ok(())
    }

    fn set_attributes(&mut self, (change, time_ns): Dated<'a>) -> io::Result<()> {
        let (files, path) = (self.files, change.path.as_str());
        let original = match &change.entry {
            Entry::Nothing | Entry::File(_) | Entry::HardLink(_) => return Ok(()),
            Entry::Same => files.state(path)?.stat().copied(),
            Entry::Directory | Entry::Symlink(_) | Entry::Special => None,
        };
        self.steps.extend(original.map(|original| Step::AttributesSet { path, original }));

        let is_ours = original.is_none_or(|it| it.owner == files.user);
        if let Some((uid, gid)) = owner(files, change) {
            let (uid, gid) =
                (Some(Uid::from_raw_unchecked(uid)), Some(Gid::from_raw_unchecked(gid)));
            files.at(path, |dir, name| {
                rustix::fs::chownat(dir, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)
            })?;
        }
        // Set the mode of the job's own files even if the mode is unchanged, so that the ctime is
        // updated as it was by the execution.
        let has_mode =
            original.is_some_and(|it| it.mode == change.mode && (change.is_dir() || !is_ours));
        if !has_mode && FileType::from_raw_mode(change.mode) != FileType::Symlink {
            files.set_mode(path, change.mode & PERMISSIONS)?;
        }
        time_ns.filter(|_| !change.is_dir()).map_or(Ok(()), |it| files.set_modified(path, it))
    }

    /// Deletes the backups if the changes are complete, and otherwise undoes the changes.
    fn finish(self, is_complete: bool) {
        let files = self.files;
        for step in self.steps.into_iter().rev() {
            let finished = match step {
                Step::Replaced { backup, .. } if is_complete => {
                    backup.map_or(Ok(()), |backup| files.remove(&backup))
                }
                Step::Replaced { path, backup } => files
                    .remove(path)
                    .and_then(|()| backup.map_or(Ok(()), |backup| files.rename(&backup, path))),
                Step::AttributesSet { .. } if is_complete => Ok(()),
                Step::AttributesSet { path, original } => files
                    .set_mode(path, original.mode & PERMISSIONS)
                    .and_then(|()| files.set_modified(path, original.modified)),
            };
            if let Err(error) = finished {
                tracing::warn!(%error, is_complete, "cannot clean up after restoring a step's files");
            }
        }
        for (parent, time_ns) in self.parents {
            let _ = time_ns.map(|time_ns| files.set_modified(parent, time_ns));
        }
    }
}

fn write(
    files: &JobFiles,
    (change, time_ns): Dated<'_>,
    blob: &mut File,
    extent: &Extent,
) -> io::Result<()> {
    files.create(&change.path, |file| {
        if extent.size > PACKED_BYTES_MAX {
            sparse_files::copy(blob, file)?;
        } else {
            let mut contents = vec![0; extent.size as usize];
            blob.read_exact_at(&mut contents, extent.offset)?;
            file.write_all(&contents)?;
        }
        if let Some((uid, gid)) = owner(files, change) {
            fchown(&file, Some(uid), Some(gid))?;
        }
        file.set_permissions(Permissions::from_mode(change.mode & PERMISSIONS))?;
        Ok(time_ns.map_or(Ok(()), |it| rustix::fs::futimens(file, &timestamps(it)))?)
    })
}

fn owner(files: &JobFiles, change: &Change) -> Option<(u32, u32)> {
    change.owner.map(|(uid, gid)| (uid.unwrap_or(files.user.0), gid.unwrap_or(files.user.1)))
}

fn time(files: &JobFiles, time: &Time, now_ns: i64) -> io::Result<Option<i64>> {
    let of = |path| io::Result::Ok(files.state(path)?.stat().map(|it| it.modified));
    Ok(match time {
        Time::Unchanged => None,
        Time::Exact(time_ns) => Some(*time_ns),
        Time::Now(order) => Some(now_ns + i64::from(*order)),
        Time::NowRounded => Some(whole_second(now_ns)),
        Time::Of(path) => of(path)?,
        Time::OfRounded(path) => of(path)?.map(whole_second),
    })
}
