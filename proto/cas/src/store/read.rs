//! Reading blobs from the local store.
//!
//! Before it hands out a blob's file, the store hashes the file in three cases: at the first use
//! after a start, after an hour without use, and when the file's date or size has changed. Every
//! other use costs one `stat`. Between those checks, corruption that changes neither date nor size
//! is detected when the bytes pass through memory, but not when the file is copied or hard-linked.

use std::fs::File;
use std::io;
use std::num::NonZeroU32;
use std::os::fd::AsFd;

use bytes::Bytes;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag};
use nix::sys::stat::{FileStat, Mode, fstat};
use steading_base::{off_thread, read_at};
use steading_model::{Digest, DigestFunction};

use super::index::{ExecutableCopy, Key, Presence};
use super::write::{BLOB_MODE, FIXED_TIME_S, set_blob_attributes};
use super::{ATIME_UPDATE_INTERVAL_S, AccessMode, Shared, Store, StoreError, eviction, io_error};
use crate::fs::name_encoding::to_os_name;
use crate::fs::syscalls;
use crate::hash::{Hasher, digest_of};
use crate::util::threads;

/// Number of existence checks that one thread takes at a time. Fewer checks do not justify another
/// thread.
const LOOKUPS_PER_TASK: usize = 512;

/// Buffer size for verifying a blob.
const CHECK_BYTES: u64 = 256 << 10;

/// Limits for reading blobs on the async thread: the number of blobs per request, and the size of
/// each blob.
const INLINE_BLOBS_MAX: usize = 64;
const INLINE_BLOB_BYTES_MAX: u64 = 128 << 10;

/// Maximum total bytes read on the async thread for one request, which takes less than a
/// millisecond.
const INLINE_TOTAL_BYTES_MAX: u64 = 1 << 20;

impl Store {
    /// Reads a blob and verifies its digest. Returns `None` if the blob is missing. A corrupt blob
    /// is removed and reported as missing.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] on a disk error.
    pub fn get(
        &self,
        function: DigestFunction,
        digest: &Digest,
    ) -> Result<Option<Bytes>, StoreError> {
        if digest.size == 0 {
            return Ok((*digest == digest_of(function, b"")).then(Bytes::new));
        }
        let known = self.lookup(function, digest);
        let Some(file) = self.open_file(function, digest, known)? else { return Ok(None) };
        let mut bytes = Vec::new();
        // An untracked handle serves other machines, which request the same blobs repeatedly.
        // Verify those reads with a CRC, which is cheaper than the digest.
        let is_lent = self.2 == AccessMode::Untracked && known == Presence::Present;
        let is_right = read_whole(&file, digest.size as usize, &mut bytes).map(|()| {
            (is_lent && self.is_intact(function, digest, &bytes))
                || digest_of(function, &bytes) == *digest
        });
        let there = self.keep_if_intact(function, digest, &file, is_right)?
            && (known == Presence::Present || self.mark_verified(function, digest, &file));
        Ok(there.then(|| Bytes::from(bytes)))
    }

    /// Async version of [`Store::get`]. A small blob in the page cache is read on the calling
    /// thread, which is cheaper than switching threads.
    pub(crate) async fn get_async(
        &self,
        function: DigestFunction,
        digest: Digest,
    ) -> Result<Option<Bytes>, StoreError> {
        if let Some(bytes) = self.get_nonblocking(function, &digest) {
            return Ok(Some(bytes));
        }
        let store = self.clone();
        off_thread(move || store.get(function, &digest)).await
    }

    /// Reads the longest prefix of `digests` that is available without blocking.
    pub(crate) fn get_many_nonblocking(
        &self,
        function: DigestFunction,
        digests: &[Digest],
    ) -> Vec<Bytes> {
        let mut left = INLINE_TOTAL_BYTES_MAX;
        let get = |digest: &Digest| {
            left = left.checked_sub(digest.size)?;
            self.get_nonblocking(function, digest)
        };
        digests.iter().take(INLINE_BLOBS_MAX).map_while(get).collect()
    }

    /// Reads a small blob without blocking. Returns `None` if the read would block or anything is
    /// wrong, and the caller then falls back to [`Store::get`].
    fn get_nonblocking(&self, function: DigestFunction, digest: &Digest) -> Option<Bytes> {
        use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
        use rustix::io::{ReadWriteFlags, preadv2};
        if digest.size > INLINE_BLOB_BYTES_MAX || self.lookup(function, digest) != Presence::Present
        {
            return None;
        }
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let path = self.blob_path(function, digest);
        let file = openat2(
            self.0.shared.directories.blobs(),
            path,
            flags,
            Mode::empty(),
            ResolveFlags::CACHED,
        )
        .ok()?;
        let mut bytes = vec![0; digest.size as usize];
        preadv2(file, &mut [io::IoSliceMut::new(&mut bytes)], 0, ReadWriteFlags::NOWAIT).ok()?;
        self.is_intact(function, digest, &bytes).then(|| bytes.into())
    }

    /// Whether `bytes` is the content of an indexed blob. The first check uses the digest, and
    /// later checks use a cached CRC.
    fn is_intact(&self, function: DigestFunction, digest: &Digest, bytes: &[u8]) -> bool {
        let (key, sum) = (self.key(function, digest), NonZeroU32::new(crc32c::crc32c(bytes)));
        let known = self.0.shared.index().get(&key).and_then(|meta| meta.crc);
        if known.is_some() && known == sum {
            return bytes.len() as u64 == digest.size;
        }
        let is_right = digest_of(function, bytes) == *digest;
        if is_right {
            self.0.shared.index().set_crc(&key, sum);
        }
        is_right
    }

    /// Opens a blob's file. Returns `None` if the blob is missing.
    ///
    /// The content is verified at the first use after startup, after an hour without use, and after
    /// the file has been modified. A corrupt blob is removed and reported as missing.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] on a disk error.
    pub fn open_blob(
        &self,
        function: DigestFunction,
        digest: &Digest,
    ) -> Result<Option<File>, StoreError> {
        let known = self.lookup(function, digest);
        let mut file = self.open_file(function, digest, known)?;
        if file.is_none() && digest.size == 0 && *digest == digest_of(function, b"") {
            // Recreate the empty blob, because clients never upload it.
            self.commit_staged(function, vec![(*digest, self.tmp()?)])?;
            file = self.open_file(function, digest, Presence::Unknown)?;
        }
        let Some(file) = file else { return Ok(None) };
        if known == Presence::Present && is_untouched(fstat(&file), digest) {
            return Ok(Some(file));
        }
        let stays =
            self.keep_if_intact(function, digest, &file, matches_digest(function, digest, &file))?;
        Ok((stays && self.mark_verified(function, digest, &file)).then_some(file))
    }

    /// Hashes a whole blob and returns whether it matches its digest. A corrupt blob is removed.
    /// This does not count as a use for eviction.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] on a disk error.
    pub fn verify(&self, function: DigestFunction, digest: &Digest) -> Result<bool, StoreError> {
        // A blob that was evicted in the meantime is not corrupt.
        let Some(file) = self.open_file(function, digest, Presence::Unknown)? else {
            return Ok(true);
        };
        self.keep_if_intact(function, digest, &file, matches_digest(function, digest, &file))
    }

    /// Handles the result of verifying a blob's file, and removes the blob if it is corrupt.
    /// Returns whether the blob is intact.
    fn keep_if_intact(
        &self,
        function: DigestFunction,
        digest: &Digest,
        file: &File,
        is_right: io::Result<bool>,
    ) -> Result<bool, StoreError> {
        match is_right {
            Ok(true) => return Ok(true),
            Err(source) if !is_media_error(&source) => {
                let path = self.0.shared.path(&self.blob_path(function, digest));
                return Err(io_error("read", &path, source));
            }
            Ok(false) | Err(_) => self.discard(function, digest, file),
        }
        Ok(false)
    }

    /// Whether the blob exists, with the same verification as [`Store::open_blob`]. This counts as
    /// a use, and the first check reads the whole blob.
    pub fn contains(&self, function: DigestFunction, digest: &Digest) -> bool {
        match self.lookup(function, digest) {
            Presence::Absent if digest.size > 0 => false,
            Presence::Present
                if self.is_unmodified_at(&self.blob_path(function, digest), digest) =>
            {
                true
            }
            _ => match self.open_blob(function, digest) {
                Ok(file) => file.is_some(),
                Err(error) => {
                    // Report the blob as missing, so that the caller writes it again or fetches it
                    // from elsewhere.
                    tracing::warn!(%digest, %error, "cannot open a blob");
                    false
                }
            },
        }
    }

    fn is_unmodified_at(&self, path: &str, digest: &Digest) -> bool {
        is_untouched(syscalls::stat_at(self.0.shared.directories.blobs(), path), digest)
    }

    fn lookup(&self, function: DigestFunction, digest: &Digest) -> Presence {
        let shared = &self.0.shared;
        let (key, mut index) = (self.key(function, digest), shared.index());
        self.record_access(key, &mut index);
        index.lookup(
            &key,
            digest.size,
            if self.2 == AccessMode::Untracked { 0 } else { shared.clock.tick() },
        )
    }

    pub(super) fn open_file(
        &self,
        function: DigestFunction,
        digest: &Digest,
        known: Presence,
    ) -> Result<Option<File>, StoreError> {
        if known == Presence::Absent {
            return Ok(None);
        }
        let shared = &self.0.shared;
        let path = self.blob_path(function, digest);
        let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC | OFlag::O_NOFOLLOW;
        let place = self.exclude_direct_writers(digest);
        let opened =
            nix::fcntl::openat(shared.directories.blobs(), path.as_str(), flags, Mode::empty());
        drop(place);
        match opened {
            Ok(fd) => Ok(Some(File::from(fd))),
            Err(Errno::ENOENT) => {
                self.forget(function, digest);
                Ok(None)
            }
            Err(source) => Err(io_error("open", &shared.path(&path), source)),
        }
    }

    /// Returns the digests that the store lacks, in input order and without duplicates.
    pub fn missing(&self, function: DigestFunction, digests: &[Digest]) -> Vec<Digest> {
        let mut seen = std::collections::HashSet::with_capacity(digests.len());
        let each = Vec::from_iter(digests.iter().filter(|digest| seen.insert(**digest)));
        let lacked = |it: &&Digest| (!self.contains(function, it)).then_some(**it);
        let lacked = threads::map(&each, (threads::file_thread_count(), LOOKUPS_PER_TASK), lacked);
        lacked.into_iter().flatten().collect()
    }

    /// Whether the index records the blob as present and verified. This does not check the disk.
    pub(crate) fn is_listed(&self, function: DigestFunction, digest: &Digest) -> bool {
        // Pass zero as the current time, so that a blob's verification does not expire. A download
        // can take hours, and the blobs that arrived first must still count as present.
        let (key, mut index) = (self.key(function, digest), self.0.shared.index());
        self.record_access(key, &mut index);
        index.lookup(&key, digest.size, 0) == Presence::Present
    }

    /// Whether the index shows that the blob is absent. This does not check the disk.
    pub fn is_absent(&self, function: DigestFunction, digest: &Digest) -> bool {
        self.lookup(function, digest) == Presence::Absent
    }

    /// Async version of [`Store::missing`].
    pub(crate) async fn missing_async(
        &self,
        function: DigestFunction,
        digests: Vec<Digest>,
    ) -> Vec<Digest> {
        if digests.is_empty() {
            return digests;
        }
        let store = self.clone();
        off_thread(move || store.missing(function, &digests)).await
    }

    /// Async version of [`Store::contains`].
    pub(crate) async fn contains_async(&self, function: DigestFunction, digest: Digest) -> bool {
        self.missing_async(function, vec![digest]).await.is_empty()
    }

    /// Creates a hard link to a blob at `name` in `dir`.
    ///
    /// The link refers to the store's own read-only file, dated 2000-01-01. A process with
    /// permission to modify that file must see it only through a read-only mount.
    pub(crate) fn link(
        &self,
        digest: &Digest,
        executable: bool,
        dir: impl AsFd,
        name: &str,
    ) -> Result<LinkOutcome, Errno> {
        let shared = &self.0.shared;
        let function = DigestFunction::Blake3;
        if !self.contains(function, digest) {
            return Ok(LinkOutcome::Missing);
        }
        let mut path = self.blob_path(function, digest);
        if executable {
            path.push_str(".x");
            let twin =
                shared.index().get(&self.key(function, digest)).and_then(|it| it.executable_copy);
            let has_twin =
                twin == Some(ExecutableCopy::Trusted) && self.is_unmodified_at(&path, digest);
            if !has_twin && !self.make_executable_copy(digest)? {
                return Ok(LinkOutcome::Missing);
            }
        }
        let place = self.exclude_direct_writers(digest);
        let linked = nix::unistd::linkat(
            shared.directories.blobs(),
            path.as_str(),
            dir.as_fd(),
            &*to_os_name(name),
            AtFlags::empty(),
        );
        drop(place);
        match linked {
            Ok(()) => Ok(LinkOutcome::Created),
            Err(Errno::EMLINK) => Ok(LinkOutcome::TooMany),
            Err(Errno::ENOENT) => {
                self.forget(function, digest);
                Ok(LinkOutcome::Missing)
            }
            Err(error) => Err(error),
        }
    }

    /// Records a blob as verified. Returns false if the blob has been removed in the meantime.
    fn mark_verified(&self, function: DigestFunction, digest: &Digest, file: &File) -> bool {
        let shared = &self.0.shared;
        let used = shared.clock.tick();
        // Refresh the access time, which orders eviction. Also repair the fixed date, in case the
        // writer was killed just after writing the last byte.
        if let Ok(stat) = fstat(file)
            && ((used / 1_000_000) as i64 - stat.st_atime > ATIME_UPDATE_INTERVAL_S
                || stat.st_mtime != FIXED_TIME_S)
        {
            let _ = set_blob_attributes(file, BLOB_MODE);
        }
        shared.index().set_verified(self.key(function, digest), digest.size, used)
    }

    /// Removes a corrupt blob. `file` is the copy that was found corrupt, so a replacement written
    /// since then is kept.
    pub(crate) fn discard(&self, function: DigestFunction, digest: &Digest, file: &File) {
        let shared: &Shared = &self.0.shared;
        tracing::warn!(%digest, function = function.as_str(), "removed a corrupt blob");
        let _place = shared.lock_shard_exclusive(digest.hash[0]);
        let inode = fstat(file).map(|stat| stat.st_ino);
        if self.inode(function, digest) == inode {
            shared.index().remove(&self.key(function, digest));
            eviction::unlink(shared, &self.key(function, digest), digest.size);
        }
    }

    /// Removes a blob even if it is pinned.
    pub(crate) fn erase(&self, function: DigestFunction, digest: &Digest) {
        let (shared, key): (&Shared, _) = (&self.0.shared, self.key(function, digest));
        let _place = shared.lock_shard_exclusive(digest.hash[0]);
        if self.inode(function, digest).is_ok() {
            shared.index().remove(&key);
            eviction::unlink(shared, &key, digest.size);
        }
    }

    /// Removes provisional blobs that should not have been stored. A pinned blob is removed when
    /// its last pin or [pinning handle](Store::pinning) is dropped.
    pub fn roll_back(&self, function: DigestFunction, digests: &[Digest]) {
        let keys: Vec<Key> = digests.iter().map(|digest| self.key(function, digest)).collect();
        let mut index = self.0.shared.index();
        keys.iter().for_each(|key| index.mark_rolled_back(key));
        drop(index);
        self.0.shared.remove_rolled_back(&keys);
    }

    /// Removes a blob from the index after its file was found missing.
    fn forget(&self, function: DigestFunction, digest: &Digest) {
        let (shared, key) = (&self.0.shared, self.key(function, digest));
        if shared.index().get(&key).is_none() {
            return;
        }
        // Check again under the lock. A concurrent writer has then either stored and indexed the
        // file, or done neither.
        let _place = shared.lock_shard_exclusive(digest.hash[0]);
        if self.inode(function, digest) == Err(Errno::ENOENT) {
            shared.index().remove(&key);
        }
    }

    fn inode(&self, function: DigestFunction, digest: &Digest) -> Result<u64, Errno> {
        let path = self.blob_path(function, digest);
        Ok(syscalls::stat_at(self.0.shared.directories.blobs(), path.as_str())?.st_ino)
    }
}

/// Whether a file still has the fixed date and the expected size. Any write would change the date.
fn is_untouched(file: Result<FileStat, Errno>, digest: &Digest) -> bool {
    file.is_ok_and(|it| it.st_mtime == FIXED_TIME_S && it.st_size as u64 == digest.size)
}

/// Reads a file of the expected `size`, usually with one system call. If the file is too long, the
/// result is longer than `size`.
fn read_whole(file: &File, size: usize, bytes: &mut Vec<u8>) -> io::Result<()> {
    bytes.reserve_exact(size + 1);
    while bytes.len() < size {
        match rustix::io::read(file, rustix::buffer::spare_capacity(bytes)) {
            Ok(0) => break,
            Ok(_) | Err(rustix::io::Errno::INTR) => (),
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}

/// Whether the file's content matches `digest`. The file position is not changed.
fn matches_digest(function: DigestFunction, digest: &Digest, file: &File) -> io::Result<bool> {
    // A power failure can leave the file shorter than its name declares.
    if file.metadata()?.len() != digest.size {
        return Ok(false);
    }
    let mut hasher = Hasher::new(function);
    let mut buffer = vec![0; digest.size.min(CHECK_BYTES) as usize];
    let mut offset = 0;
    while offset < digest.size {
        let count = read_at(file, &mut buffer, offset)?;
        if count == 0 {
            return Ok(false);
        }
        hasher.update(&buffer[..count]);
        offset += count as u64;
    }
    Ok(hasher.finish() == *digest)
}

/// Whether the error is a media error (`EIO`), which means that the content is lost.
fn is_media_error(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::EIO as i32)
}

/// The outcome of hard-linking a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkOutcome {
    Created,
    Missing,
    /// The file has reached the file system's link limit, so the caller must copy it.
    TooMany,
}
