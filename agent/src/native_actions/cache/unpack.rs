//! Extracts cache archives. File creation dominates the time, so several threads write the files.

use std::collections::HashSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown, lchown,
    symlink,
};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{available_parallelism, scope};

use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, UtimensatFlags, futimens, umask, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::geteuid;
use parking_lot::Mutex;
use tar::{Archive, Entry, EntryType};

/// Files up to this size in bytes are buffered for the writer threads. Larger files are streamed to
/// disk by the reading thread.
const BUFFERED_FILE_BYTES_MAX: u64 = 1 << 20;

/// Size of the decompression buffer, in bytes.
const READ_BYTES: usize = 128 << 10;

/// Maximum number of entries in a batch for a writer thread. `BATCH_BYTES` limits the size of a
/// batch, and `BATCHES_MAX` limits the number of queued batches.
const BATCH_FILES: usize = 64;
const BATCH_BYTES: usize = 256 << 10;
const BATCHES_MAX: usize = 16;

/// A header path of this length may be truncated, with the full path stored in a preceding entry.
const HEADER_PATH_BYTES: usize = 99;

/// Default directory permissions.
const DIRECTORY_MODE: u32 = 0o755;

/// Maximum number of writer threads. Additional threads only add contention.
const THREADS_MAX: usize = 8;

/// Base-2 logarithm of the largest accepted zstd window. Older GitHub clients compress with a
/// window of this size.
const WINDOW_LOG_MAX: u32 = 30;

#[derive(Clone, Copy, Debug)]
struct EntryMetadata {
    mode: u32,
    /// User and group to assign. Set only when extracting as root and the entry has a different
    /// owner.
    owner: Option<(u32, u32)>,
    modified: TimeSpec,
}

/// A file or directory that is queued for a writer thread.
struct PendingEntry {
    path: PathBuf,
    entry_metadata: EntryMetadata,
    /// Contents of a small file, or `None` for a directory.
    bytes: Option<Vec<u8>>,
}

/// Work that is deferred until all files have been written.
struct DeferredWork {
    entries: u64,
    /// The first error that affected only a single path.
    failed: io::Result<()>,
    /// Extracted directories. The flag is true if the directory already has its final permissions.
    directories: Vec<(PathBuf, EntryMetadata, bool)>,
    /// Hard links to create, as pairs of path and target.
    links: Vec<(PathBuf, PathBuf)>,
    symlinks: HashSet<PathBuf>,
}

/// Extracts a zstd-compressed tar archive. `at` maps each entry's path to its destination. Returns
/// the number of entries.
pub(crate) fn unpack(archive: impl Read, at: &dyn Fn(&Path) -> PathBuf) -> io::Result<u64> {
    let mut decoder = zstd::Decoder::new(archive)?;
    decoder.window_log_max(WINDOW_LOG_MAX)?;
    // Like `tar`, restore exact permissions and owners only when running as root. Clearing the
    // process-wide umask is safe because this process does nothing else.
    let (mask, is_root) = (umask(Mode::empty()), geteuid().is_root());
    let mode_mask = if is_root { 0o7777 } else { 0o777 & !mask.bits() };
    let (sender, receiver) = sync_channel(BATCHES_MAX);
    let receiver = Mutex::new(receiver);
    let threads = available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
    let rest = scope(|scope| {
        let writers: Vec<_> = (0..threads).map(|_| scope.spawn(|| write_all(&receiver))).collect();
        let decoder = BufReader::with_capacity(READ_BYTES, decoder);
        let rest = read_all(decoder, at, (mode_mask, is_root), &sender);
        drop(sender);
        let written = writers.into_iter().map(|writer| {
            writer.join().unwrap_or_else(|_| Err(io::Error::other("an extraction thread panicked")))
        });
        let written: Vec<io::Result<()>> = written.collect();
        let failed = written.into_iter().collect::<io::Result<()>>();
        rest.map(|rest| DeferredWork { failed: failed.and(rest.failed), ..rest })
    });
    umask(mask);
    let mut rest = rest?;
    for (path, target) in std::mem::take(&mut rest.links) {
        // A file that was archived twice appears the second time as a hard link to itself, possibly
        // under a different path.
        let inode = |path: &Path| {
            fs::symlink_metadata(path)
                .map(|entry_metadata| (entry_metadata.dev(), entry_metadata.ino()))
                .ok()
        };
        if inode(&path).is_none_or(|known| Some(known) != inode(&target)) {
            rest.record_error(replacing(&path, || fs::hard_link(&target, &path)));
        }
    }
    // Set directory metadata last. Creating files changes a directory's modification time, and its
    // final permissions may not allow writing.
    for (path, entry_metadata, is_done) in std::mem::take(&mut rest.directories).into_iter().rev() {
        let own = || match entry_metadata.owner {
            Some((user, group)) => lchown(&path, Some(user), Some(group)),
            None => Ok(()),
        };
        let set = || match is_done {
            true => Ok(()),
            false => own().and_then(|()| {
                fs::set_permissions(&path, Permissions::from_mode(entry_metadata.mode))
            }),
        };
        let done = set().and_then(|()| set_mtime(&path, entry_metadata));
        rest.record_error(done);
    }
    rest.failed.map(|()| rest.entries)
}

impl DeferredWork {
    /// Records the first error, so that extraction can continue with the remaining paths.
    fn record_error(&mut self, done: io::Result<()>) {
        if self.failed.is_ok() {
            self.failed = done;
        }
    }
}

/// Adds forward-only seeking to a sequential reader.
struct ForwardSeeker<R> {
    archive: R,
    at: u64,
}

impl<R: BufRead> Read for ForwardSeeker<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.archive.read(into)?;
        self.at += read as u64;
        Ok(read)
    }
}

impl<R: BufRead> Seek for ForwardSeeker<R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let SeekFrom::Current(ahead @ 0..) = to else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        let until = self.at + ahead as u64;
        while self.at < until {
            let there = self.archive.fill_buf()?.len();
            if there == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let passed = there.min((until - self.at) as usize);
            self.archive.consume(passed);
            self.at += passed as u64;
        }
        Ok(self.at)
    }
}

fn read_all(
    archive: impl BufRead,
    at: &dyn Fn(&Path) -> PathBuf,
    (mode_mask, is_root): (u32, bool),
    sender: &SyncSender<Vec<PendingEntry>>,
) -> io::Result<DeferredWork> {
    let mut rest = DeferredWork {
        entries: 0,
        failed: Ok(()),
        directories: Vec::new(),
        links: Vec::new(),
        symlinks: HashSet::new(),
    };
    let (mut batch, mut held) = (Vec::new(), 0);
    // The directory that this extraction most recently created. Everything below it comes from this
    // archive.
    let mut new: Option<PathBuf> = None;
    // If a writer thread has failed, joining the thread reports the cause.
    let send = |batch| {
        sender.send(batch).map_err(|_| io::Error::other("all extraction threads have stopped"))
    };
    // Without `Seek`, the `tar` crate zeroes a 32 KiB buffer before each entry.
    for entry in Archive::new(ForwardSeeker { archive, at: 0 }).entries_with_seek()? {
        let mut entry = entry?;
        let (entry_metadata, is_renamed) = entry_metadata(&mut entry, mode_mask, is_root)?;
        let path = if is_renamed { entry.path()? } else { entry.header().path()? };
        let path = at(&path);
        let kind = entry.header().entry_type();
        let target = match kind {
            EntryType::Symlink | EntryType::Link => entry.link_name()?.map(|it| it.into_owned()),
            _ => None,
        };
        rest.entries += 1;
        match (kind, target) {
            (EntryType::Directory, _) => {
                // A directory with the default mode and owner is created with its final
                // permissions, whichever thread creates it.
                let is_usual =
                    entry_metadata.mode == DIRECTORY_MODE && entry_metadata.owner.is_none();
                let is_below = new.as_ref().is_some_and(|new| path.starts_with(new));
                let made = if is_below && !rest.symlinks.contains(&path) {
                    batch.push(PendingEntry { path: path.clone(), entry_metadata, bytes: None });
                    Ok(true)
                } else {
                    make_directory(&path, entry_metadata.mode)
                };
                match made {
                    Ok(is_new) => {
                        if is_new && !is_below {
                            new = Some(path.clone());
                        }
                        rest.directories.push((path, entry_metadata, is_new && is_usual));
                    }
                    Err(error) => rest.record_error(Err(error)),
                }
            }
            (EntryType::Symlink, Some(target)) => {
                let made = replacing(&path, || symlink(&target, &path));
                rest.record_error(made.and_then(|()| set_mtime(&path, entry_metadata)));
                rest.symlinks.insert(path);
            }
            (EntryType::Link, Some(target)) => rest.links.push((path, at(&target))),
            (EntryType::Regular | EntryType::Continuous, _)
                if entry.size() <= BUFFERED_FILE_BYTES_MAX =>
            {
                let mut bytes = vec![0; entry.size() as usize];
                entry.read_exact(&mut bytes)?;
                held += bytes.len();
                batch.push(PendingEntry { path, entry_metadata, bytes: Some(bytes) });
            }
            (EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse, _) => {
                let written =
                    write(&path, entry_metadata, |file| io::copy(&mut entry, file).map(drop));
                rest.record_error(written);
            }
            // Skip FIFOs and device nodes, which builds do not cache.
            _ => (),
        }
        if batch.len() >= BATCH_FILES || held >= BATCH_BYTES {
            held = 0;
            send(std::mem::take(&mut batch))?;
        }
    }
    send(batch)?;
    Ok(rest)
}

fn write_all(receiver: &Mutex<Receiver<Vec<PendingEntry>>>) -> io::Result<()> {
    let mut all = Ok(());
    loop {
        let next = receiver.lock().recv();
        let Ok(batch) = next else { return all };
        for PendingEntry { path, entry_metadata, bytes } in batch {
            let made = match bytes {
                Some(bytes) => write(&path, entry_metadata, |file| file.write_all(&bytes)),
                None => make_directory(&path, entry_metadata.mode).map(drop),
            };
            all = all.and(made);
        }
    }
}

fn write(
    path: &Path,
    entry_metadata: EntryMetadata,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let create =
        || File::options().write(true).create_new(true).mode(entry_metadata.mode).open(path);
    let mut file = replacing(path, create)?;
    fill(&mut file)?;
    if let Some((user, group)) = entry_metadata.owner {
        fchown(&file, Some(user), Some(group))?;
    }
    // Writing and changing the owner clear the setuid and setgid bits, so set the mode again.
    if entry_metadata.mode & 0o7000 != 0 {
        file.set_permissions(Permissions::from_mode(entry_metadata.mode))?;
    }
    Ok(futimens(file.as_fd(), &TimeSpec::UTIME_OMIT, &entry_metadata.modified)?)
}

/// Calls `make` to create `path`. If necessary, removes an existing entry or creates missing parent
/// directories, and retries.
fn replacing<T>(path: &Path, make: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let made = make().or_else(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            let removed = fs::remove_file(path).or_else(|_| fs::remove_dir(path));
            removed.and_then(|()| make())
        }
        io::ErrorKind::NotFound => {
            let above =
                |parent| DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(parent);
            path.parent().map_or(Ok(()), above).and_then(|()| make())
        }
        _ => Err(error),
    });
    made.map_err(|error| io::Error::new(error.kind(), format!("`{}`: {error}", path.display())))
}

/// Creates a directory that its owner can write to, regardless of its final mode. Returns true if
/// the first attempt succeeded, which proves that the directory is new.
fn make_directory(path: &Path, mode: u32) -> io::Result<bool> {
    let mode = if mode == DIRECTORY_MODE { mode } else { 0o700 };
    let make = || DirBuilder::new().mode(mode).create(path);
    if make().is_ok() {
        return Ok(true);
    }
    // Another thread may be creating the same directory as the parent of a file.
    let is_there =
        || fs::symlink_metadata(path).is_ok_and(|entry_metadata| entry_metadata.is_dir());
    replacing(path, || make().or_else(|error| if is_there() { Ok(()) } else { Err(error) }))?;
    Ok(false)
}

fn set_mtime(path: &Path, entry_metadata: EntryMetadata) -> io::Result<()> {
    let flags = UtimensatFlags::NoFollowSymlink;
    Ok(utimensat(AT_FDCWD, path, &TimeSpec::UTIME_OMIT, &entry_metadata.modified, flags)?)
}

/// Returns an entry's metadata, and whether its full path may be stored outside the header.
fn entry_metadata<R: Read>(
    entry: &mut Entry<'_, R>,
    mode_mask: u32,
    is_root: bool,
) -> io::Result<(EntryMetadata, bool)> {
    let header = entry.header();
    let (mode, seconds) = (header.mode()? & mode_mask, header.mtime()? as i64);
    let owner = (header.uid()? as u32, header.gid()? as u32);
    let owner = Some(owner).filter(|owner| is_root && *owner != (0, 0));
    let mut is_renamed = header.path_bytes().len() >= HEADER_PATH_BYTES;
    let mut modified = TimeSpec::new(seconds, 0);
    for more in entry.pax_extensions()?.into_iter().flatten().flatten() {
        match (more.key(), more.value()) {
            (Ok("mtime"), Ok(text)) => modified = parse_pax_time(text).unwrap_or(modified),
            (Ok("path"), _) => is_renamed = true,
            _ => (),
        }
    }
    Ok((EntryMetadata { mode, owner, modified }, is_renamed))
}

/// Parses a PAX timestamp: seconds since the epoch, with up to nine fractional digits.
fn parse_pax_time(text: &str) -> Option<TimeSpec> {
    let (seconds, part) = text.split_once('.').unwrap_or((text, ""));
    let nanoseconds = format!("{part:0<9.9}").parse::<i64>().ok()?;
    let seconds = seconds.parse::<i64>().ok()?;
    // In a negative timestamp, the fractional part is negative too.
    Some(match text.starts_with('-') && nanoseconds > 0 {
        true => TimeSpec::new(seconds - 1, 1_000_000_000 - nanoseconds),
        false => TimeSpec::new(seconds, nanoseconds),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::native_actions::cache::pack::pack;
    use crate::native_actions::cache::path_mapping::PathMapping;

    #[test]
    fn round_trip_preserves_contents_links_and_metadata() {
        let dir = tempfile::tempdir().unwrap();
        let (from, into) = (dir.path().join("from"), dir.path().join("into"));
        fs::create_dir_all(from.join("a/closed")).unwrap();
        fs::create_dir_all(into.join("a")).unwrap();
        fs::write(from.join("a/file"), "new").unwrap();
        fs::write(from.join("a/large"), vec![7; BUFFERED_FILE_BYTES_MAX as usize + 1]).unwrap();
        fs::write(from.join("a/closed/in"), "").unwrap();
        fs::hard_link(from.join("a/file"), from.join("a/other")).unwrap();
        symlink("nowhere", from.join("a/link")).unwrap();
        fs::set_permissions(from.join("a/file"), Permissions::from_mode(0o751)).unwrap();
        fs::set_permissions(from.join("a/closed"), Permissions::from_mode(0o555)).unwrap();
        let modified = TimeSpec::new(1_000_000_000, 123_456_789);
        for name in ["a/file", "a/closed", "a"] {
            set_mtime(&from.join(name), EntryMetadata { mode: 0, owner: None, modified }).unwrap();
        }
        // Existing entries, including symlinks, must be replaced and not followed.
        fs::write(dir.path().join("kept"), "old").unwrap();
        symlink(dir.path().join("kept"), into.join("a/file")).unwrap();
        fs::write(into.join("a/stays"), "").unwrap();
        fs::create_dir(into.join("a/link")).unwrap();
        fs::create_dir(dir.path().join("elsewhere")).unwrap();
        symlink(dir.path().join("elsewhere"), into.join("a/closed")).unwrap();

        let mut archive = Vec::new();
        pack(&[from.join("a")], &PathMapping::new(from.clone(), [None, None, None]), &mut archive)
            .unwrap();
        assert_eq!(unpack(&*archive, &|path| into.join(path).components().collect()).unwrap(), 7);
        let file = fs::metadata(into.join("a/file")).unwrap();
        assert_eq!((file.mode() & 0o777, file.mtime()), (0o751 & 0o755, 1_000_000_000));
        assert_eq!(file.mtime_nsec(), 123_456_789);
        assert_eq!(fs::metadata(into.join("a/other")).unwrap().ino(), file.ino());
        assert_eq!(fs::metadata(into.join("a/closed")).unwrap().mode() & 0o777, 0o555);
        assert_eq!(fs::metadata(into.join("a")).unwrap().mtime(), 1_000_000_000);
        assert_eq!(fs::read_link(into.join("a/link")).unwrap(), Path::new("nowhere"));
        assert_eq!(fs::read_to_string(dir.path().join("kept")).unwrap(), "old");
        assert_eq!(
            fs::read(into.join("a/large")).unwrap().len() as u64,
            BUFFERED_FILE_BYTES_MAX + 1
        );
        assert!(into.join("a/stays").exists());
        assert_eq!(fs::read_dir(dir.path().join("elsewhere")).unwrap().count(), 0);
    }

    #[test]
    fn blocked_path_does_not_prevent_extracting_other_files() {
        let dir = tempfile::tempdir().unwrap();
        let (from, into) = (dir.path().join("from"), dir.path().join("into"));
        fs::create_dir_all(&from).unwrap();
        fs::create_dir_all(into.join("b/full")).unwrap();
        ["a", "b", "c"].iter().for_each(|name| fs::write(from.join(name), "").unwrap());
        let mut archive = Vec::new();
        pack(
            &["a", "b", "c"].map(|name| from.join(name)),
            &PathMapping::new(from.clone(), [None, None, None]),
            &mut archive,
        )
        .unwrap();
        let error = unpack(&*archive, &|path| into.join(path).components().collect())
            .unwrap_err()
            .to_string();
        assert!(error.contains("into/b") && into.join("a").exists() && into.join("c").exists());
    }

    #[test]
    fn concurrent_creation_of_a_parent_directory_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        for round in 0..500 {
            let folder = dir.path().join(format!("{round}/in/it"));
            scope(|scope| {
                let made = scope.spawn(|| make_directory(&folder, DIRECTORY_MODE));
                let file = replacing(&folder.join("file"), || File::create(folder.join("file")));
                assert!(made.join().unwrap().is_ok() && file.is_ok(), "round {round}");
            });
        }
    }

    #[test]
    fn pax_timestamps_have_fractional_seconds() {
        for (text, seconds, nanoseconds) in
            [("12", 12, 0), ("12.5", 12, 500_000_000), ("-1.25", -2, 750_000_000)]
        {
            assert_eq!(parse_pax_time(text), Some(TimeSpec::new(seconds, nanoseconds)), "{text}");
        }
        assert_eq!(parse_pax_time("soon"), None);
    }
}
