//! Writes blobs to the local store. A blob is staged in `tmp/`, synced if the store is durable,
//! renamed into place, and only then added to the index.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::Ordering;

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use nix::sys::statvfs::{Statvfs, fstatvfs};
use nix::sys::time::TimeSpec;
use nix::unistd::UnlinkatFlags;
use steading_model::{Digest, DigestFunction};

use super::index::{BlobMeta, Index};
use super::{Shared, Store, StoreError, eviction, io_error};
use crate::fs::fsync::{self, SYNCFS_PATHS_MIN, parent_directories};
use crate::fs::sparse_files::{self, HoleSkippingReader};
use crate::fs::syscalls::FileStamp;
use crate::hash::{Hasher, digest_of, hashed};

/// Files up to this size are read into memory first, so nothing is written if the blob already
/// exists.
const SMALL_FILE_BYTES: u64 = 1 << 20;

/// Buffer size for reading a file.
const CHUNK_BYTES: usize = 256 << 10;

/// A file of at least this size is copied and hashed in one pass if no stored blob has the same
/// size. Other files are hashed first, to check whether the blob already exists.
const HUGE_FILE_BYTES: u64 = 64 << 20;

/// A large file is copied in parts of this size, and the copy may run this many parts ahead of the
/// hashing.
const PART_BYTES: u64 = 8 << 20;
const PARTS_AHEAD: usize = 64;

/// Minimum amount to evict when the disk is full, so that the following writes do not each have to
/// evict.
const EVICT_BYTES_MIN: u64 = 256 << 20;

/// Maximum number of attempts to read a file that changes during the read.
const READ_TRIES: u32 = 3;

/// The modification time of every blob file: 2000-01-01, in Unix seconds. Blobs are hard-linked
/// into trees whose timestamps must not depend on when the files were created.
pub(crate) const FIXED_TIME_S: i64 = 946_684_800;

pub(super) const BLOB_MODE: u32 = 0o444;

impl Store {
    /// Stores a blob. If the blob already exists, only its time of last use is updated.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] on a disk error.
    pub fn put(&self, function: DigestFunction, bytes: &[u8]) -> Result<Digest, StoreError> {
        let digests = self.put_many(function, [bytes])?;
        Ok(digests[0])
    }

    /// Stores several blobs with one shared sync, and returns their digests in input order.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] on a disk error. Some blobs may have been stored.
    pub fn put_many<'a>(
        &self,
        function: DigestFunction,
        blobs: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<Vec<Digest>, StoreError> {
        let (digests, blobs) = hashed(function, blobs);
        self.put_hashed(function, &blobs)?;
        Ok(digests)
    }

    /// Stores blobs without hashing them again, so the caller must have computed each digest from
    /// these exact bytes.
    pub(crate) fn put_hashed<'a, B: AsRef<[u8]> + 'a>(
        &self,
        function: DigestFunction,
        blobs: impl IntoIterator<Item = &'a (Digest, B)>,
    ) -> Result<(), StoreError> {
        let (mut staged, mut direct, mut pins) = (Vec::new(), Vec::new(), Vec::new());
        for (digest, bytes) in blobs.into_iter().map(|(digest, it)| (*digest, it.as_ref())) {
            if self.contains(function, &digest) {
                continue;
            }
            if self.put_directly(function, &digest, bytes) {
                direct.push(digest);
                continue;
            }
            if !direct.is_empty() {
                // Pin the earlier blobs of this batch, so that freeing space for this blob does not
                // evict them.
                pins.push(self.pin(function, &std::mem::take(&mut direct)));
            }
            let mut tmp = self.retry_if_disk_full(digest.size, || {
                let tmp = self.tmp()?;
                tmp.write_at(bytes, 0)?;
                Ok::<_, StoreError>(tmp)
            })?;
            // Only a small batch syncs each file through its open descriptor. Close any further
            // files, because a large batch could exceed the limit on open files.
            if !self.is_durable() || staged.len() >= SYNCFS_PATHS_MIN {
                tmp.close()?;
            }
            staged.push((digest, tmp));
        }
        drop(pins);
        if !direct.is_empty() && staged.is_empty() {
            eviction::evict_if_full(&self.0.shared);
        }
        self.commit_staged(function, staged)
    }

    /// Stores the content of an open file. `path` is used only in messages. If the blob is new,
    /// `check` sees its content first and may reject it.
    ///
    /// # Errors
    ///
    /// [`StoreError::Changing`] if the file keeps changing, [`StoreError::Io`] on a disk error, or
    /// any error from `check`.
    pub fn put_open_file<E: From<StoreError>>(
        &self,
        function: DigestFunction,
        file: &mut File,
        path: &Path,
        check: &dyn Fn(&mut dyn Read) -> Result<(), E>,
    ) -> Result<Digest, E> {
        for _ in 0..READ_TRIES {
            let size = file.metadata().map_err(|source| io_error("stat", path, source))?.len();
            // Read one byte more than the expected size, to detect a growing file.
            if let Some(digest) = self.put_once(function, file, path, (size, size + 1), check)? {
                return Ok(digest);
            }
            file.rewind().map_err(|source| io_error("rewind", path, source))?;
        }
        Err(StoreError::Changing { path: path.to_owned() }.into())
    }

    /// Stores a file that may still be appended to, such as a log, up to its current length.
    ///
    /// # Errors
    ///
    /// [`StoreError::Changing`] if the bytes up to that length keep changing. Otherwise the same as
    /// [`Self::put_open_file`].
    pub(crate) fn put_growing_file<E: From<StoreError>>(
        &self,
        function: DigestFunction,
        file: &mut File,
        path: &Path,
        check: &dyn Fn(&mut dyn Read) -> Result<(), E>,
    ) -> Result<Digest, E> {
        let stamp = |file: &File| {
            let stat = nix::sys::stat::fstat(file).map_err(|source| io_error("stat", path, source));
            stat.map(|stat| FileStamp::new(&stat))
        };
        let unreadable = |source: io::Error| io_error("read", path, source);
        for _ in 0..READ_TRIES {
            let before = stamp(file)?;
            let size = before.size;
            file.rewind().map_err(unreadable)?;
            let Some(digest) = self.put_once(function, file, path, (size, size), check)? else {
                continue;
            };
            if stamp(file)? == before {
                return Ok(digest);
            }
            // The file has changed, so hash it again to distinguish an append from an overwrite of
            // the stored bytes.
            file.rewind().map_err(unreadable)?;
            if hash_up_to(function, file, size).map_err(unreadable)? == digest {
                return Ok(digest);
            }
        }
        Err(StoreError::Changing { path: path.to_owned() }.into())
    }

    /// Stores the content of the file at `path`.
    ///
    /// # Errors
    ///
    /// [`StoreError::Changing`] if the file keeps changing, or [`StoreError::Io`] on a disk error.
    pub fn put_file(&self, function: DigestFunction, path: &Path) -> Result<Digest, StoreError> {
        let mut file = File::open(path).map_err(|source| io_error("open", path, source))?;
        self.put_open_file(function, &mut file, path, &|_| Ok(()))
    }

    /// Reads at most `limit` bytes and stores them if the blob is new. Returns `None` unless
    /// exactly `size` bytes were read.
    fn put_once<E: From<StoreError>>(
        &self,
        function: DigestFunction,
        file: &mut File,
        path: &Path,
        (size, limit): (u64, u64),
        check: &dyn Fn(&mut dyn Read) -> Result<(), E>,
    ) -> Result<Option<Digest>, E> {
        if size <= SMALL_FILE_BYTES {
            let mut bytes = Vec::with_capacity(size as usize + 1);
            let read = Read::by_ref(file).take(limit).read_to_end(&mut bytes);
            if read.map_err(|source| io_error("read", path, source))? as u64 != size {
                return Ok(None);
            }
            let digest = digest_of(function, &bytes);
            if !self.contains(function, &digest) {
                check(&mut &bytes[..])?;
                self.put_hashed(function, &[(digest, bytes)])?;
            }
            return Ok(Some(digest));
        }
        if size < HUGE_FILE_BYTES || self.0.shared.index().may_have(size) {
            let digest = hash_up_to(function, file, limit)
                .map_err(|source| io_error("read", path, source))?;
            if digest.size != size {
                return Ok(None);
            }
            if self.contains(function, &digest) {
                return Ok(Some(digest));
            }
        }
        let (mut tmp, digest) = self.retry_if_disk_full(size, || {
            file.rewind().map_err(|source| io_error("rewind", path, source))?;
            let mut tmp = self.tmp()?;
            let digest = copy_hashed(function, file, tmp.file(), size)
                .map_err(|source| io_error("copy", path, source))?;
            Ok::<_, StoreError>((tmp, digest))
        })?;
        if digest.size != size {
            return Ok(None);
        }
        let copy = tmp.file().rewind().and_then(|()| tmp.file().try_clone());
        let copy = copy.map_err(|source| io_error("read the copy of", path, source))?;
        check(&mut HoleSkippingReader::new(copy))?;
        self.commit_staged(function, vec![(digest, tmp)])?;
        Ok(Some(digest))
    }

    /// Creates the executable copy of a blob. Returns false if the blob is missing.
    pub(super) fn make_executable_copy(&self, digest: &Digest) -> Result<bool, Errno> {
        let shared = &self.0.shared;
        let function = DigestFunction::Blake3;
        let errno = |error: io::Error| error.raw_os_error().map_or(Errno::EIO, Errno::from_raw);
        let mut source = match self.open_blob(function, digest) {
            Ok(Some(file)) => file,
            Ok(None) => return Ok(false),
            Err(StoreError::Io(error)) => return Err(errno(error.source)),
            Err(_) => return Err(Errno::EIO),
        };
        let mut tmp = self
            .retry_if_disk_full(digest.size, || {
                source.rewind()?;
                let mut tmp = self.tmp().map_err(io::Error::other)?;
                sparse_files::copy(&mut source, tmp.file())?;
                Ok::<_, io::Error>(tmp)
            })
            .map_err(errno)?;
        tmp.close_with_mode(0o555)?;
        let path = format!("{}.x", self.blob_path(function, digest));
        let _place = shared.lock_shard_shared(digest.hash[0]);
        tmp.rename(&path)?;
        shared.index().set_executable_copy(self.key(function, digest));
        Ok(true)
    }

    /// Runs `write`, which needs `bytes` of disk space. If the disk is full and the store is a
    /// cache, evicts the least recently used blobs and retries once. The periodic disk cleanup may
    /// not have run in time.
    pub(crate) fn retry_if_disk_full<T, E: std::error::Error + 'static>(
        &self,
        bytes: u64,
        mut write: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        match write() {
            Err(error) if is_disk_full(&error) && self.0.shared.is_cache() => {
                self.free_space(bytes.max(EVICT_BYTES_MIN));
                write()
            }
            done => done,
        }
    }

    pub(super) fn tmp(&self) -> Result<TmpFile, StoreError> {
        let shared = &self.0.shared;
        let name = shared.tmp_last.fetch_add(1, Ordering::Relaxed).to_string();
        let flags = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_RDWR | OFlag::O_CLOEXEC;
        let mode = Mode::from_bits_truncate(0o600);
        let file = shared
            .retry_if_deleted(|| {
                nix::fcntl::openat(shared.directories.tmp(), name.as_str(), flags, mode)
            })
            .map_err(|source| io_error("create a file in", &shared.root.join("tmp"), source))?;
        Ok(TmpFile { store: self.clone(), name, file: Some(File::from(file)), placed: false })
    }

    /// Renames staged files to their final paths and indexes them. A durable store syncs the files
    /// and directories.
    pub(super) fn commit_staged(
        &self,
        function: DigestFunction,
        mut staged: Vec<(Digest, TmpFile)>,
    ) -> Result<(), StoreError> {
        if staged.is_empty() {
            return Ok(());
        }
        let shared = &self.0.shared;
        let is_huge = staged.iter().all(|(digest, _)| digest.size >= HUGE_FILE_BYTES);
        let waits = !is_huge || self.1.as_ref().is_none_or(|kept| !kept.unsynced);
        let durable = shared.options.durable && waits;
        if durable {
            sync_files(shared, &staged)?;
        }
        {
            let folders: BTreeSet<u8> = staged.iter().map(|(digest, _)| digest.hash[0]).collect();
            let _places: Vec<_> =
                folders.iter().map(|folder| shared.lock_shard_shared(*folder)).collect();
            let (mut changed, are_many) = (BTreeSet::new(), staged.len() >= SYNCFS_PATHS_MIN);
            for (digest, tmp) in &mut staged {
                tmp.close()?;
                let path = self.blob_path(function, digest);
                let made = tmp.rename(&path).map_err(|source| {
                    io_error("move a temporary file to", &shared.path(&path), source)
                })?;
                if durable {
                    // For a large batch, sync all ancestors. A concurrent batch may have just
                    // created the directory without syncing it yet.
                    let above = if are_many { usize::MAX } else { 1 + made };
                    changed.extend(parent_directories(&path).take(above).map(str::to_owned));
                }
            }
            if durable {
                let changed = Vec::from_iter(changed.iter().map(String::as_str));
                fsync::sync(&shared.directories.blobs(), &changed, 0)
                    .map_err(|source| io_error("sync the directories of", &shared.root, source))?;
            }
            // Index the blobs last, so that no lookup reports a blob before it is durable.
            let mut index = shared.index();
            staged.iter().for_each(|(digest, _)| self.add_to_index(function, digest, &mut index));
        }
        eviction::evict_if_full(shared);
        Ok(())
    }

    /// Adds a blob to the index once its file is in place.
    pub(super) fn add_to_index(
        &self,
        function: DigestFunction,
        digest: &Digest,
        index: &mut Index,
    ) {
        let (key, used) = (self.key(function, digest), self.0.shared.clock.tick());
        let (size, on_trial) = (digest.size, self.2 == super::AccessMode::Provisional);
        self.record_access(key, index);
        index.insert(
            key,
            BlobMeta {
                size,
                used,
                is_verified: true,
                is_provisional: on_trial,
                ..BlobMeta::default()
            },
        );
    }
}

/// Sets a file's mode, regardless of the umask, and the store's fixed modification time.
pub(super) fn set_blob_attributes(file: &File, mode: u32) -> Result<(), Errno> {
    nix::sys::stat::fchmod(file, Mode::from_bits_truncate(mode))?;
    nix::sys::stat::futimens(file, &TimeSpec::UTIME_NOW, &TimeSpec::new(FIXED_TIME_S, 0))
}

/// Syncs the content of staged files to disk.
fn sync_files(shared: &Shared, staged: &[(Digest, TmpFile)]) -> Result<(), StoreError> {
    if staged.len() >= SYNCFS_PATHS_MIN {
        let names = Vec::from_iter(staged.iter().map(|(_, tmp)| tmp.name.as_str()));
        let bytes = staged.iter().map(|(digest, _)| digest.size).sum();
        return fsync::sync(&shared.directories.tmp(), &names, bytes)
            .map_err(|source| io_error("sync", &shared.root, source));
    }
    for file in staged.iter().filter_map(|(_, tmp)| tmp.file.as_ref()) {
        nix::unistd::fdatasync(file).map_err(|source| io_error("sync", &shared.root, source))?;
    }
    Ok(())
}

/// A file in `tmp/` that is deleted on drop, unless it has been renamed into place.
#[derive(Debug)]
pub(super) struct TmpFile {
    store: Store,
    name: String,
    /// `None` once the file has been closed.
    file: Option<File>,
    placed: bool,
}

impl TmpFile {
    fn file(&mut self) -> &mut File {
        self.file.as_mut().expect("a file is written before it is closed")
    }

    /// Writes `bytes` at offset `at` without moving the file position. Fails with `ENOSPC` if the
    /// write would use reserved free space.
    pub(super) fn write_at(&self, bytes: &[u8], at: u64) -> Result<(), StoreError> {
        let file = self.file.as_ref().expect("a file is written before it is closed");
        let (len, left) =
            (bytes.len() as u64, self.store.0.shared.reserved_free.load(Ordering::Relaxed));
        let left = left.saturating_mul(if at + len > SMALL_FILE_BYTES { 2 } else { 1 });
        let is_short = |it: Statvfs| {
            it.blocks_available().saturating_mul(it.fragment_size()) < left.saturating_add(len)
        };
        if left > 0 && fstatvfs(file).is_ok_and(is_short) {
            return Err(self.error("write", io::Error::from(Errno::ENOSPC)));
        }
        file.write_all_at(bytes, at).map_err(|error| self.error("write", error))
    }

    /// Extends the file to `end` with a hole.
    pub(super) fn leave_hole(&self, end: u64) -> Result<(), StoreError> {
        let file = self.file.as_ref().expect("a file is written before it is closed");
        file.set_len(end).map_err(|error| self.error("write", error))
    }

    /// Sets the file's final mode and date, and closes it.
    fn close(&mut self) -> Result<(), StoreError> {
        self.close_with_mode(BLOB_MODE).map_err(|error| self.error("finish writing", error))
    }

    fn close_with_mode(&mut self, mode: u32) -> Result<(), Errno> {
        self.file.take().map_or(Ok(()), |file| set_blob_attributes(&file, mode))
    }

    /// Renames the file to `path` under `blobs/`. Returns the number of directories that had to be
    /// created.
    fn rename(&mut self, path: &str) -> Result<usize, Errno> {
        let shared = &self.store.0.shared;
        let rename = || {
            nix::fcntl::renameat(
                shared.directories.tmp(),
                self.name.as_str(),
                shared.directories.blobs(),
                path,
            )
        };
        let made = match rename() {
            Err(Errno::ENOENT) => {
                let made = shared.create_parents(path)?;
                rename().map(|()| made)
            }
            result => result.map(|()| 0),
        };
        self.placed = made.is_ok();
        made
    }

    fn error(&self, what: &'static str, source: impl Into<io::Error>) -> StoreError {
        io_error(what, &self.store.0.shared.root.join("tmp").join(&self.name), source)
    }
}

impl Drop for TmpFile {
    fn drop(&mut self) {
        if !self.placed {
            let _ = nix::unistd::unlinkat(
                self.store.0.shared.directories.tmp(),
                self.name.as_str(),
                UnlinkatFlags::NoRemoveDir,
            );
        }
    }
}

/// Whether an error was caused by a full disk or an exceeded quota.
pub(crate) fn is_disk_full(error: &(dyn std::error::Error + 'static)) -> bool {
    let kind =
        |error: &(dyn std::error::Error + 'static)| Some(error.downcast_ref::<io::Error>()?.kind());
    steading_base::causes(error)
        .any(|error| matches!(kind(error), Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded)))
}

/// Copies a file and hashes the copy concurrently. The copy is hashed, rather than the source,
/// because the copy is what gets stored.
fn copy_hashed(
    function: DigestFunction,
    from: &mut File,
    to: &mut File,
    size: u64,
) -> io::Result<Digest> {
    let copy = to.try_clone()?;
    std::thread::scope(|scope| {
        let (grown, ends) = std::sync::mpsc::sync_channel(PARTS_AHEAD);
        let hashing = scope.spawn(move || -> io::Result<Digest> {
            let mut hasher = Hasher::new(function);
            let mut buffer = vec![0; CHUNK_BYTES];
            let mut at = 0;
            for (end, is_hole) in ends {
                if is_hole {
                    sparse_files::zeros(end - at).for_each(|zeros| hasher.update(zeros));
                    at = end;
                }
                while at < end {
                    let count =
                        usize::try_from(end - at).map_or(CHUNK_BYTES, |left| left.min(CHUNK_BYTES));
                    copy.read_exact_at(&mut buffer[..count], at)?;
                    hasher.update(&buffer[..count]);
                    at += count as u64;
                }
            }
            Ok(hasher.finish())
        });
        let (mut copied, mut copying) = (0, sparse_files::SparseCopy::new(from, to));
        while copied < size {
            let (more, is_hole) = copying.copy_chunk(PART_BYTES.min(size - copied))?;
            copied += more;
            // A closed channel means that the hashing thread has failed. Its error is returned
            // below.
            if more == 0 || grown.send((copied, is_hole)).is_err() {
                break;
            }
        }
        drop(grown);
        hashing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Hashes a file from its current position to its end.
///
/// # Errors
///
/// Fails if the file cannot be read.
pub fn hash_reader(function: DigestFunction, file: &mut File) -> io::Result<Digest> {
    hash_up_to(function, file, u64::MAX)
}

/// Hashes the next `left` bytes of a file, or fewer if the file ends first.
fn hash_up_to(function: DigestFunction, file: &mut File, mut left: u64) -> io::Result<Digest> {
    let mut hasher = Hasher::new(function);
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let hole = sparse_files::skip_hole(file)?.min(left);
        sparse_files::zeros(hole).for_each(|zeros| hasher.update(zeros));
        left -= hole;
        match file.read(&mut buffer[..left.min(CHUNK_BYTES as u64) as usize]) {
            Ok(0) => return Ok(hasher.finish()),
            Ok(count) => {
                hasher.update(&buffer[..count]);
                left -= count as u64;
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => (),
            Err(error) => return Err(error),
        }
    }
}
