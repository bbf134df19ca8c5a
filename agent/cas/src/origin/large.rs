//! Streams large named objects in parts, without holding a whole object in memory.

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use object_store::ObjectStoreExt as _;

use super::blobs::PART_BYTES;
use super::{DurableStore, DurableStoreError, object_error};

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
    use futures_util::TryStreamExt as _;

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
