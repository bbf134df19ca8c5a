//! Blobs by digest on the local disk.
//!
//! One plain file per blob, `blobs/@PROJECT/FUNCTION/AB/HASH-SIZE`, mode 0444, dated
//! 2000-01-01, so that hard links of it can stand in read-only trees; executables
//! get a second file, `HASH-SIZE.x`, mode 0555, when such a tree first wants one.
//! Files arrive by rename from `tmp/`, so a process that is killed leaves nothing
//! but rubbish there, which the next start sweeps out; but see [`direct`].
//!
//! A handle sees one [`Space`]; all of them share one bound and one index. The undivided one, which
//! [`Store::open`] gives, has no `@PROJECT` in its paths.
//!
//! The folder belongs to one process at a time: whoever owns the data directory
//! holds its lock.

mod direct;
mod folders;
mod group;
mod index;
mod read;
mod scan;
mod write;
mod writer;

use std::collections::HashSet;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use steading_base::{FileError, if_there};
use steading_model::{Digest, DigestFunction, Space};

pub use folders::closed_folder;
use index::{Index, Key, UseClock};
pub(crate) use read::Linked;
pub use write::hash_reader;
pub(crate) use write::{FIXED_TIME_S, is_full};
pub use writer::BlobWriter;

/// How much an eviction leaves, in hundredths of the bound: it makes room for more
/// than one blob, or every put would evict.
const EVICT_TO_PERCENT: u64 = 90;

/// A blob's access time on disk is renewed when it is older than this many seconds:
/// it orders evictions after a restart, for which a day is fine enough.
const ACCESS_SAVE_S: i64 = 24 * 3600;

/// How long an eviction that could not make enough room stands for the next ones, where
/// what must stay is found out by reading all of it. Nobody is warned more often either.
const EVICT_PAUSE: Duration = Duration::from_secs(10);

/// Lists the blobs that must stay, whenever others are to go. None: nobody can tell now,
/// and nothing goes.
pub type Named = Box<dyn Fn() -> Option<Vec<(Space, DigestFunction, Digest)>> + Send + Sync>;

struct Bound {
    bytes_max: u64,
    named: Named,
}

impl std::fmt::Debug for Bound {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Bound").field("bytes_max", &self.bytes_max).finish_non_exhaustive()
    }
}

/// How a store is kept.
#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    /// What the blobs may take on disk, bytes. Pinned blobs may exceed it.
    pub bytes_max: u64,
    /// Sync a blob's bytes and its name before the put is acknowledged.
    pub durable: bool,
}

/// Why the store could not do it.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(transparent)]
    Io(#[from] FileError),
    /// The sender's mistake.
    #[error("digest mismatch: expected `{expected}`, found `{actual}`")]
    Mismatch { expected: Digest, actual: Digest },
    /// The sender's mistake.
    #[error("the data is longer than the {size} bytes that its digest declares")]
    TooLong { size: u64 },
    /// The file's fault: somebody writes to it.
    #[error("`{path}` changed while it was being read; try again when nothing is writing to it")]
    Changing { path: PathBuf },
}

/// A content-addressed store. Clones share it.
#[derive(Clone, Debug)]
pub struct Store(Arc<Inner>, Option<Arc<Kept>>, Use, Space);

/// What it means for a blob to go through a handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Use {
    Wanted,
    /// See [`Store::on_trial`].
    OnTrial,
    /// Another machine reads it, which keeps it here no longer.
    Lent,
}

#[derive(Debug)]
struct Inner {
    shared: Arc<Shared>,
    scan: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Debug)]
struct Shared {
    root: PathBuf,
    folders: folders::Folders,
    tmp_last: AtomicU64,
    options: StoreOptions,
    index: Mutex<Index>,
    /// Bytes in `tmp/` of blobs that come in pieces.
    arriving: AtomicU64,
    /// See [`Store::leave_free`].
    left_free: AtomicU64,
    /// One for each folder of blobs, by the first byte of their hashes. Shared by whoever
    /// puts a file in place and tells the index, or opens one; alone for whoever removes one from both, or writes one there.
    places: [RwLock<()>; 256],
    /// Who waits for the next sync.
    group: Mutex<group::Group>,
    /// Set where the bound came after the opening.
    bound: OnceLock<Bound>,
    /// One eviction at a time; until when the next one would find no more to remove than
    /// the last.
    evicting: Mutex<Option<Instant>>,
    clock: UseClock,
    stop: AtomicBool,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        let handle = self.scan.lock().take();
        // The scan may be the last to let go, of what it asked for named blobs.
        let this = std::thread::current().id();
        if let Some(handle) = handle.filter(|handle| handle.thread().id() != this) {
            handle.thread().unpark();
            let _ = handle.join();
        }
    }
}

impl Store {
    /// Opens the store in this folder, or makes it. What it holds is listed in the
    /// background: it answers from the disk until that is through.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] where the folder cannot be made or read.
    pub fn open(dir: &Path, options: StoreOptions) -> Result<Self, StoreError> {
        make_dir(dir)?;
        // It may have been made by others, for all to enter.
        fs::set_permissions(dir, fs::Permissions::from_mode(0o700))
            .map_err(|source| io_error("restrict the permissions of", dir, source))?;
        let (blobs, tmp) = (dir.join("blobs"), dir.join("tmp"));
        make_dir(&blobs)?;
        for function in [DigestFunction::Blake3, DigestFunction::Sha256] {
            make_dir(&blobs.join(function.as_str()))?;
        }
        sweep(&tmp)?;
        let shared = Arc::new(Shared {
            root: dir.to_owned(),
            folders: folders::Folders::open(&blobs, &tmp)?,
            tmp_last: AtomicU64::new(0),
            options,
            index: Mutex::default(),
            arriving: AtomicU64::new(0),
            left_free: AtomicU64::new(0),
            places: [const { RwLock::new(()) }; 256],
            group: Mutex::default(),
            bound: OnceLock::new(),
            evicting: Mutex::default(),
            clock: UseClock::default(),
            stop: AtomicBool::new(false),
        });
        let store = Self(
            Arc::new(Inner { shared: Arc::clone(&shared), scan: Mutex::default() }),
            None,
            Use::Wanted,
            Space::UNDIVIDED,
        );
        for function in [DigestFunction::Blake3, DigestFunction::Sha256] {
            store.put(function, b"")?;
        }
        let handle = std::thread::Builder::new()
            .name("store-scan".to_owned())
            .spawn(move || scan::run(&shared))
            .map_err(|source| io_error("start the scan of", dir, source))?;
        *store.0.scan.lock() = Some(handle);
        Ok(store)
    }

    /// The same store, as far as it is this space's. Costs nothing.
    pub fn of(&self, space: Space) -> Self {
        Self(Arc::clone(&self.0), self.1.clone(), self.2, space)
    }

    /// Whose blobs this handle sees.
    pub fn space(&self) -> Space {
        self.3
    }

    fn key(&self, function: DigestFunction, digest: &Digest) -> Key {
        Key::new(self.3, function, digest)
    }

    /// The blob's file, relative to `blobs/`.
    fn blob_path(&self, function: DigestFunction, digest: &Digest) -> String {
        self.key(function, digest).path(digest.size)
    }

    /// The folder that it was opened in.
    pub fn dir(&self) -> &Path {
        &self.0.shared.root
    }

    /// Whether puts are synced.
    pub fn is_durable(&self) -> bool {
        self.0.shared.options.durable
    }

    /// What it may hold, bytes: a larger blob would not stay.
    pub fn bytes_max(&self) -> u64 {
        self.0.shared.bytes_max()
    }

    /// Waits until the list of blobs is complete. For tests and for whoever asks for sizes.
    pub fn wait_scanned(&self) {
        let handle = self.0.scan.lock().take();
        if let Some(handle) = handle {
            handle.thread().unpark();
            let _ = handle.join();
        }
    }

    /// The blobs of all spaces, in no order. Waits for the scan.
    pub fn list(&self) -> Vec<(Space, DigestFunction, Digest)> {
        self.wait_scanned();
        self.0.shared.index().digests()
    }

    /// What the blobs take of the disk, bytes, as far as listed, with those on their way.
    pub fn bytes(&self) -> u64 {
        self.0.shared.bytes()
    }

    /// What a blob of this size counts there.
    pub fn bytes_for(size: u64) -> u64 {
        index::Meta { size, ..<_>::default() }.bytes()
    }

    /// How many blobs there are, as far as listed.
    pub fn len(&self) -> usize {
        self.0.shared.index().len()
    }

    /// Never: the empty blob is always there.
    pub fn is_empty(&self) -> bool {
        false
    }

    /// Keeps these blobs, which need not be there yet, from eviction while the guard lives.
    pub fn pin(&self, function: DigestFunction, digests: &[Digest]) -> Pin {
        let keys: HashSet<Key> = digests.iter().map(|digest| self.key(function, digest)).collect();
        let shared = Arc::clone(&self.0.shared);
        let mut index = shared.index();
        keys.iter().for_each(|key| index.pin(*key));
        drop(index);
        Pin { _kept: Kept { shared, keys: Mutex::new(keys), unsynced: false } }
    }

    /// The same store, but what is put or asked for through this handle or its clones is kept
    /// from eviction while one of them lives: for what comes in pieces and is needed as a whole.
    pub fn keeping(&self) -> Self {
        self.kept(false)
    }

    /// As [`Store::keeping`], but large files that are put this way are as safe as those that `cp`
    /// writes: a power cut may take them in the half minute that follows, and then they are missing.
    /// For whoever runs jobs on their own machine, and waits for them.
    pub fn keeping_unsynced(&self) -> Self {
        self.kept(true)
    }

    fn kept(&self, unsynced: bool) -> Self {
        let (shared, keys) = (Arc::clone(&self.0.shared), Mutex::default());
        Self(
            Arc::clone(&self.0),
            Some(Arc::new(Kept { shared, keys, unsynced })),
            Use::Wanted,
            self.3,
        )
    }

    /// The same store, but what is put through this handle and asked for through no other one may be
    /// taken back: see [`Store::take_back`].
    pub fn on_trial(&self) -> Self {
        Self(Arc::clone(&self.0), self.1.clone(), Use::OnTrial, self.3)
    }

    pub(crate) fn lent(&self) -> Self {
        Self(Arc::clone(&self.0), None, Use::Lent, self.3)
    }

    /// The blob is put or asked for.
    fn keep(&self, key: Key, index: &mut Index) {
        if self.2 == Use::Wanted {
            index.set_wanted(&key);
        }
        if let Some(kept) = &self.1
            && kept.keys.lock().insert(key)
        {
            index.pin(key);
        }
    }

    /// From now on the blobs may take `bytes_max` on disk, beyond which the least recently
    /// used go, but none that `named` lists: for a store that holds the only copy, and was
    /// opened without a bound, because nobody could tell yet what must stay. Once.
    ///
    /// A blob that is to be named must be pinned, or have been put or asked for after
    /// that pin, until it is: what was used since an eviction began stays.
    pub fn bound(&self, bytes_max: u64, named: Named) {
        let first = self.0.shared.bound.set(Bound { bytes_max, named });
        assert!(first.is_ok(), "a store is bounded once");
        self.evict();
    }

    /// From now on the disk counts as full where a blob would leave less than so many bytes of it; a large one, twice as many, so
    /// that results can still be told. For who has more to write than blobs.
    pub fn leave_free(&self, bytes: u64) {
        self.0.shared.left_free.store(bytes, Ordering::Relaxed);
    }

    /// Removes least recently used blobs until nine tenths of the bound are left, if
    /// the bound is exceeded. Puts do so by themselves, but pause for a while behind an
    /// eviction that found too little to remove.
    pub fn evict(&self) {
        *self.0.shared.evicting.lock() = None;
        scan::evict(&self.0.shared);
    }

    /// Removes least recently used blobs that take so many bytes together, as far as there are
    /// any that may go. For a store that nobody else relies on.
    pub fn make_room(&self, bytes: u64) {
        let shared = &self.0.shared;
        if shared.bound.get().is_none() {
            let candidates = shared.index().unpinned();
            scan::remove_to(shared, shared.bytes().saturating_sub(bytes), candidates);
        }
    }
}

/// Keeps blobs in the store.
#[derive(Debug)]
#[must_use = "blobs are kept while this lives"]
pub struct Pin {
    _kept: Kept,
}

/// Blobs that are kept: those of a [`Pin`], or what went through a handle that keeps it. Its lock is taken after the index's.
#[derive(Debug)]
struct Kept {
    shared: Arc<Shared>,
    keys: Mutex<HashSet<Key>>,
    /// See [`Store::keeping_unsynced`].
    unsynced: bool,
}

impl Drop for Kept {
    fn drop(&mut self) {
        let mut index = self.shared.index();
        let keys = self.keys.get_mut().drain();
        let condemned: Vec<Key> = keys.filter(|key| index.unpin(key)).collect();
        drop(index);
        if !condemned.is_empty() {
            self.shared.remove_condemned(&condemned);
        }
    }
}

impl Shared {
    fn index(&self) -> MutexGuard<'_, Index> {
        // Nothing that holds it can leave it half changed.
        self.index.lock()
    }

    /// See `places`. Whoever puts into several folders asks for them in order.
    fn put_into(&self, folder: u8) -> RwLockReadGuard<'_, ()> {
        self.places[usize::from(folder)].read()
    }

    fn remove_from(&self, folder: u8) -> RwLockWriteGuard<'_, ()> {
        self.places[usize::from(folder)].write()
    }

    /// Removes those of these that are to go and that nobody needs.
    fn remove_condemned(&self, keys: &[Key]) {
        for key in keys {
            let _place = self.remove_from(key.hash[0]);
            let mut index = self.index();
            if let Some(meta) = index.is_to_go(key).then(|| index.remove(key)).flatten() {
                drop(index);
                scan::unlink(self, key, meta.size);
            }
        }
    }

    /// Whether all that it has can be had elsewhere, or made again.
    fn is_copy(&self) -> bool {
        let StoreOptions { bytes_max, durable } = self.options;
        !durable && bytes_max < u64::MAX && self.bound.get().is_none()
    }

    fn arriving(&self) -> u64 {
        self.arriving.load(Ordering::Relaxed)
    }

    /// What the blobs take of the disk, bytes, with those on their way.
    fn bytes(&self) -> u64 {
        self.index().bytes() + self.arriving()
    }

    /// What the blobs may take on disk now, bytes.
    fn bytes_max(&self) -> u64 {
        self.bound.get().map_or(self.options.bytes_max, |bound| bound.bytes_max)
    }

    /// For messages.
    fn path(&self, relative: &str) -> PathBuf {
        self.root.join("blobs").join(relative)
    }
}

pub(crate) fn io_error(
    doing: &'static str,
    path: &Path,
    source: impl Into<io::Error>,
) -> StoreError {
    StoreError::Io(FileError { doing, path: path.to_owned(), source: source.into() })
}

/// Makes a folder that nobody else may enter: what a job may not read must not be
/// readable through the store.
fn make_dir(path: &Path) -> Result<(), StoreError> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.map_err(|source| io_error("create directory", path, source))
}

fn open_dir(path: &Path) -> Result<OwnedFd, StoreError> {
    crate::sys::open_root(path).map_err(|source| io_error("open directory", path, source))
}

/// Removes what a killed process left.
fn sweep(tmp: &Path) -> Result<(), StoreError> {
    if fs::read_dir(tmp).is_ok_and(|mut left| left.next().is_none()) {
        return Ok(());
    }
    if_there(fs::remove_dir_all(tmp)).map_err(|source| io_error("clean up", tmp, source))?;
    make_dir(tmp)
}

#[cfg(test)]
mod tests;
