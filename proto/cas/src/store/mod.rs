//! The local blob store, which keeps blobs on disk by digest.
//!
//! Each blob is one regular file, `blobs/@PROJECT/FUNCTION/AB/HASH-SIZE`. The file has mode 0444
//! and the fixed date 2000-01-01, so that it can be hard-linked into read-only trees. When such a
//! tree first needs the blob as an executable, the store creates a copy named `HASH-SIZE.x` with
//! mode 0555.
//!
//! Files are written in `tmp/` and then renamed. A killed process therefore leaves partial files
//! only in `tmp/`, which the next start empties. [`direct_write`] describes the one exception.
//!
//! Each handle sees one cache namespace ([`Space`]). All namespaces share one size limit and one
//! index. [`Store::open`] returns a handle for the default namespace, whose paths have no
//! `@PROJECT` component.
//!
//! Only one process may use the store's directory at a time. The owner of the data directory holds
//! the lock that ensures this.

mod blob_writer;
mod direct_write;
mod directories;
mod eviction;
mod group_commit;
mod index;
mod read;
#[cfg(test)]
mod tests;
mod write;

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
use steading_base::{FileError, if_exists};
use steading_model::{Digest, DigestFunction, Space};

pub use blob_writer::BlobWriter;
pub use directories::find_unwritable_directory;
use index::{Index, Key, UseClock};
pub(crate) use read::LinkOutcome;
pub use write::hash_reader;
pub(crate) use write::{FIXED_TIME_S, is_disk_full};

/// Eviction shrinks the store to this percentage of its size limit. The headroom keeps every write
/// from triggering another eviction.
const EVICT_TO_PERCENT: u64 = 90;

/// A blob's access time on disk is updated only if it is older than this many seconds. The access
/// time orders eviction after a restart, for which a resolution of one day is enough.
const ATIME_UPDATE_INTERVAL_S: i64 = 24 * 3600;

/// Delay before eviction is retried after it failed to free enough space. The delay applies only to
/// stores with GC roots, because listing the roots is expensive. It also rate-limits the warning
/// that the store is over its limit.
const EVICT_BACKOFF: Duration = Duration::from_secs(10);

/// Lists the blobs that must not be evicted. It is called for each eviction. Returning `None` means
/// that the roots are currently unknown, and nothing is evicted.
pub type GcRootsFn = Box<dyn Fn() -> Option<Vec<(Space, DigestFunction, Digest)>> + Send + Sync>;

struct SizeLimit {
    bytes_max: u64,
    gc_roots: GcRootsFn,
}

impl std::fmt::Debug for SizeLimit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Bound").field("bytes_max", &self.bytes_max).finish_non_exhaustive()
    }
}

/// Options for opening a [`Store`].
#[derive(Clone, Copy, Debug)]
pub struct StoreOptions {
    /// Size limit of the blobs on disk. Pinned blobs may exceed the limit.
    pub bytes_max: u64,
    /// Whether to sync a blob's content and directory entry before a write returns.
    pub durable: bool,
}

/// An error from the local blob store.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(transparent)]
    Io(#[from] FileError),
    /// The uploaded data does not match its digest.
    #[error("digest mismatch: expected `{expected}`, found `{actual}`")]
    Mismatch { expected: Digest, actual: Digest },
    /// The uploaded data is longer than its digest declares.
    #[error("the data is longer than the {size} bytes that its digest declares")]
    TooLong { size: u64 },
    /// Another process modified the file while it was being read.
    #[error("`{path}` changed while it was being read; try again when nothing is writing to it")]
    Changing { path: PathBuf },
}

/// A handle on the local content-addressed store. Clones share the same store.
#[derive(Clone, Debug)]
pub struct Store(Arc<Inner>, Option<Arc<PinSet>>, AccessMode, Space);

/// How accesses through a handle affect a blob's retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AccessMode {
    Regular,
    /// See [`Store::provisional`].
    Provisional,
    /// Reads do not count as uses for eviction. This is for blobs served to other machines.
    Untracked,
}

#[derive(Debug)]
struct Inner {
    shared: Arc<Shared>,
    scan: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Debug)]
struct Shared {
    root: PathBuf,
    directories: directories::StoreDirs,
    tmp_last: AtomicU64,
    options: StoreOptions,
    index: Mutex<Index>,
    /// Bytes in `tmp/` that belong to streamed blobs still being written.
    arriving: AtomicU64,
    /// See [`Store::reserve_free_space`].
    reserved_free: AtomicU64,
    /// One lock per shard directory, indexed by the first byte of the hash. A read lock is held to
    /// rename a file into the shard and index it, or to open a file. A write lock is held to remove
    /// a blob from the disk and the index, or to write a file directly in the shard.
    shard_locks: [RwLock<()>; 256],
    /// The writers that are waiting for the next group commit.
    group: Mutex<group_commit::CommitGroup>,
    /// The size limit and GC roots, if they were set after the store was opened.
    size_limit: OnceLock<SizeLimit>,
    /// Serializes evictions. Holds the time until which another eviction is assumed to be futile.
    evicting: Mutex<Option<Instant>>,
    clock: UseClock,
    stop: AtomicBool,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        let handle = self.scan.lock().take();
        // Do not join the scan thread from itself. It can drop the last handle, through the
        // callback that lists the GC roots.
        let this = std::thread::current().id();
        if let Some(handle) = handle.filter(|handle| handle.thread().id() != this) {
            handle.thread().unpark();
            let _ = handle.join();
        }
    }
}

impl Store {
    /// Opens the store in `dir`, creating it if necessary. A background thread indexes the existing
    /// blobs, and lookups check the disk until that scan completes.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the directory cannot be created or read.
    pub fn open(dir: &Path, options: StoreOptions) -> Result<Self, StoreError> {
        make_dir(dir)?;
        // The directory may already have existed with broader permissions.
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
            directories: directories::StoreDirs::open(&blobs, &tmp)?,
            tmp_last: AtomicU64::new(0),
            options,
            index: Mutex::default(),
            arriving: AtomicU64::new(0),
            reserved_free: AtomicU64::new(0),
            shard_locks: [const { RwLock::new(()) }; 256],
            group: Mutex::default(),
            size_limit: OnceLock::new(),
            evicting: Mutex::default(),
            clock: UseClock::default(),
            stop: AtomicBool::new(false),
        });
        let store = Self(
            Arc::new(Inner { shared: Arc::clone(&shared), scan: Mutex::default() }),
            None,
            AccessMode::Regular,
            Space::UNDIVIDED,
        );
        for function in [DigestFunction::Blake3, DigestFunction::Sha256] {
            store.put(function, b"")?;
        }
        let handle = std::thread::Builder::new()
            .name("store-scan".to_owned())
            .spawn(move || eviction::run(&shared))
            .map_err(|source| io_error("start the scan of", dir, source))?;
        *store.0.scan.lock() = Some(handle);
        Ok(store)
    }

    /// Returns a handle for the cache namespace `space`. This call is cheap.
    pub fn for_space(&self, space: Space) -> Self {
        Self(Arc::clone(&self.0), self.1.clone(), self.2, space)
    }

    /// The cache namespace of this handle.
    pub fn space(&self) -> Space {
        self.3
    }

    fn key(&self, function: DigestFunction, digest: &Digest) -> Key {
        Key::new(self.3, function, digest)
    }

    /// Returns the path of a blob's file, relative to `blobs/`.
    fn blob_path(&self, function: DigestFunction, digest: &Digest) -> String {
        self.key(function, digest).path(digest.size)
    }

    /// The store's root directory.
    pub fn dir(&self) -> &Path {
        &self.0.shared.root
    }

    /// Whether writes are synced to disk.
    pub fn is_durable(&self) -> bool {
        self.0.shared.options.durable
    }

    /// The store's size limit in bytes. A larger blob would be evicted immediately.
    pub fn bytes_max(&self) -> u64 {
        self.0.shared.bytes_max()
    }

    /// Waits until the startup scan has indexed all blobs. Tests and size reports need a complete
    /// index.
    pub fn wait_scanned(&self) {
        let handle = self.0.scan.lock().take();
        if let Some(handle) = handle {
            handle.thread().unpark();
            let _ = handle.join();
        }
    }

    /// Lists the blobs of all namespaces in arbitrary order, after waiting for the startup scan.
    pub fn list(&self) -> Vec<(Space, DigestFunction, Digest)> {
        self.wait_scanned();
        self.0.shared.index().digests()
    }

    /// Returns the disk usage in bytes of the blobs indexed so far and of writes in progress.
    pub fn bytes(&self) -> u64 {
        self.0.shared.bytes()
    }

    /// Returns the disk usage that the store accounts for a blob of `size` bytes.
    pub fn bytes_for(size: u64) -> u64 {
        index::BlobMeta { size, ..<_>::default() }.bytes()
    }

    /// Returns the number of blobs indexed so far.
    pub fn len(&self) -> usize {
        self.0.shared.index().len()
    }

    /// Always false, because the store always contains the empty blob.
    pub fn is_empty(&self) -> bool {
        false
    }

    /// Protects blobs from eviction until the returned guard is dropped. The blobs do not have to
    /// exist yet.
    pub fn pin(&self, function: DigestFunction, digests: &[Digest]) -> Pin {
        let keys: HashSet<Key> = digests.iter().map(|digest| self.key(function, digest)).collect();
        let shared = Arc::clone(&self.0.shared);
        let mut index = shared.index();
        keys.iter().for_each(|key| index.pin(*key));
        drop(index);
        Pin { _kept: PinSet { shared, keys: Mutex::new(keys), unsynced: false } }
    }

    /// Returns a handle that pins every blob written or looked up through it, until the handle and
    /// all of its clones are dropped. Use it for a set of blobs that arrives gradually and is
    /// needed as a whole.
    pub fn pinning(&self) -> Self {
        self.with_pin_set(false)
    }

    /// Like [`Store::pinning`], but large files are not synced to disk. As with `cp`, a power
    /// failure within about 30 seconds may lose them, and they are then reported as missing. This
    /// is for local runs, where the user is waiting for the result.
    pub fn pinning_unsynced(&self) -> Self {
        self.with_pin_set(true)
    }

    fn with_pin_set(&self, unsynced: bool) -> Self {
        let (shared, keys) = (Arc::clone(&self.0.shared), Mutex::default());
        Self(
            Arc::clone(&self.0),
            Some(Arc::new(PinSet { shared, keys, unsynced })),
            AccessMode::Regular,
            self.3,
        )
    }

    /// Returns a handle whose writes are provisional, which means that [`Store::roll_back`] can
    /// undo them. A provisional blob becomes permanent once it is used through a regular handle.
    pub fn provisional(&self) -> Self {
        Self(Arc::clone(&self.0), self.1.clone(), AccessMode::Provisional, self.3)
    }

    pub(crate) fn untracked(&self) -> Self {
        Self(Arc::clone(&self.0), None, AccessMode::Untracked, self.3)
    }

    /// Records a write or lookup of a blob. A regular handle makes a provisional blob permanent,
    /// and a pinning handle pins the blob.
    fn record_access(&self, key: Key, index: &mut Index) {
        if self.2 == AccessMode::Regular {
            index.set_permanent(&key);
        }
        if let Some(kept) = &self.1
            && kept.keys.lock().insert(key)
        {
            index.pin(key);
        }
    }

    /// Sets the size limit of a store that holds the only copy of its blobs. Above `bytes_max`, the
    /// least recently used blobs are evicted, except for the blobs that `gc_roots` lists. Such a
    /// store is opened without a limit, because the roots are not yet known at that time. Call this
    /// at most once.
    ///
    /// A new blob is at risk until `gc_roots` lists it. The caller must either keep the blob pinned
    /// until then, or pin it and then write it or look it up. The second way works because eviction
    /// spares every blob that was used after the eviction began.
    pub fn set_size_limit(&self, bytes_max: u64, gc_roots: GcRootsFn) {
        let first = self.0.shared.size_limit.set(SizeLimit { bytes_max, gc_roots });
        assert!(first.is_ok(), "a store is bounded once");
        self.evict();
    }

    /// Treats the disk as full if a write would leave less than `bytes` free. A large blob must
    /// leave twice as much, so that small blobs such as job results still fit. This is for
    /// processes that also write other data to the disk.
    pub fn reserve_free_space(&self, bytes: u64) {
        self.0.shared.reserved_free.store(bytes, Ordering::Relaxed);
    }

    /// If the store exceeds its size limit, evicts the least recently used blobs down to 90% of the
    /// limit. Writes trigger eviction automatically, but back off after an eviction that freed too
    /// little.
    pub fn evict(&self) {
        *self.0.shared.evicting.lock() = None;
        eviction::evict(&self.0.shared);
    }

    /// Evicts the least recently used unpinned blobs until `bytes` have been freed or none remain.
    /// This does nothing for a store with GC roots.
    pub fn free_space(&self, bytes: u64) {
        let shared = &self.0.shared;
        if shared.size_limit.get().is_none() {
            let candidates = shared.index().unpinned();
            eviction::evict_down_to(shared, shared.bytes().saturating_sub(bytes), candidates);
        }
    }
}

/// A guard that protects blobs from eviction.
#[derive(Debug)]
#[must_use = "blobs are kept while this lives"]
pub struct Pin {
    _kept: PinSet,
}

/// The blobs pinned by a [`Pin`] or by a pinning handle. Lock the index before locking `keys`.
#[derive(Debug)]
struct PinSet {
    shared: Arc<Shared>,
    keys: Mutex<HashSet<Key>>,
    /// See [`Store::pinning_unsynced`].
    unsynced: bool,
}

impl Drop for PinSet {
    fn drop(&mut self) {
        let mut index = self.shared.index();
        let keys = self.keys.get_mut().drain();
        let condemned: Vec<Key> = keys.filter(|key| index.unpin(key)).collect();
        drop(index);
        if !condemned.is_empty() {
            self.shared.remove_rolled_back(&condemned);
        }
    }
}

impl Shared {
    fn index(&self) -> MutexGuard<'_, Index> {
        // No holder of this lock can leave the index partly updated.
        self.index.lock()
    }

    /// Takes a shard's read lock; see `shard_locks`. A caller that locks several shards must lock
    /// them in ascending order.
    fn lock_shard_shared(&self, shard: u8) -> RwLockReadGuard<'_, ()> {
        self.shard_locks[usize::from(shard)].read()
    }

    fn lock_shard_exclusive(&self, shard: u8) -> RwLockWriteGuard<'_, ()> {
        self.shard_locks[usize::from(shard)].write()
    }

    /// Removes the blobs among `keys` that were rolled back and are no longer pinned.
    fn remove_rolled_back(&self, keys: &[Key]) {
        for key in keys {
            let _place = self.lock_shard_exclusive(key.hash[0]);
            let mut index = self.index();
            if let Some(meta) = index.should_remove(key).then(|| index.remove(key)).flatten() {
                drop(index);
                eviction::unlink(self, key, meta.size);
            }
        }
    }

    /// Whether the store is only a cache, whose blobs can all be fetched or produced again.
    fn is_cache(&self) -> bool {
        let StoreOptions { bytes_max, durable } = self.options;
        !durable && bytes_max < u64::MAX && self.size_limit.get().is_none()
    }

    fn arriving(&self) -> u64 {
        self.arriving.load(Ordering::Relaxed)
    }

    /// Returns the disk usage in bytes of the indexed blobs and of writes in progress.
    fn bytes(&self) -> u64 {
        self.index().bytes() + self.arriving()
    }

    /// Returns the current size limit in bytes.
    fn bytes_max(&self) -> u64 {
        self.size_limit.get().map_or(self.options.bytes_max, |bound| bound.bytes_max)
    }

    /// Returns a blob's full path, for use in messages.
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

/// Creates a directory that only this user can enter, so that jobs cannot read other jobs' data
/// through the store.
fn make_dir(path: &Path) -> Result<(), StoreError> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.map_err(|source| io_error("create directory", path, source))
}

fn open_dir(path: &Path) -> Result<OwnedFd, StoreError> {
    crate::fs::syscalls::open_root(path).map_err(|source| io_error("open directory", path, source))
}

/// Removes the temporary files that a killed process left behind.
fn sweep(tmp: &Path) -> Result<(), StoreError> {
    if fs::read_dir(tmp).is_ok_and(|mut left| left.next().is_none()) {
        return Ok(());
    }
    if_exists(fs::remove_dir_all(tmp)).map_err(|source| io_error("clean up", tmp, source))?;
    make_dir(tmp)
}
