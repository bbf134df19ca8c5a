//! The on-disk action cache, which maps a scope and an action digest to an `ActionResult`. A scope
//! is a partition of the cache whose results are trusted by the same set of runs.
//!
//! Each entry is one small file under `actions/`, next to the blobs. An entry is valid only while
//! the store has every blob that the entry references. A lookup deletes an invalid entry and
//! reports a miss, so the action runs again.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use steading_base::{FileError, if_exists};
use steading_model::codec::Encode as _;
use steading_model::{Digest, DigestFunction, Space};
use steading_proto::reapi;

use crate::action_entry::{ActionEntry, KeyedEntry, decode, decode_any, encode};
use crate::durable_store::DurableStoreError;
use crate::store::{Store, StoreError};
use crate::tree::{self, TreeError};

/// Maximum number of entries in each of the 256 shard directories, or about one million in total.
const SHARD_ENTRIES_MAX: usize = 4096;

/// Eviction shrinks a full shard directory to this many eighths of its limit.
const KEEP_EIGHTHS: usize = 7;

/// Maximum size of an encoded action result. Large outputs belong in blobs.
pub const RESULT_BYTES_MAX: usize = 3 << 20;

/// Maximum number of actions in one batch lookup.
pub const BATCH_LOOKUP_MAX: usize = 128;

/// Initial buffer size for reading an entry. The read does not query the file's size first.
const ENTRY_BYTES_USUAL: usize = 2 << 10;

/// A hit updates an entry's modification time only if that time is older than this interval.
/// Eviction removes the entries with the oldest modification times first.
const TOUCH_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// An error from the local action cache.
#[derive(Debug, thiserror::Error)]
pub enum ActionCacheError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    DurableStore(#[from] DurableStoreError),
    #[error(transparent)]
    Io(#[from] FileError),
    /// The result references blobs that are not in the store. The caller must upload these blobs
    /// first.
    #[error(
        "the store is missing {} of the blobs that the action result references, including `{}`",
        .0.len(), .0[0]
    )]
    Incomplete(Vec<Digest>),
    /// The client sent an invalid result.
    #[error("invalid action result: {0}")]
    Malformed(String),
}

/// The action cache that belongs to a [`Store`]. Clones share the same cache.
#[derive(Clone, Debug)]
pub struct ActionCache {
    shared: Arc<Inner>,
    store: Store,
    /// Whether a write syncs the entry to disk before returning.
    syncs: bool,
}

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    /// Number of entries in each shard directory. `None` until the first write to the directory.
    counts: Mutex<Vec<Option<usize>>>,
}

impl ActionCache {
    /// Opens the action cache in the store's directory.
    ///
    /// # Errors
    ///
    /// [`ActionCacheError::Io`] if the cache directory cannot be created.
    pub fn open(store: &Store) -> Result<Self, ActionCacheError> {
        let dir = store.dir().join("actions");
        fs::create_dir_all(&dir).map_err(|source| io_error("create", &dir, source))?;
        let counts = Mutex::new(vec![None; 256]);
        let shared = Arc::new(Inner { dir, counts });
        Ok(Self { shared, store: store.clone(), syncs: store.is_durable() })
    }

    /// Returns a handle for the results and blobs in the cache namespace `space`.
    pub fn for_space(&self, space: Space) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            store: self.store.for_space(space),
            syncs: self.syncs,
        }
    }

    /// Returns a handle that does not sync entries to disk, for entries that can be recomputed.
    ///
    /// A power failure may lose or truncate recent entries. The checksum detects a truncated entry.
    pub(crate) fn unsynced(self) -> Self {
        Self { syncs: false, ..self }
    }

    /// The store that holds the blobs referenced by the results.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Looks up an action's result. Returns `None` if there is no entry, or if a referenced blob is
    /// missing.
    ///
    /// # Errors
    ///
    /// [`ActionCacheError::Io`] on a disk error.
    pub fn get(
        &self,
        scope: &str,
        function: DigestFunction,
        action: &Digest,
    ) -> Result<Option<ActionEntry>, ActionCacheError> {
        let path = self.path(scope, function, action);
        let mut bytes = Vec::with_capacity(ENTRY_BYTES_USUAL);
        // `File::read_to_end` queries the file's size and position first. Reading through `take`
        // saves these two system calls on every hit.
        let read = |file: fs::File| (&file).take(u64::MAX).read_to_end(&mut bytes).map(|_| file);
        let file = if_exists(fs::File::open(&path).and_then(read));
        let Some(file) = file.map_err(|source| io_error("read", &path, source))? else {
            return Ok(None);
        };
        let entry = match decode(&bytes, (self.store.space(), scope), function, action) {
            Ok(entry) => entry,
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "removed a corrupt action cache entry");
                self.remove(&path)?;
                return Ok(None);
            }
        };
        match self.check(function, &entry.result) {
            Ok(()) => (),
            Err(ActionCacheError::Incomplete(_) | ActionCacheError::Malformed(_)) => {
                self.remove(&path)?;
                return Ok(None);
            }
            Err(error) => return Err(error),
        }
        // The modification time only affects eviction order, so a failed update is ignored.
        let _ = touch_if_stale(&file);
        Ok(Some(entry))
    }

    /// Looks up several BLAKE3 action digests. The response omits misses and large results.
    pub(crate) fn find(
        &self,
        scope: &str,
        wanted: Vec<Digest>,
    ) -> Result<Vec<(Digest, ActionEntry)>, ActionCacheError> {
        let mut found = Vec::new();
        for action in wanted {
            let entry = self.get(scope, DigestFunction::Blake3, &action)?;
            found.extend(entry.filter(ActionEntry::is_small).map(|entry| (action, entry)));
        }
        Ok(found)
    }

    /// Stores an action's result.
    ///
    /// # Errors
    ///
    /// [`ActionCacheError::Incomplete`] if the result references a blob that is not in the store.
    pub fn update(
        &self,
        scope: &str,
        function: DigestFunction,
        action: &Digest,
        entry: &ActionEntry,
    ) -> Result<(), ActionCacheError> {
        check_size(&entry.result)?;
        self.check(function, &entry.result)?;
        let path = self.path(scope, function, action);
        self.write(&path, &encode(entry, (self.store.space(), scope), function, action))
            .map_err(|source| io_error("write", &path, source))?;
        self.enforce_shard_limit(&path);
        Ok(())
    }

    /// Deletes an action's result.
    ///
    /// # Errors
    ///
    /// [`ActionCacheError::Io`] on a disk error.
    pub fn forget(
        &self,
        scope: &str,
        function: DigestFunction,
        action: &Digest,
    ) -> Result<(), ActionCacheError> {
        self.remove(&self.path(scope, function, action))
    }

    /// Lists the paths of all entry files, in arbitrary order.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        let folders = list(&self.shared.dir).into_iter();
        let files = folders.flat_map(|(_, directory_path)| list(&directory_path));
        files.map(|(_, path)| path).collect()
    }

    /// Decodes an entry file. Returns `None` if the file is invalid or has been deleted.
    pub(crate) fn read_file(&self, path: &Path) -> Option<KeyedEntry> {
        decode_any(&fs::read(path).ok()?).ok()
    }

    fn path(&self, scope: &str, function: DigestFunction, action: &Digest) -> PathBuf {
        let mut key = Vec::with_capacity(128);
        scope.to_owned().encode(&mut key);
        function.as_str().to_owned().encode(&mut key);
        action.encode(&mut key);
        if let Some(project) = self.store.space().project() {
            project.encode(&mut key);
        }
        let hex = blake3::hash(&key).to_hex();
        self.shared.dir.join(&hex[..2]).join(&hex[2..])
    }

    fn check(
        &self,
        function: DigestFunction,
        result: &reapi::ActionResult,
    ) -> Result<(), ActionCacheError> {
        // Check through a provisional handle. A regular handle would count the check as a use, and
        // a blob that has been used can no longer be rolled back.
        let store = self.store.provisional();
        let named = referenced_blobs(&store, function, result)?;
        let missing = store.missing(function, &named);
        if missing.is_empty() { Ok(()) } else { Err(ActionCacheError::Incomplete(missing)) }
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let directory_path = path.parent().unwrap_or(&self.shared.dir);
        let made = !directory_path.exists();
        fs::create_dir_all(directory_path)?;
        let mut file = tempfile::Builder::new().prefix(".tmp").tempfile_in(directory_path)?;
        file.write_all(bytes)?;
        if self.syncs {
            file.as_file().sync_data()?;
        }
        file.persist(path).map_err(|error| error.error)?;
        if self.syncs {
            fs::File::open(directory_path)?.sync_all()?;
            if made {
                fs::File::open(&self.shared.dir)?.sync_all()?;
            }
        }
        Ok(())
    }

    pub(crate) fn remove(&self, path: &Path) -> Result<(), ActionCacheError> {
        if_exists(fs::remove_file(path))
            .map(drop)
            .map_err(|source| io_error("remove", path, source))
    }

    /// Counts a new entry, and evicts the oldest entries if its shard directory is over the limit.
    fn enforce_shard_limit(&self, path: &Path) {
        let Some(directory_path) = path.parent() else { return };
        let name = directory_path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let Ok(slot) = usize::from_str_radix(name, 16) else { return };
        let mut counts = self.shared.counts.lock();
        // An overwritten entry is counted twice. The only effect is an earlier recount.
        let count = match counts[slot] {
            Some(count) => count + 1,
            None => list(directory_path).len(),
        };
        counts[slot] = Some(count);
        if count <= SHARD_ENTRIES_MAX {
            return;
        }
        let mut entries = list(directory_path);
        entries.sort();
        let excess = entries.len().saturating_sub(SHARD_ENTRIES_MAX / 8 * KEEP_EIGHTHS);
        for (_, path) in &entries[..excess] {
            if let Err(error) = fs::remove_file(path) {
                tracing::warn!(path = %path.display(), %error, "cannot evict an action cache entry");
            }
        }
        counts[slot] = Some(entries.len() - excess);
    }
}

/// Rejects a result that is larger than [`RESULT_BYTES_MAX`].
pub(crate) fn check_size(result: &reapi::ActionResult) -> Result<(), ActionCacheError> {
    let size = prost::Message::encoded_len(result);
    if size > RESULT_BYTES_MAX {
        let why = format!("its size of {size} bytes exceeds the limit of {RESULT_BYTES_MAX}");
        return Err(ActionCacheError::Malformed(why));
    }
    Ok(())
}

/// Lists a directory's files with their modification times. A partial file left by a killed process
/// is listed too, so it is eventually evicted like an old entry.
fn list(directory_path: &Path) -> Vec<(SystemTime, PathBuf)> {
    let Ok(entries) = fs::read_dir(directory_path) else { return Vec::new() };
    entries
        .flatten()
        .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())))
        .collect()
}

fn touch_if_stale(file: &fs::File) -> io::Result<()> {
    let age = file.metadata()?.modified()?.elapsed().unwrap_or_default();
    if age > TOUCH_INTERVAL { file.set_modified(SystemTime::now()) } else { Ok(()) }
}

/// Lists every blob that a result references, directly or through its output directories. The
/// directories' `Tree` and `Directory` messages must be in `store`.
pub(crate) fn referenced_blobs(
    store: &Store,
    function: DigestFunction,
    result: &reapi::ActionResult,
) -> Result<Vec<Digest>, ActionCacheError> {
    let malformed = ActionCacheError::Malformed;
    let mut named = Vec::new();
    for file in &result.output_files {
        let digest = tree::wire_digest(file.digest.as_ref())
            .map_err(|why| malformed(format!("output file `{}`: {why}", file.path)))?;
        named.push(digest);
    }
    for digest in [&result.stdout_digest, &result.stderr_digest].into_iter().flatten() {
        named.push(tree::wire_digest(Some(digest)).map_err(malformed)?);
    }
    for directory in &result.output_directories {
        let at = |why| malformed(format!("output directory `{}`: {why}", directory.path));
        if directory.tree_digest.is_none() && directory.root_directory_digest.is_none() {
            return Err(at("missing digest".to_owned()));
        }
        if let Some(digest) = &directory.tree_digest {
            let digest = tree::wire_digest(Some(digest)).map_err(at)?;
            tree::child_digests::check_size(&digest).map_err(at)?;
            named.push(digest);
            let bytes = store.get(function, &digest)?;
            let bytes = bytes.ok_or(ActionCacheError::Incomplete(vec![digest]))?;
            tree::child_digests::in_tree(&bytes, |file| named.push(file)).map_err(at)?;
        }
        if let Some(digest) = &directory.root_directory_digest {
            let digest = tree::wire_digest(Some(digest)).map_err(at)?;
            let below = tree::blobs_below(store, function, &digest);
            named.extend(below.map_err(|error| match error {
                TreeError::Missing(digest) => ActionCacheError::Incomplete(vec![digest]),
                TreeError::Store(error) => ActionCacheError::Store(error),
                error => at(error.to_string()),
            })?);
        }
    }
    Ok(named)
}

fn io_error(doing: &'static str, path: &Path, source: io::Error) -> ActionCacheError {
    ActionCacheError::Io(FileError { doing, path: path.to_owned(), source })
}

#[cfg(test)]
mod tests;
