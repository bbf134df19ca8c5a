//! Named objects, which other components store alongside blobs and action results. This module also
//! tracks failed and stalled requests for health reporting.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectStoreExt as _;
use object_store::path::Path as ObjectPath;

use super::upload::PART_BYTES;
use super::{DurableStore, DurableStoreError, TRANSFERS_MAX, object_error};
use crate::action_entry::decode_any;

/// How long health reports keep showing a failed request. A blocked writer retries within this
/// time, so a lasting failure stays visible.
const FAILURE_TTL: Duration = Duration::from_secs(60);

/// A request of a few MiB is reported as stalled after this long.
const STALL_THRESHOLD: Duration = Duration::from_secs(15);

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedObject {
    /// The `/`-separated path relative to the listed directory.
    pub name: String,
    pub written: SystemTime,
}

impl DurableStore {
    /// Describes the last failed or stalled write, if the failure is recent and the write has not
    /// succeeded since. A small test write would not be a substitute, because a nearly full disk
    /// still accepts small files.
    pub fn write_failure(&self) -> Option<String> {
        let refused = self.0.last_failed_write.lock().clone().map(|(_, at, why)| (at, why));
        let hangs = self.0.last_hung_write.lock().clone();
        let hangs = hangs.map(|(path, at)| (at, format!("writing `{path}` has stalled")));
        let mut both = refused.into_iter().chain(hangs);
        both.find(|(at, _)| at.elapsed() < FAILURE_TTL).map(|(_, why)| why)
    }

    /// Describes the last failed or stalled read, if the failure is recent and the read has not
    /// succeeded since.
    pub fn read_failure(&self) -> Option<String> {
        let last = self.0.last_failed_read.lock().clone();
        last.filter(|(_, at, _)| at.elapsed() < FAILURE_TTL).map(|(.., why)| why)
    }

    /// Awaits a read, and records a failure or stall. A stalled read is not cancelled, because with
    /// a directory store its thread would remain blocked anyway.
    pub(super) async fn monitor_read<T>(
        &self,
        path: &ObjectPath,
        read: impl Future<Output = object_store::Result<T>>,
    ) -> object_store::Result<T> {
        let note =
            |why| *self.0.last_failed_read.lock() = Some((path.clone(), Instant::now(), why));
        let mut read = std::pin::pin!(read);
        loop {
            let Ok(done) = tokio::time::timeout(STALL_THRESHOLD, &mut read).await else {
                note(format!("reading `{path}` has stalled"));
                continue;
            };
            match &done {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {
                    self.0.last_failed_read.lock().take_if(|(unread, ..)| unread == path);
                }
                Err(_) => note(format!("cannot read `{path}`; see the coordinator's log")),
            }
            return done;
        }
    }

    /// Awaits a write, and records a stall. The stall is reported until the write completes, or for
    /// a while after the caller gives up.
    pub(super) async fn monitor_write<T>(
        &self,
        path: &ObjectPath,
        write: impl Future<Output = object_store::Result<T>>,
    ) -> object_store::Result<T> {
        let mut write = std::pin::pin!(write);
        loop {
            if let Ok(done) = tokio::time::timeout(STALL_THRESHOLD, &mut write).await {
                self.0.last_hung_write.lock().take_if(|(hung, _)| hung == path);
                return done;
            }
            *self.0.last_hung_write.lock() = Some((path.clone(), Instant::now()));
        }
    }

    /// Converts a write error, and records the error if it is permanent.
    pub(super) fn write_error(
        &self,
        path: &ObjectPath,
        source: object_store::Error,
    ) -> DurableStoreError {
        let error = object_error("write", path, source);
        if matches!(&error, DurableStoreError::Object { source, .. } if source.is_permanent()) {
            let why = steading_base::format_error_chain(&error);
            *self.0.last_failed_write.lock() = Some((path.clone(), Instant::now(), why));
        }
        error
    }

    /// See [`TieredStore::forget`](crate::TieredStore::forget).
    pub(crate) async fn forget(
        &self,
        is_meant: &(dyn Fn(&str) -> bool + Sync),
        deletes: bool,
    ) -> Result<u64, DurableStoreError> {
        let one = |(path, _): (ObjectPath, SystemTime)| async move {
            let found = self.read_small(&path).await?.and_then(|bytes| decode_any(&bytes).ok());
            let is_meant = found.is_some_and(|it| it.space == self.1 && is_meant(&it.scope));
            if is_meant && deletes {
                self.remove(&path).await?;
            }
            Ok(u64::from(is_meant))
        };
        let all = self.list_with_mtimes(self.path_in_space("ac", [])).map_ok(one);
        let add = |sum, one| std::future::ready(Ok(sum + one));
        all.try_buffer_unordered(TRANSFERS_MAX).try_fold(0, add).await
    }

    /// Writes a named object.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError::Object`].
    pub async fn put_object(&self, name: &[&str], bytes: Bytes) -> Result<(), DurableStoreError> {
        let _folder = self.0.directory_lock.read().await;
        self.write(&self.path(name.iter().copied()), bytes).await
    }

    /// Writes a named object only if the name is unused. Returns whether the object was created.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError::Object`].
    pub async fn create_object(
        &self,
        name: &[&str],
        bytes: Bytes,
    ) -> Result<bool, DurableStoreError> {
        let _folder = self.0.directory_lock.read().await;
        self.create(&self.path(name.iter().copied()), bytes).await
    }

    /// Reads a named object. Returns `None` if the object does not exist or is larger than 4 MiB.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError::Object`].
    pub async fn get_object(&self, name: &[&str]) -> Result<Option<Bytes>, DurableStoreError> {
        self.read_small(&self.path(name.iter().copied())).await
    }

    /// Lists the names of a directory's immediate subdirectories.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError::Object`].
    pub async fn list_directories(&self, folder: &str) -> Result<Vec<String>, DurableStoreError> {
        let folder = self.path([folder]);
        let found = self.0.objects.list_with_delimiter(Some(&folder)).await;
        let found = found.map_err(|source| object_error("list", &folder, source))?;
        let name = |path: &ObjectPath| path.filename().map(str::to_owned);
        Ok(found.common_prefixes.iter().filter_map(name).collect())
    }

    /// Recursively lists the objects in a directory, with paths relative to that directory.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError::Object`].
    pub async fn list_objects(
        &self,
        folder: &[&str],
    ) -> Result<Vec<ListedObject>, DurableStoreError> {
        let folder = self.path(folder.iter().copied());
        let listed = self.list_with_mtimes(folder.clone()).map_ok(|(path, written)| {
            let below = path.as_ref().strip_prefix(folder.as_ref()).unwrap_or_default();
            ListedObject { name: below.trim_start_matches('/').to_owned(), written }
        });
        listed.try_collect().await
    }

    /// Removes an object if it exists, along with any parent directories that become empty. The
    /// top-level directory is kept.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError::Object`].
    pub async fn remove_object(&self, name: &[&str]) -> Result<(), DurableStoreError> {
        let path = self.path(name.iter().copied());
        self.remove(&path).await?;
        if let Some(dir) = &self.0.dir {
            let _alone = self.0.directory_lock.write().await;
            let folders = Path::new(path.as_ref()).ancestors().skip(1);
            let mut below_first = folders.take_while(|folder| folder.iter().count() > 1);
            // Stops at the first directory that is not empty.
            below_first.all(|folder| std::fs::remove_dir(dir.join(folder)).is_ok());
        }
        Ok(())
    }

    /// Removes every object in a directory.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError::Object`]. Some objects may already have been removed.
    pub async fn remove_objects(&self, folder: [&str; 2]) -> Result<(), DurableStoreError> {
        let mut found = self.list_with_mtimes(self.path(folder));
        while let Some((path, _)) = found.try_next().await? {
            self.remove(&path).await?;
        }
        if let Some(dir) = &self.0.dir {
            let _alone = self.0.directory_lock.write().await;
            // Ignore a failure, because a leftover empty directory is harmless.
            let _ = std::fs::remove_dir(dir.join(folder[0]).join(folder[1]));
        }
        Ok(())
    }
}

impl DurableStore {
    /// Writes a large named object from a stream. The object becomes visible after its last part is
    /// written.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError::Object`].
    pub async fn put_in_parts(
        &self,
        name: &[&str],
        mut parts: impl Stream<Item = Bytes> + Unpin,
    ) -> Result<(), DurableStoreError> {
        let path = self.path(name.iter().copied());
        let mut upload = self.begin_multipart(&path).await?;
        while let Some(part) = parts.next().await {
            self.push_part(&mut upload, part, &path).await?;
        }
        self.finish_multipart(upload, &path).await
    }

    /// Streams a large named object in parts of 8 MiB.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError::Object`], including when the object does not exist.
    pub async fn read_in_parts(
        &self,
        name: &[&str],
    ) -> Result<
        impl Stream<Item = Result<Bytes, DurableStoreError>> + Unpin + use<>,
        DurableStoreError,
    > {
        let (origin, path) = (self.clone(), self.path(name.iter().copied()));
        let found = self.0.objects.head(&path).await;
        let size = found.map_err(|source| object_error("stat", &path, source))?.size;
        Ok(Box::pin(
            stream::iter((0..size).step_by(PART_BYTES)).then(move |from| {
                let (origin, path) = (origin.clone(), path.clone());
                async move {
                    origin.get_object_range(&path, from..size.min(from + PART_BYTES as u64)).await
                }
            }),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_object_of_several_parts_is_read_as_it_was_put() {
        let dir = tempfile::tempdir().unwrap();
        let origin = DurableStore::directory(dir.path()).unwrap();
        let put = [1, 2, 3].map(|byte| Bytes::from(vec![byte; PART_BYTES / 2 + 1]));
        origin.put_in_parts(&["a", "b"], stream::iter(put.clone())).await.unwrap();
        let parts = origin.read_in_parts(&["a", "b"]).await.unwrap();
        let read: Vec<Bytes> = parts.try_collect().await.unwrap();
        assert!(read.len() == 2 && read.concat() == put.concat());
        assert!(origin.read_in_parts(&["a", "c"]).await.is_err());
    }
}
