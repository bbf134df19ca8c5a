//! What actions gave when they were executed: (scope, action) → `ActionResult`.
//!
//! One small file per entry, under `actions/` beside the blobs. An entry is believed
//! only while every blob that it names is there: otherwise it goes, and the action is
//! executed again.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use steading_base::{FileError, if_there};
use steading_model::codec::Encode as _;
use steading_model::{Digest, DigestFunction, Space};
use steading_proto::reapi;

use crate::entry::{ActionEntry, Found, decode, decode_any, encode};
use crate::origin::OriginError;
use crate::store::{Store, StoreError};
use crate::tree::{self, TreeError};

/// Most entries of one of the 256 folders, and so a million in all.
const FOLDER_ENTRIES_MAX: usize = 4096;

/// How many of a full folder's entries are kept, in eighths.
const KEEP_EIGHTHS: usize = 7;

/// Largest encoded result, bytes. Bulk belongs into blobs.
pub const RESULT_BYTES_MAX: usize = 3 << 20;

/// Most results that are asked for at once.
pub const FOUND_AT_ONCE: usize = 128;

/// So much is read without asking how large an entry is.
const ENTRY_BYTES_USUAL: usize = 2 << 10;

/// An entry's date on disk is renewed when it is older than this: it orders evictions.
const USE_SAVE: Duration = Duration::from_secs(24 * 3600);

/// Why the action cache could not do it.
#[derive(Debug, thiserror::Error)]
pub enum ActionCacheError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Origin(#[from] OriginError),
    #[error(transparent)]
    Io(#[from] FileError),
    /// Upload them first.
    #[error(
        "the store is missing {} of the blobs that the action result references, including `{}`",
        .0.len(), .0[0]
    )]
    Incomplete(Vec<Digest>),
    /// The sender's mistake.
    #[error("invalid action result: {0}")]
    Malformed(String),
}

/// The action cache of a store. Clones share it.
#[derive(Clone, Debug)]
pub struct ActionCache {
    shared: Arc<Inner>,
    store: Store,
    /// Whether an entry is on the disk when it is acknowledged.
    syncs: bool,
}

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    /// Entries per folder, counted when a folder is first written to.
    counts: Mutex<Vec<Option<usize>>>,
}

impl ActionCache {
    /// Opens the action cache beside the store's blobs.
    ///
    /// # Errors
    ///
    /// [`ActionCacheError::Io`] where its folder cannot be made.
    pub fn open(store: &Store) -> Result<Self, ActionCacheError> {
        let dir = store.dir().join("actions");
        fs::create_dir_all(&dir).map_err(|source| io_error("create", &dir, source))?;
        let counts = Mutex::new(vec![None; 256]);
        let shared = Arc::new(Inner { dir, counts });
        Ok(Self { shared, store: store.clone(), syncs: store.is_durable() })
    }

    /// The same cache, with the results and blobs of this space.
    pub fn of(&self, space: Space) -> Self {
        Self { shared: Arc::clone(&self.shared), store: self.store.of(space), syncs: self.syncs }
    }

    /// The same cache, but a power cut may take the entries that were lately written this way, or tear them,
    /// which their checksums tell. For those whose loss costs only time.
    pub(crate) fn unsynced(self) -> Self {
        Self { syncs: false, ..self }
    }

    /// The store that holds what the results name.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The result of an action, if it is known and every blob that it names is there.
    ///
    /// # Errors
    ///
    /// [`ActionCacheError::Io`] where the disk fails.
    pub fn get(
        &self,
        scope: &str,
        function: DigestFunction,
        action: &Digest,
    ) -> Result<Option<ActionEntry>, ActionCacheError> {
        let path = self.path(scope, function, action);
        let mut bytes = Vec::with_capacity(ENTRY_BYTES_USUAL);
        // A `File`'s own `read_to_end` first asks for size and position: two system calls of each hit.
        let read = |file: fs::File| (&file).take(u64::MAX).read_to_end(&mut bytes).map(|_| file);
        let file = if_there(fs::File::open(&path).and_then(read));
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
        // Only orders evictions: not worth an error.
        let _ = note_use(&file);
        Ok(Some(entry))
    }

    /// [`ActionCache::get`] of many, by BLAKE3: those that are known, and small.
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

    /// Remembers the result of an action.
    ///
    /// # Errors
    ///
    /// [`ActionCacheError::Incomplete`] where the store lacks a blob that it names.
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
        self.bound(&path);
        Ok(())
    }

    /// Forgets the result of an action.
    ///
    /// # Errors
    ///
    /// [`ActionCacheError::Io`] where the disk fails.
    pub fn forget(
        &self,
        scope: &str,
        function: DigestFunction,
        action: &Digest,
    ) -> Result<(), ActionCacheError> {
        self.remove(&self.path(scope, function, action))
    }

    /// The files of all entries, in no order.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        let folders = list(&self.shared.dir).into_iter();
        let files = folders.flat_map(|(_, folder)| list(&folder));
        files.map(|(_, path)| path).collect()
    }

    /// What one of those files holds; none where it is no entry, or not any more.
    pub(crate) fn read_file(&self, path: &Path) -> Option<Found> {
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
        // To look is not to want.
        let store = self.store.on_trial();
        let named = named_blobs(&store, function, result)?;
        let missing = store.missing(function, &named);
        if missing.is_empty() { Ok(()) } else { Err(ActionCacheError::Incomplete(missing)) }
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let folder = path.parent().unwrap_or(&self.shared.dir);
        let made = !folder.exists();
        fs::create_dir_all(folder)?;
        let mut file = tempfile::Builder::new().prefix(".tmp").tempfile_in(folder)?;
        file.write_all(bytes)?;
        if self.syncs {
            file.as_file().sync_data()?;
        }
        file.persist(path).map_err(|error| error.error)?;
        if self.syncs {
            fs::File::open(folder)?.sync_all()?;
            if made {
                fs::File::open(&self.shared.dir)?.sync_all()?;
            }
        }
        Ok(())
    }

    pub(crate) fn remove(&self, path: &Path) -> Result<(), ActionCacheError> {
        if_there(fs::remove_file(path)).map(drop).map_err(|source| io_error("remove", path, source))
    }

    /// Counts the new entry, and removes the oldest of its folder if that is full.
    fn bound(&self, path: &Path) {
        let Some(folder) = path.parent() else { return };
        let name = folder.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let Ok(slot) = usize::from_str_radix(name, 16) else { return };
        let mut counts = self.shared.counts.lock();
        // Counting an entry that replaced one only makes the next count come sooner.
        let count = match counts[slot] {
            Some(count) => count + 1,
            None => list(folder).len(),
        };
        counts[slot] = Some(count);
        if count <= FOLDER_ENTRIES_MAX {
            return;
        }
        let mut entries = list(folder);
        entries.sort();
        let excess = entries.len().saturating_sub(FOLDER_ENTRIES_MAX / 8 * KEEP_EIGHTHS);
        for (_, path) in &entries[..excess] {
            if let Err(error) = fs::remove_file(path) {
                tracing::warn!(path = %path.display(), %error, "cannot evict an action cache entry");
            }
        }
        counts[slot] = Some(entries.len() - excess);
    }
}

/// Whether a result is no larger than any may be.
pub(crate) fn check_size(result: &reapi::ActionResult) -> Result<(), ActionCacheError> {
    let size = prost::Message::encoded_len(result);
    if size > RESULT_BYTES_MAX {
        let why = format!("its size of {size} bytes exceeds the limit of {RESULT_BYTES_MAX}");
        return Err(ActionCacheError::Malformed(why));
    }
    Ok(())
}

/// The entries of a folder with when they were last used. A file that was left half
/// written by a killed process counts as an old entry, and goes like one.
fn list(folder: &Path) -> Vec<(SystemTime, PathBuf)> {
    let Ok(entries) = fs::read_dir(folder) else { return Vec::new() };
    entries
        .flatten()
        .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())))
        .collect()
}

fn note_use(file: &fs::File) -> io::Result<()> {
    let age = file.metadata()?.modified()?.elapsed().unwrap_or_default();
    if age > USE_SAVE { file.set_modified(SystemTime::now()) } else { Ok(()) }
}

/// Every blob that a result names, directly or through its trees, whose messages the
/// store must have.
pub(crate) fn named_blobs(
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
            tree::named::check_size(&digest).map_err(at)?;
            named.push(digest);
            let bytes = store.get(function, &digest)?;
            let bytes = bytes.ok_or(ActionCacheError::Incomplete(vec![digest]))?;
            tree::named::in_tree(&bytes, |file| named.push(file)).map_err(at)?;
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
