//! The origin: where blobs and results of actions outlive the coordinator that took them.
//! A directory that all coordinators see, or a bucket.
//!
//! `cas/@7/FUNCTION/AB/HASH-SIZE` are blobs of project 7, `ac/@7/FUNCTION/SCOPE/HASH-SIZE` its
//! results of actions; without `@7` they are from before the farm had projects. In a bucket small blobs lie in
//! [`packs`]. What nobody needs is removed by [`collect`].
//! `clusters/ID` says which groups keep theirs here, `joining/NAME` that somebody
//! who is about to join a group sees this very place, `known/since` how long what they
//! remember of it is true. Others put what they name.
//!
//! What is put is durable when the call returns. Objects appear whole, by rename or by
//! what the bucket promises, and blobs are what their names say, so that it does not
//! matter who puts one, how often or at the same time. Nobody is believed: what is read
//! is hashed, and an object that is not what its name says goes away.

mod alone;
mod blobs;
mod cause;
mod collect;
mod condemned;
mod epoch;
mod erase;
mod known;
mod large;
mod objects;
mod oversized;
mod packs;
mod read;
mod staged;

use std::ffi::OsString;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path as ObjectPath;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMode, PutPayload};
use steading_base::in_one_line;
use steading_model::{Digest, DigestFunction, Space};
use tokio::sync::{RwLock, Semaphore};

use crate::store::StoreError;
use cause::{Cause, again};
pub use collect::{Amount, Pass, Purpose, Root, Tally};
use known::Known;
pub use objects::Listed;

/// Objects sent, fetched or asked for at once; the rest waits.
const TRANSFERS_MAX: usize = 32;

/// Largest object that is read whole, bytes: an entry of the action cache, which is a
/// result and what says whose it is, or an index.
const ENTRY_BYTES_MAX: u64 = 4 << 20;

/// Longest scope that stands in a path as it is, bytes.
const PLAIN_SCOPE_BYTES_MAX: usize = 100;

/// An object of a directory that is younger than this may have its name, but not on
/// the disk yet: whoever put it is about to sync it.
const YOUNG: Duration = Duration::from_secs(10);

/// A result that is older than this is written anew when it is found: its date tells the collector of its last use.
const USE_SAVE: Duration = Duration::from_secs(24 * 3_600);

/// Of a directory that is made here. What lies in it are sources, logs and artifacts: for
/// the group that may operate the farm at most.
const DIR_MODE: u32 = 0o750;

/// Why the origin did not do it.
#[derive(Debug, thiserror::Error)]
pub enum OriginError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot {what} `{path}` in the object store")]
    Object {
        what: &'static str,
        path: String,
        #[source]
        source: Box<Cause>,
    },
    #[error("cannot use object store `{place}`: {why}")]
    Setting { place: String, why: String },
    /// Another directory under the same path, or one that is not mounted.
    #[error(
        "object store `{place}` has no record of cluster `{cluster}`: all coordinators must use \
         the same directory or bucket, and it must be mounted before they start; if it is \
         permanently lost, see ops/runbooks/not-ready.md"
    )]
    NotShared { place: String, cluster: String },
    /// It was the group's, and what stands there now is not.
    #[error("object store `{place}` has disappeared; check that it is still mounted")]
    NotMounted { place: String },
    /// Worth another try.
    #[error("temporary object store failure: {0}")]
    Busy(&'static str),
    #[error("object `{path}` in the object store is corrupt or missing; see ops/runbooks/cache.md")]
    Damaged { path: String },
}

/// The origin. Clones share it.
#[derive(Clone, Debug)]
pub struct Origin(Arc<Inner>, Space);

#[derive(Debug)]
struct Inner {
    objects: Arc<dyn ObjectStore>,
    /// Before every path.
    prefix: ObjectPath,
    /// Where it is, for messages.
    place: String,
    /// Of a directory.
    dir: Option<PathBuf>,
    /// Shared by whoever puts an object into a folder; alone for whoever removes an empty one.
    folders: RwLock<()>,
    /// What a directory must hold as long as it is the group's: without it, another one
    /// shows under the same path, in which nothing is found and nothing must be put.
    mark: OnceLock<ObjectPath>,
    known: Known,
    epoch: epoch::Epoch,
    /// Apart, so that reads that hang keep nothing from being written.
    fetches: Semaphore,
    sends: Semaphore,
    moving: alone::Moving,
    doubts: read::Doubts,
    packs: packs::Packs,
    collector: condemned::Heard,
    /// The last write that failed: where, when, why.
    refused: parking_lot::Mutex<Option<(ObjectPath, Instant, String)>>,
    /// The last one that was seen to hang: where, when.
    hangs: parking_lot::Mutex<Option<(ObjectPath, Instant)>>,
    /// The last read that failed or hung, as `refused`.
    unread: parking_lot::Mutex<Option<(ObjectPath, Instant, String)>>,
}

impl Origin {
    /// A directory that every coordinator sees. Made where it is missing, closed to other
    /// users; who may look into one that is there is its owner's business.
    ///
    /// # Errors
    ///
    /// [`OriginError::Setting`] where it cannot be used.
    pub fn directory(dir: &Path) -> Result<Self, OriginError> {
        let place = dir.display().to_string();
        let unusable = |why: String| OriginError::Setting { place: dir.display().to_string(), why };
        let made = std::fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(dir);
        made.map_err(|error| unusable(format!("cannot create the directory: {error}")))?;
        let objects = object_store::local::LocalFileSystem::new_with_prefix(dir)
            .map_err(|error| unusable(error.to_string()))?
            .with_fsync(true);
        Ok(Self::new(Arc::new(objects), ObjectPath::default(), place, Some(dir.to_owned())))
    }

    /// A bucket, `gs://NAME` or `s3://NAME`. Who we are there comes from the environment,
    /// as the cloud's own tools have it.
    ///
    /// # Errors
    ///
    /// [`OriginError::Setting`] if the URL or the credential settings are invalid.
    pub fn bucket(url: &str, prefix: &str) -> Result<Self, OriginError> {
        let unusable = |why: String| OriginError::Setting { place: url.to_owned(), why };
        let parsed = url.parse().map_err(|error| unusable(format!("{error}")))?;
        let (objects, path) = object_store::parse_url_opts(&parsed, of_clouds(std::env::vars_os()))
            .map_err(|error| unusable(in_one_line(&Cause(error))))?;
        let place = format!("{url}/{prefix}").trim_end_matches('/').to_owned();
        let prefix = ObjectPath::from_iter(path.parts().chain(ObjectPath::from(prefix).parts()));
        Ok(Self::new(Arc::from(objects), prefix, place, None))
    }

    /// Any store of objects, for tests.
    #[cfg(test)]
    pub(crate) fn over(objects: Arc<dyn ObjectStore>, prefix: &str) -> Self {
        Self::new(objects, ObjectPath::from(prefix), "test".to_owned(), None)
    }

    fn new(
        objects: Arc<dyn ObjectStore>,
        prefix: ObjectPath,
        place: String,
        dir: Option<PathBuf>,
    ) -> Self {
        let inner = Inner {
            objects,
            prefix,
            place,
            dir,
            folders: RwLock::default(),
            mark: OnceLock::new(),
            known: Known::default(),
            epoch: epoch::Epoch::default(),
            fetches: Semaphore::new(TRANSFERS_MAX),
            sends: Semaphore::new(TRANSFERS_MAX),
            moving: alone::Moving::default(),
            doubts: read::Doubts::default(),
            packs: packs::Packs::default(),
            collector: condemned::Heard::default(),
            refused: <_>::default(),
            hangs: <_>::default(),
            unread: <_>::default(),
        };
        Self(Arc::new(inner), Space::UNDIVIDED)
    }

    /// Where it is, for messages.
    pub fn place(&self) -> &str {
        &self.0.place
    }

    /// None of a bucket.
    pub fn dir(&self) -> Option<&Path> {
        self.0.dir.as_deref()
    }

    /// Says that this group keeps its blobs here.
    ///
    /// # Errors
    ///
    /// [`OriginError::Object`].
    pub async fn adopt(&self, cluster: &str) -> Result<(), OriginError> {
        let text = Bytes::from(format!("{cluster}\n"));
        let path = self.path(["clusters", cluster]);
        self.write(&path, text).await?;
        self.expect(path);
        Ok(())
    }

    /// Whether this group said so before.
    ///
    /// # Errors
    ///
    /// [`OriginError::Object`] where nobody can tell.
    pub async fn is_adopted(&self, cluster: &str) -> Result<bool, OriginError> {
        let path = self.path(["clusters", cluster]);
        let is_adopted = self.size(&path).await?.is_some();
        if is_adopted {
            self.expect(path);
        }
        Ok(is_adopted)
    }

    /// From now on the group's mark has to be there.
    fn expect(&self, mark: ObjectPath) {
        if self.0.dir.is_some() {
            // The first one stays: a group that goes on from another keeps both.
            let _ = self.0.mark.set(mark);
        }
    }

    /// Whether the directory is still the group's. Looked at after every write and behind
    /// everything that is not found, so that what was answered is true of the right one.
    async fn mounted(&self) -> Result<(), OriginError> {
        let Some(mark) = self.0.mark.get() else { return Ok(()) };
        let gone = || OriginError::NotMounted { place: self.0.place.clone() };
        self.head(mark).await?.map(drop).ok_or_else(gone)
    }

    /// Leaves a sign for the others that the coordinator of this name sees the same place as
    /// they do: whoever finds it by [`Origin::is_seen_by`] knows that.
    ///
    /// # Errors
    ///
    /// [`OriginError::Object`].
    pub async fn leave_sign(&self, name: &str) -> Result<(), OriginError> {
        self.write(&self.path(["joining", name]), Bytes::from(format!("{name}\n"))).await
    }

    /// Removes the sign.
    ///
    /// # Errors
    ///
    /// [`OriginError::Object`].
    pub async fn remove_sign(&self, name: &str) -> Result<(), OriginError> {
        self.remove(&self.path(["joining", name])).await
    }

    /// Whether the coordinator of this name left its sign here.
    ///
    /// # Errors
    ///
    /// [`OriginError::Object`] where nobody can tell.
    pub async fn is_seen_by(&self, name: &str) -> Result<bool, OriginError> {
        Ok(self.size(&self.path(["joining", name])).await?.is_some())
    }

    /// The bytes of an action cache entry, unread; none where there is none. It counts as used.
    pub(crate) async fn entry(
        &self,
        scope: &str,
        function: DigestFunction,
        action: &Digest,
    ) -> Result<Option<Bytes>, OriginError> {
        let path = self.entry_path(scope, function, action);
        let Some((bytes, written)) = self.read_dated(&path, ENTRY_BYTES_MAX).await? else {
            return Ok(None);
        };
        if written.elapsed().is_ok_and(|age| age >= USE_SAVE)
            && let Err(error) = self.write(&path, bytes.clone()).await
        {
            tracing::debug!(%error, "cannot update the last-used time of an action result");
        }
        Ok(Some(bytes))
    }

    pub(crate) async fn put_entry(
        &self,
        scope: &str,
        function: DigestFunction,
        action: &Digest,
        bytes: Bytes,
    ) -> Result<(), OriginError> {
        self.write(&self.entry_path(scope, function, action), bytes).await
    }

    pub(crate) async fn remove_entry(
        &self,
        scope: &str,
        function: DigestFunction,
        action: &Digest,
    ) -> Result<(), OriginError> {
        self.remove(&self.entry_path(scope, function, action)).await
    }

    fn entry_path(&self, scope: &str, function: DigestFunction, action: &Digest) -> ObjectPath {
        let name = format!("{}-{}", action.hash_hex(), action.size);
        self.path_in_space("ac", [function.as_str(), &scope_part(scope), &name])
    }

    fn blob_path(&self, function: DigestFunction, digest: &Digest) -> ObjectPath {
        let hex = digest.hash_hex();
        let name = format!("{hex}-{}", digest.size);
        self.path_in_space("cas", [function.as_str(), &hex[..2], &name])
    }

    fn path_in_space<const N: usize>(&self, first: &str, rest: [&str; N]) -> ObjectPath {
        let space = self.1.project().map(|_| self.1.to_string());
        self.path([first].into_iter().chain(space.as_deref()).chain(rest))
    }

    fn path<'a>(&self, parts: impl IntoIterator<Item = &'a str>) -> ObjectPath {
        parts.into_iter().fold(self.0.prefix.clone(), |path, part| path.join(part))
    }

    /// A small object.
    async fn read(&self, path: &ObjectPath) -> Result<Option<Bytes>, OriginError> {
        Ok(self.read_dated(path, ENTRY_BYTES_MAX).await?.map(|(bytes, _)| bytes))
    }

    /// One of any size.
    async fn read_any(&self, path: &ObjectPath) -> Result<Option<Bytes>, OriginError> {
        Ok(self.read_dated(path, u64::MAX).await?.map(|(bytes, _)| bytes))
    }

    async fn read_dated(
        &self,
        path: &ObjectPath,
        bytes_max: u64,
    ) -> Result<Option<(Bytes, SystemTime)>, OriginError> {
        let read = || async {
            let found = self.0.objects.get(path).await?;
            let written = found.meta.last_modified.into();
            match found.meta.size <= bytes_max {
                true => Ok(Some((found.bytes().await?, written))),
                false => Ok(None),
            }
        };
        match self.watched(path, again(read)).await {
            Ok(read) => Ok(read),
            Err(object_store::Error::NotFound { .. }) => self.mounted().await.map(|()| None),
            Err(source) => Err(object_error("read", path, source)),
        }
    }

    /// Whether there was none.
    async fn create(&self, path: &ObjectPath, bytes: Bytes) -> Result<bool, OriginError> {
        let (bytes, create) = (PutPayload::from_bytes(bytes), PutMode::Create.into());
        match self.written(path, self.0.objects.put_opts(path, bytes, create)).await {
            Ok(_) => self.mounted().await.map(|()| true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(source) => Err(self.refused(path, source)),
        }
    }

    async fn remove_all(&self, paths: Vec<ObjectPath>) -> Result<(), OriginError> {
        let remove = |path: ObjectPath| async move { self.remove(&path).await };
        futures_util::stream::iter(paths)
            .map(remove)
            .buffer_unordered(TRANSFERS_MAX)
            .try_collect()
            .await
    }

    async fn write(&self, path: &ObjectPath, bytes: Bytes) -> Result<(), OriginError> {
        let put = again(|| self.0.objects.put(path, PutPayload::from_bytes(bytes.clone())));
        self.written(path, put).await.map_err(|source| self.refused(path, source))?;
        self.0.refused.lock().take_if(|(refused, ..)| refused == path);
        self.mounted().await
    }

    /// Not [`again`]: the collector has to hear of a deletion that may still be under way.
    async fn remove(&self, path: &ObjectPath) -> Result<(), OriginError> {
        match self.0.objects.delete(path).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(source) => Err(object_error("remove", path, source)),
        }
    }

    /// The object's size in bytes, and whether it is so young that it may not be on the
    /// disk yet; none where there is none.
    async fn size(&self, path: &ObjectPath) -> Result<Option<(u64, bool)>, OriginError> {
        let Some(meta) = self.head(path).await? else { return self.mounted().await.map(|()| None) };
        let age = SystemTime::from(meta.last_modified).elapsed().unwrap_or_default();
        Ok(Some((meta.size, self.0.dir.is_some() && age < YOUNG)))
    }

    /// None: the object is not there, or the directory is not mounted.
    async fn head(&self, path: &ObjectPath) -> Result<Option<ObjectMeta>, OriginError> {
        match again(|| self.0.objects.head(path)).await {
            Ok(meta) => Ok(Some(meta)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(source) => Err(object_error("stat", path, source)),
        }
    }
}

/// The variables that are meant for a cloud's client. `object_store` would take `TOKEN`, `ENDPOINT`,
/// `BASE_URL` and `TIMEOUT` for its own, too.
fn of_clouds(
    all: impl Iterator<Item = (OsString, OsString)>,
) -> impl Iterator<Item = (String, String)> {
    all.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| name.starts_with("AWS_") || name.starts_with("GOOGLE_"))
}

/// A scope as a part of a path. Other names than the usual ones are hashed; the entry
/// itself says whose it is.
fn scope_part(scope: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    match !scope.is_empty() && scope.len() <= PLAIN_SCOPE_BYTES_MAX && scope.bytes().all(plain) {
        true => scope.to_owned(),
        false => format!("_{}", blake3::hash(scope.as_bytes()).to_hex()),
    }
}

fn object_error(what: &'static str, path: &ObjectPath, source: object_store::Error) -> OriginError {
    OriginError::Object { what, path: path.to_string(), source: Box::new(Cause(source)) }
}

#[cfg(test)]
pub(crate) mod tests;
