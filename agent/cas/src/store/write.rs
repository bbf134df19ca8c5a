//! Putting blobs.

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

use super::index::{Index, Meta};
use super::{Shared, Store, StoreError, io_error, scan};
use crate::durable::{self, MANY, folders_above};
use crate::hash::{Hasher, digest_of, hashed};
use crate::holes::{self, Solid};
use crate::sys::FileStamp;

/// Files up to this many bytes are read whole before they are put: nothing is written
/// for those that are there already.
const SMALL_FILE_BYTES: u64 = 1 << 20;

/// What a file's read is cut into, bytes.
const CHUNK_BYTES: usize = 256 << 10;

/// From this size on a file is read once, and not to see first whether it is there, where no blob
/// has its size.
const HUGE_FILE_BYTES: u64 = 64 << 20;

/// What is copied of a file before it is hashed, bytes, and how many such parts may wait for that.
const PART_BYTES: u64 = 8 << 20;
const PARTS_AHEAD: usize = 64;

/// What is removed at least where the disk is full, bytes: not every put is to wait for that.
const ROOM_BYTES_MIN: u64 = 256 << 20;

/// How often a file that changes while it is read is tried.
const READ_TRIES: u32 = 3;

/// The time of every file of the store, seconds: 2000-01-01. Hard links of it stand in
/// trees whose files must not tell when they were made.
pub(crate) const FIXED_TIME_S: i64 = 946_684_800;

pub(super) const BLOB_MODE: u32 = 0o444;

impl Store {
    /// Puts these bytes. There already: only the use is noted.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] where the disk fails.
    pub fn put(&self, function: DigestFunction, bytes: &[u8]) -> Result<Digest, StoreError> {
        let digests = self.put_many(function, [bytes])?;
        Ok(digests[0])
    }

    /// Puts several blobs; durable ones share one sync. The digests come in order.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] where the disk fails; some blobs may be there.
    pub fn put_many<'a>(
        &self,
        function: DigestFunction,
        blobs: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<Vec<Digest>, StoreError> {
        let (digests, blobs) = hashed(function, blobs);
        self.put_hashed(function, &blobs)?;
        Ok(digests)
    }

    /// Puts blobs whose digests the caller has computed from these very bytes.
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
                // Room for this one is not made of those before it.
                pins.push(self.pin(function, &std::mem::take(&mut direct)));
            }
            let mut tmp = self.with_room(digest.size, || {
                let tmp = self.tmp()?;
                tmp.write_at(bytes, 0)?;
                Ok::<_, StoreError>(tmp)
            })?;
            // A batch may be larger than the number of files that may be open, so only
            // those of a small one stay open for their syncs.
            if !self.is_durable() || staged.len() >= MANY {
                tmp.close()?;
            }
            staged.push((digest, tmp));
        }
        drop(pins);
        if !direct.is_empty() && staged.is_empty() {
            scan::evict_if_full(&self.0.shared);
        }
        self.place(function, staged)
    }

    /// Puts a file's content. The caller opened it, so no path is followed here;
    /// `path` is for messages. What the store lacks is shown to `ask` first.
    ///
    /// # Errors
    ///
    /// [`StoreError::Changing`] where somebody keeps writing to the file,
    /// [`StoreError::Io`] where the disk fails, and what `ask` says.
    pub(crate) fn put_open_file<E: From<StoreError>>(
        &self,
        function: DigestFunction,
        file: &mut File,
        path: &Path,
        ask: &dyn Fn(&mut dyn Read) -> Result<(), E>,
    ) -> Result<Digest, E> {
        for _ in 0..READ_TRIES {
            let size = file.metadata().map_err(|source| io_error("stat", path, source))?.len();
            // One byte more than was promised shows that the file grows.
            if let Some(digest) = self.put_once(function, file, path, (size, size + 1), ask)? {
                return Ok(digest);
            }
            file.rewind().map_err(|source| io_error("rewind", path, source))?;
        }
        Err(StoreError::Changing { path: path.to_owned() }.into())
    }

    /// Puts a file that may still be appended to, such as a log, up to its current length.
    ///
    /// # Errors
    ///
    /// [`StoreError::Changing`] if the bytes up to that length keep changing, and otherwise as
    /// [`Self::put_open_file`].
    pub(crate) fn put_growing_file<E: From<StoreError>>(
        &self,
        function: DigestFunction,
        file: &mut File,
        path: &Path,
        ask: &dyn Fn(&mut dyn Read) -> Result<(), E>,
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
            let Some(digest) = self.put_once(function, file, path, (size, size), ask)? else {
                continue;
            };
            if stamp(file)? == before {
                return Ok(digest);
            }
            // A second pass tells an append from a write to the bytes that were read.
            file.rewind().map_err(unreadable)?;
            if hash_up_to(function, file, size).map_err(unreadable)? == digest {
                return Ok(digest);
            }
        }
        Err(StoreError::Changing { path: path.to_owned() }.into())
    }

    /// Puts a file's content.
    ///
    /// # Errors
    ///
    /// [`StoreError::Changing`] where somebody keeps writing to the file, and
    /// [`StoreError::Io`] where the disk fails.
    pub fn put_file(&self, function: DigestFunction, path: &Path) -> Result<Digest, StoreError> {
        let mut file = File::open(path).map_err(|source| io_error("open", path, source))?;
        self.put_open_file(function, &mut file, path, &|_| Ok(()))
    }

    /// Reads at most `limit` bytes and stores them if the store lacks them. Returns `None` unless
    /// there were exactly `size` bytes.
    fn put_once<E: From<StoreError>>(
        &self,
        function: DigestFunction,
        file: &mut File,
        path: &Path,
        (size, limit): (u64, u64),
        ask: &dyn Fn(&mut dyn Read) -> Result<(), E>,
    ) -> Result<Option<Digest>, E> {
        if size <= SMALL_FILE_BYTES {
            let mut bytes = Vec::with_capacity(size as usize + 1);
            let read = Read::by_ref(file).take(limit).read_to_end(&mut bytes);
            if read.map_err(|source| io_error("read", path, source))? as u64 != size {
                return Ok(None);
            }
            let digest = digest_of(function, &bytes);
            if !self.contains(function, &digest) {
                ask(&mut &bytes[..])?;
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
        let (mut tmp, digest) = self.with_room(size, || {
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
        ask(&mut Solid::new(copy))?;
        self.place(function, vec![(digest, tmp)])?;
        Ok(Some(digest))
    }

    /// Makes the executable file of a blob; false where the blob is missing.
    pub(super) fn make_twin(&self, digest: &Digest) -> Result<bool, Errno> {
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
            .with_room(digest.size, || {
                source.rewind()?;
                let mut tmp = self.tmp().map_err(io::Error::other)?;
                holes::copy(&mut source, tmp.file())?;
                Ok::<_, io::Error>(tmp)
            })
            .map_err(errno)?;
        tmp.close_with_mode(0o555)?;
        let path = format!("{}.x", self.blob_path(function, digest));
        let _place = shared.put_into(digest.hash[0]);
        tmp.rename(&path)?;
        shared.index().set_twin(self.key(function, digest));
        Ok(true)
    }

    /// Does what writes so many bytes to the disk. Where that is full, what was not used for longest
    /// goes, and it is tried once more: who looks after the disk does so now and then, and may be
    /// late.
    pub(crate) fn with_room<T, E: std::error::Error + 'static>(
        &self,
        bytes: u64,
        mut write: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        match write() {
            Err(error) if is_full(&error) && self.0.shared.is_copy() => {
                self.make_room(bytes.max(ROOM_BYTES_MIN));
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
            .in_folders(|| nix::fcntl::openat(shared.folders.tmp(), name.as_str(), flags, mode))
            .map_err(|source| io_error("create a file in", &shared.root.join("tmp"), source))?;
        Ok(TmpFile { store: self.clone(), name, file: Some(File::from(file)), placed: false })
    }

    /// Gives complete files their names, durably if that is asked for.
    pub(super) fn place(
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
            let _places: Vec<_> = folders.iter().map(|folder| shared.put_into(*folder)).collect();
            let (mut changed, are_many) = (BTreeSet::new(), staged.len() >= MANY);
            for (digest, tmp) in &mut staged {
                tmp.close()?;
                let path = self.blob_path(function, digest);
                let made = tmp.rename(&path).map_err(|source| {
                    io_error("move a temporary file to", &shared.path(&path), source)
                })?;
                if durable {
                    // Batches are put side by side, and another one may just have made the folder.
                    let above = if are_many { usize::MAX } else { 1 + made };
                    changed.extend(folders_above(&path).take(above).map(str::to_owned));
                }
            }
            if durable {
                let changed = Vec::from_iter(changed.iter().map(String::as_str));
                durable::sync(&shared.folders.blobs(), &changed, 0)
                    .map_err(|source| io_error("sync the directories of", &shared.root, source))?;
            }
            // Last, so that nobody takes a blob for durable before it is.
            let mut index = shared.index();
            staged.iter().for_each(|(digest, _)| self.enter(function, digest, &mut index));
        }
        scan::evict_if_full(shared);
        Ok(())
    }

    /// Tells the index of a blob whose file is in place.
    pub(super) fn enter(&self, function: DigestFunction, digest: &Digest, index: &mut Index) {
        let (key, used) = (self.key(function, digest), self.0.shared.clock.tick());
        let (size, on_trial) = (digest.size, self.2 == super::Use::OnTrial);
        self.keep(key, index);
        index.insert(key, Meta { size, used, checked: true, on_trial, ..Meta::default() });
    }
}

/// Gives a file this mode, whatever the umask is, and the time of the store's files.
pub(super) fn finish(file: &File, mode: u32) -> Result<(), Errno> {
    nix::sys::stat::fchmod(file, Mode::from_bits_truncate(mode))?;
    nix::sys::stat::futimens(file, &TimeSpec::UTIME_NOW, &TimeSpec::new(FIXED_TIME_S, 0))
}

/// Syncs the content of staged files.
fn sync_files(shared: &Shared, staged: &[(Digest, TmpFile)]) -> Result<(), StoreError> {
    if staged.len() >= MANY {
        let names = Vec::from_iter(staged.iter().map(|(_, tmp)| tmp.name.as_str()));
        let bytes = staged.iter().map(|(digest, _)| digest.size).sum();
        return durable::sync(&shared.folders.tmp(), &names, bytes)
            .map_err(|source| io_error("sync", &shared.root, source));
    }
    for file in staged.iter().filter_map(|(_, tmp)| tmp.file.as_ref()) {
        nix::unistd::fdatasync(file).map_err(|source| io_error("sync", &shared.root, source))?;
    }
    Ok(())
}

/// A file in `tmp/` that goes away unless it is placed.
#[derive(Debug)]
pub(super) struct TmpFile {
    store: Store,
    name: String,
    /// None once it is complete.
    file: Option<File>,
    placed: bool,
}

impl TmpFile {
    fn file(&mut self) -> &mut File {
        self.file.as_mut().expect("a file is written before it is closed")
    }

    /// The file's own position stays.
    pub(super) fn write_at(&self, bytes: &[u8], at: u64) -> Result<(), StoreError> {
        let file = self.file.as_ref().expect("a file is written before it is closed");
        let (len, left) =
            (bytes.len() as u64, self.store.0.shared.left_free.load(Ordering::Relaxed));
        let left = left.saturating_mul(if at + len > SMALL_FILE_BYTES { 2 } else { 1 });
        let is_short = |it: Statvfs| {
            it.blocks_available().saturating_mul(it.fragment_size()) < left.saturating_add(len)
        };
        if left > 0 && fstatvfs(file).is_ok_and(is_short) {
            return Err(self.error("write", io::Error::from(Errno::ENOSPC)));
        }
        file.write_all_at(bytes, at).map_err(|error| self.error("write", error))
    }

    /// Leaves a hole up to there, behind all that was written.
    pub(super) fn leave_hole(&self, end: u64) -> Result<(), StoreError> {
        let file = self.file.as_ref().expect("a file is written before it is closed");
        file.set_len(end).map_err(|error| self.error("write", error))
    }

    /// Completes it.
    fn close(&mut self) -> Result<(), StoreError> {
        self.close_with_mode(BLOB_MODE).map_err(|error| self.error("finish writing", error))
    }

    fn close_with_mode(&mut self, mode: u32) -> Result<(), Errno> {
        self.file.take().map_or(Ok(()), |file| finish(&file, mode))
    }

    /// Gives it its name, and says how many folders had to be made for it.
    fn rename(&mut self, path: &str) -> Result<usize, Errno> {
        let shared = &self.store.0.shared;
        let rename = || {
            nix::fcntl::renameat(
                shared.folders.tmp(),
                self.name.as_str(),
                shared.folders.blobs(),
                path,
            )
        };
        let made = match rename() {
            Err(Errno::ENOENT) => {
                let made = shared.make_folders(path)?;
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
                self.store.0.shared.folders.tmp(),
                self.name.as_str(),
                UnlinkatFlags::NoRemoveDir,
            );
        }
    }
}

/// Whether the reason is a disk without room.
pub(crate) fn is_full(error: &(dyn std::error::Error + 'static)) -> bool {
    let kind =
        |error: &(dyn std::error::Error + 'static)| Some(error.downcast_ref::<io::Error>()?.kind());
    steading_base::causes(error)
        .any(|error| matches!(kind(error), Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded)))
}

/// Copies a file, and hashes the copy while that grows: the copy is what is kept.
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
                    holes::zeros(end - at).for_each(|zeros| hasher.update(zeros));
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
        let (mut copied, mut copying) = (0, holes::Copying::new(from, to));
        while copied < size {
            let (more, is_hole) = copying.part(PART_BYTES.min(size - copied))?;
            copied += more;
            // Where nobody listens hashing has failed, and says why.
            if more == 0 || grown.send((copied, is_hole)).is_err() {
                break;
            }
        }
        drop(grown);
        hashing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// The digest of what is left to be read.
///
/// # Errors
///
/// The file cannot be read.
pub fn hash_reader(function: DigestFunction, file: &mut File) -> io::Result<Digest> {
    hash_up_to(function, file, u64::MAX)
}

/// The digest of the next `left` bytes, or of fewer if the file ends first.
fn hash_up_to(function: DigestFunction, file: &mut File, mut left: u64) -> io::Result<Digest> {
    let mut hasher = Hasher::new(function);
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let hole = holes::pass(file)?.min(left);
        holes::zeros(hole).for_each(|zeros| hasher.update(zeros));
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
