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

use super::index::{Key, Known, Twin};
use super::write::{BLOB_MODE, FIXED_TIME_S, finish};
use super::{ACCESS_SAVE_S, Shared, Store, StoreError, Use, io_error, scan};
use crate::hash::{Hasher, digest_of};
use crate::name::os;
use crate::{sys, threads};

/// Blobs that one thread looks for at a time: fewer are not worth another one.
const LOOKS_AT_ONCE: usize = 512;

/// What is read at a time of a blob that is verified, bytes.
const CHECK_BYTES: u64 = 256 << 10;

/// So many blobs are read without a change of the thread, each of so many bytes at most.
const AT_ONCE_MAX: usize = 64;
const AT_ONCE_BYTES_MAX: u64 = 128 << 10;

/// Most that is read so for one request, bytes: less than a millisecond.
const ALL_AT_ONCE_BYTES_MAX: u64 = 1 << 20;

impl Store {
    /// The blob's bytes, verified; none where it is missing. A corrupt one is removed
    /// and counts as missing.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] where the disk fails.
    pub fn get(
        &self,
        function: DigestFunction,
        digest: &Digest,
    ) -> Result<Option<Bytes>, StoreError> {
        if digest.size == 0 {
            return Ok((*digest == digest_of(function, b"")).then(Bytes::new));
        }
        let known = self.look(function, digest);
        let Some(file) = self.open_file(function, digest, known)? else { return Ok(None) };
        let mut bytes = Vec::new();
        // Many agents ask for the same.
        let is_lent = self.2 == Use::Lent && known == Known::Present;
        let is_right = read_whole(&file, digest.size as usize, &mut bytes).map(|()| {
            (is_lent && self.is_intact(function, digest, &bytes))
                || digest_of(function, &bytes) == *digest
        });
        let there = self.stays(function, digest, &file, is_right)?
            && (known == Known::Present || self.admit(function, digest, &file));
        Ok(there.then(|| Bytes::from(bytes)))
    }

    /// [`Store::get`] for who must not block. A small blob that the kernel has in memory costs less than a change of
    /// the thread.
    pub(crate) async fn read(
        &self,
        function: DigestFunction,
        digest: Digest,
    ) -> Result<Option<Bytes>, StoreError> {
        if let Some(bytes) = self.get_at_once(function, &digest) {
            return Ok(Some(bytes));
        }
        let store = self.clone();
        off_thread(move || store.get(function, &digest)).await
    }

    /// The first of these blobs, as many as are had without a change of the thread.
    pub(crate) fn first_at_once(&self, function: DigestFunction, digests: &[Digest]) -> Vec<Bytes> {
        let mut left = ALL_AT_ONCE_BYTES_MAX;
        let get = |digest: &Digest| {
            left = left.checked_sub(digest.size)?;
            self.get_at_once(function, digest)
        };
        digests.iter().take(AT_ONCE_MAX).map_while(get).collect()
    }

    /// None where anything would wait for the disk, or is wrong: the long way tells.
    fn get_at_once(&self, function: DigestFunction, digest: &Digest) -> Option<Bytes> {
        use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
        use rustix::io::{ReadWriteFlags, preadv2};
        if digest.size > AT_ONCE_BYTES_MAX || self.look(function, digest) != Known::Present {
            return None;
        }
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let path = self.blob_path(function, digest);
        let file = openat2(
            self.0.shared.folders.blobs(),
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

    /// Whether these are the bytes of a blob that is there. They are hashed once, and known by their CRC from then on.
    fn is_intact(&self, function: DigestFunction, digest: &Digest, bytes: &[u8]) -> bool {
        let (key, sum) = (self.key(function, digest), NonZeroU32::new(crc32c::crc32c(bytes)));
        let known = self.0.shared.index().get(&key).and_then(|meta| meta.sum);
        if known.is_some() && known == sum {
            return bytes.len() as u64 == digest.size;
        }
        let is_right = digest_of(function, bytes) == *digest;
        if is_right {
            self.0.shared.index().set_sum(&key, sum);
        }
        is_right
    }

    /// The blob's file; none where it is missing. Its content is verified at its first use
    /// after the store was opened, after an hour without use, and after somebody wrote to it: a corrupt one is removed and counts as missing.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] where the disk fails.
    pub fn open_blob(
        &self,
        function: DigestFunction,
        digest: &Digest,
    ) -> Result<Option<File>, StoreError> {
        let known = self.look(function, digest);
        let mut file = self.open_file(function, digest, known)?;
        if file.is_none() && digest.size == 0 && *digest == digest_of(function, b"") {
            // Nobody would send it.
            self.place(function, vec![(*digest, self.tmp()?)])?;
            file = self.open_file(function, digest, Known::Unknown)?;
        }
        let Some(file) = file else { return Ok(None) };
        if known == Known::Present && is_untouched(fstat(&file), digest) {
            return Ok(Some(file));
        }
        let stays = self.stays(function, digest, &file, is_blob(function, digest, &file))?;
        Ok((stays && self.admit(function, digest, &file)).then_some(file))
    }

    /// Reads all of the blob, and says whether it is what its name says. It goes if not. No use of it.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] where the disk fails.
    pub fn verify(&self, function: DigestFunction, digest: &Digest) -> Result<bool, StoreError> {
        // One that was evicted meanwhile is not corrupt.
        let Some(file) = self.open_file(function, digest, Known::Unknown)? else { return Ok(true) };
        self.stays(function, digest, &file, is_blob(function, digest, &file))
    }

    /// Whether a blob stays whose file was read, and found to be right or not. A corrupt one is removed.
    fn stays(
        &self,
        function: DigestFunction,
        digest: &Digest,
        file: &File,
        is_right: io::Result<bool>,
    ) -> Result<bool, StoreError> {
        match is_right {
            Ok(true) => return Ok(true),
            Err(source) if !is_rot(&source) => {
                let path = self.0.shared.path(&self.blob_path(function, digest));
                return Err(io_error("read", &path, source));
            }
            Ok(false) | Err(_) => self.discard(function, digest, file),
        }
        Ok(false)
    }

    /// Whether the blob is there, as [`Store::open_blob`] says; a use of it. Reads all of
    /// it the first time.
    pub fn contains(&self, function: DigestFunction, digest: &Digest) -> bool {
        match self.look(function, digest) {
            Known::Absent if digest.size > 0 => false,
            Known::Present if self.is_as_put(&self.blob_path(function, digest), digest) => true,
            _ => match self.open_blob(function, digest) {
                Ok(file) => file.is_some(),
                Err(error) => {
                    // Whoever asks puts it again, or gets it elsewhere.
                    tracing::warn!(%digest, %error, "cannot open a blob");
                    false
                }
            },
        }
    }

    fn is_as_put(&self, path: &str, digest: &Digest) -> bool {
        is_untouched(sys::stat_at(self.0.shared.folders.blobs(), path), digest)
    }

    fn look(&self, function: DigestFunction, digest: &Digest) -> Known {
        let shared = &self.0.shared;
        let (key, mut index) = (self.key(function, digest), shared.index());
        self.keep(key, &mut index);
        index.look(&key, digest.size, if self.2 == Use::Lent { 0 } else { shared.clock.tick() })
    }

    pub(super) fn open_file(
        &self,
        function: DigestFunction,
        digest: &Digest,
        known: Known,
    ) -> Result<Option<File>, StoreError> {
        if known == Known::Absent {
            return Ok(None);
        }
        let shared = &self.0.shared;
        let path = self.blob_path(function, digest);
        let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC | OFlag::O_NOFOLLOW;
        let place = self.no_writer(digest);
        let opened =
            nix::fcntl::openat(shared.folders.blobs(), path.as_str(), flags, Mode::empty());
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

    /// Those of the digests that the store lacks, each once, in the order given.
    pub fn missing(&self, function: DigestFunction, digests: &[Digest]) -> Vec<Digest> {
        let mut seen = std::collections::HashSet::with_capacity(digests.len());
        let each = Vec::from_iter(digests.iter().filter(|digest| seen.insert(**digest)));
        let lacked = |it: &&Digest| (!self.contains(function, it)).then_some(**it);
        let lacked = threads::map(&each, (threads::for_files(), LOOKS_AT_ONCE), lacked);
        lacked.into_iter().flatten().collect()
    }

    /// Whether it was there when it was last looked at.
    pub(crate) fn is_listed(&self, function: DigestFunction, digest: &Digest) -> bool {
        // However long ago: a fetch may take hours.
        let (key, mut index) = (self.key(function, digest), self.0.shared.index());
        self.keep(key, &mut index);
        index.look(&key, digest.size, 0) == Known::Present
    }

    /// Whether it is known not to be there, without a look at the disk.
    pub fn is_absent(&self, function: DigestFunction, digest: &Digest) -> bool {
        self.look(function, digest) == Known::Absent
    }

    /// [`Store::missing`] for who must not block.
    pub(crate) async fn lacks(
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

    /// [`Store::contains`] likewise.
    pub(crate) async fn has(&self, function: DigestFunction, digest: Digest) -> bool {
        self.lacks(function, vec![digest]).await.is_empty()
    }

    /// Puts a hard link of the blob at `name` in `dir`; false where the blob is missing.
    /// The linked file is read-only, dated 2000-01-01 and the store's own: nobody who
    /// can write to it may ever see it other than through a read-only mount.
    pub(crate) fn link(
        &self,
        digest: &Digest,
        executable: bool,
        dir: impl AsFd,
        name: &str,
    ) -> Result<Linked, Errno> {
        let shared = &self.0.shared;
        let function = DigestFunction::Blake3;
        if !self.contains(function, digest) {
            return Ok(Linked::Missing);
        }
        let mut path = self.blob_path(function, digest);
        if executable {
            path.push_str(".x");
            let twin = shared.index().get(&self.key(function, digest)).and_then(|it| it.twin);
            let has_twin = twin == Some(Twin::Believed) && self.is_as_put(&path, digest);
            if !has_twin && !self.make_twin(digest)? {
                return Ok(Linked::Missing);
            }
        }
        let place = self.no_writer(digest);
        let linked = nix::unistd::linkat(
            shared.folders.blobs(),
            path.as_str(),
            dir.as_fd(),
            &*os(name),
            AtFlags::empty(),
        );
        drop(place);
        match linked {
            Ok(()) => Ok(Linked::Yes),
            Err(Errno::EMLINK) => Ok(Linked::TooMany),
            Err(Errno::ENOENT) => {
                self.forget(function, digest);
                Ok(Linked::Missing)
            }
            Err(error) => Err(error),
        }
    }

    /// Takes up a blob whose content was read and is right. False: it went away meanwhile.
    fn admit(&self, function: DigestFunction, digest: &Digest, file: &File) -> bool {
        let shared = &self.0.shared;
        let used = shared.clock.tick();
        // Its access time orders evictions. Who wrote it may have been killed behind the last byte.
        if let Ok(stat) = fstat(file)
            && ((used / 1_000_000) as i64 - stat.st_atime > ACCESS_SAVE_S
                || stat.st_mtime != FIXED_TIME_S)
        {
            let _ = finish(file, BLOB_MODE);
        }
        shared.index().set_checked(self.key(function, digest), digest.size, used)
    }

    /// Removes a blob that is not what its name says, as this file of it shows. One that
    /// was put in its place since stays.
    pub(crate) fn discard(&self, function: DigestFunction, digest: &Digest, file: &File) {
        let shared: &Shared = &self.0.shared;
        tracing::warn!(%digest, function = function.as_str(), "removed a corrupt blob");
        let _place = shared.remove_from(digest.hash[0]);
        let inode = fstat(file).map(|stat| stat.st_ino);
        if self.inode(function, digest) == inode {
            shared.index().remove(&self.key(function, digest));
            scan::unlink(shared, &self.key(function, digest), digest.size);
        }
    }

    /// Removes a blob even if it is pinned.
    pub(crate) fn erase(&self, function: DigestFunction, digest: &Digest) {
        let (shared, key): (&Shared, _) = (&self.0.shared, self.key(function, digest));
        let _place = shared.remove_from(digest.hash[0]);
        if self.inode(function, digest).is_ok() {
            shared.index().remove(&key);
            scan::unlink(shared, &key, digest.size);
        }
    }

    /// Of these, what was put [on trial](Store::on_trial) and nobody else wanted since.
    pub fn on_trial_among(&self, function: DigestFunction, digests: &[Digest]) -> Vec<Digest> {
        let index = self.0.shared.index();
        let is_on_trial = |digest: &&Digest| {
            index.get(&self.key(function, digest)).is_some_and(|meta| meta.on_trial)
        };
        digests.iter().filter(is_on_trial).copied().collect()
    }

    /// Removes blobs that were on trial and should not have been put, as soon as nobody needs them:
    /// at the latest when the last handle is gone that [keeps](Store::keeping) them.
    pub fn take_back(&self, function: DigestFunction, digests: &[Digest]) {
        let keys: Vec<Key> = digests.iter().map(|digest| self.key(function, digest)).collect();
        let mut index = self.0.shared.index();
        keys.iter().for_each(|key| index.condemn(key));
        drop(index);
        self.0.shared.remove_condemned(&keys);
    }

    /// Takes a blob out of the index whose file was seen to be gone.
    fn forget(&self, function: DigestFunction, digest: &Digest) {
        let (shared, key) = (&self.0.shared, self.key(function, digest));
        if shared.index().get(&key).is_none() {
            return;
        }
        // Whoever puts it has its file in place and told the index, or neither.
        let _place = shared.remove_from(digest.hash[0]);
        if self.inode(function, digest) == Err(Errno::ENOENT) {
            shared.index().remove(&key);
        }
    }

    fn inode(&self, function: DigestFunction, digest: &Digest) -> Result<u64, Errno> {
        let path = self.blob_path(function, digest);
        Ok(sys::stat_at(self.0.shared.folders.blobs(), path.as_str())?.st_ino)
    }
}

/// Whether a file is as the store left it: who writes to it changes its date.
fn is_untouched(file: Result<FileStat, Errno>, digest: &Digest) -> bool {
    file.is_ok_and(|it| it.st_mtime == FIXED_TIME_S && it.st_size as u64 == digest.size)
}

/// Reads a file that is to have so many bytes, as a rule by one call. Of a longer one there are more.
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

/// Whether the file holds what the digest names. Its position stays.
fn is_blob(function: DigestFunction, digest: &Digest, file: &File) -> io::Result<bool> {
    // A power cut may have left it shorter than its name says.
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

/// Whether the disk cannot read what it took: the content is lost.
fn is_rot(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::EIO as i32)
}

/// How a hard link went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Linked {
    Yes,
    Missing,
    /// The file system takes no more links of this file: copy it.
    TooMany,
}
