//! The mark phase of garbage collection, which finds the reachable blobs of one cache namespace.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, SystemTime};

use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectMeta;
use object_store::path::Path as ObjectPath;
use steading_model::{Digest, DigestFunction};
use steading_proto::reapi;

use super::{GcMode, GcPass, GcStats, Root, is_older};
use crate::action_entry::decode_any;
use crate::durable_store::{DurableStore, DurableStoreError, TRANSFERS_MAX, object_error};
use crate::store::Store;
use crate::tree::{child_digests, wire_digest};

/// Maximum number of action results or directories that are read in one batch.
const BATCH_MAX: usize = 256;

/// Maximum number of referenced blobs that are tracked because the store's listing lacked them.
/// These blobs are checked again before they are reported as missing.
const ABSENT_MAX: usize = 100_000;

/// Flags that record how a blob was reached: as a plain blob, as a `Directory` message, or as a
/// `Tree` message.
const REACHED: u8 = 1;
const READ_AS_DIRECTORY: u8 = 2;
const READ_AS_TREE: u8 = 4;

/// The reachability of each blob that existed when the pass listed this namespace.
#[derive(Debug, Default)]
pub(super) struct Marks {
    /// Hashes a digest to 64 bits, with a different random key in each pass.
    hasher: RandomState,
    /// The 64-bit hashes of the listed blobs, sorted.
    blobs: Vec<u64>,
    flags: Vec<u8>,
    /// Reachable blobs that were not in the listing, with the flag under which each was reached.
    absent: HashSet<(Digest, u8)>,
    /// See [`GcPass::repair_from`].
    copies: Option<Store>,
}

/// A blob that references other blobs, with the flag that gives its message type.
type ParentBlob = (Digest, u8);

impl Marks {
    /// A blob that was added after the listing counts as reachable.
    pub(super) fn is_reached(&self, digest: &Digest) -> bool {
        self.position(digest).is_none_or(|at| self.flags[at] != 0)
    }

    fn position(&self, digest: &Digest) -> Option<usize> {
        self.blobs.binary_search(&self.hasher.hash_one(digest)).ok()
    }

    /// Marks a blob as reachable. A `Directory` or `Tree` message is also added to `to_read`,
    /// unless it was already reached as that type.
    fn reach(&mut self, digest: Digest, how: u8, to_read: &mut Vec<ParentBlob>) {
        let is_new = match self.position(&digest) {
            _ if digest.size == 0 => false,
            Some(at) => {
                let before = self.flags[at];
                self.flags[at] |= how;
                before & how == 0
            }
            None if how == REACHED && self.absent.len() >= ABSENT_MAX => false,
            None => self.absent.insert((digest, how)),
        };
        to_read.extend((is_new && how != REACHED).then_some((digest, how)));
    }

    fn reach_wire(
        &mut self,
        digest: &Option<reapi::Digest>,
        how: u8,
        to_read: &mut Vec<ParentBlob>,
    ) {
        if let Ok(digest) = wire_digest(digest.as_ref()) {
            self.reach(digest, how, to_read);
        }
    }

    fn reach_result(&mut self, result: &reapi::ActionResult, to_read: &mut Vec<ParentBlob>) {
        let files = result.output_files.iter().map(|file| &file.digest);
        for digest in files.chain([&result.stdout_digest, &result.stderr_digest]) {
            self.reach_wire(digest, REACHED, to_read);
        }
        for directory in &result.output_directories {
            self.reach_wire(&directory.tree_digest, READ_AS_TREE, to_read);
            self.reach_wire(&directory.root_directory_digest, READ_AS_DIRECTORY, to_read);
        }
    }

    /// Marks the blobs that a `Directory` or `Tree` message references. Parse errors are ignored.
    fn reach_below(&mut self, bytes: &[u8], how: u8, to_read: &mut Vec<ParentBlob>) {
        let _ = match how {
            READ_AS_TREE => {
                child_digests::in_tree(bytes, |file| self.reach(file, REACHED, to_read))
            }
            _ => child_digests::in_directory(bytes, &mut |digest, is_folder| {
                self.reach(digest, if is_folder { READ_AS_DIRECTORY } else { REACHED }, to_read);
            }),
        };
    }

    async fn walk(
        &mut self,
        origin: &DurableStore,
        function: DigestFunction,
        mut to_read: Vec<ParentBlob>,
    ) -> Result<(), DurableStoreError> {
        while !to_read.is_empty() {
            let batch = to_read.split_off(to_read.len().saturating_sub(BATCH_MAX));
            let read = |(digest, how): ParentBlob| async move {
                origin.read_blob(function, &digest).await.map(|bytes| (digest, bytes, how))
            };
            let mut batch = stream::iter(batch).map(read).buffer_unordered(TRANSFERS_MAX);
            while let Some((digest, mut bytes, how)) = batch.try_next().await? {
                if bytes.is_none() {
                    // The blob is missing, or this read has just found it corrupt and deleted it.
                    self.absent.insert((digest, how));
                    if let Some(copies) = &self.copies {
                        bytes = copies.get_async(function, digest).await.unwrap_or_default();
                    }
                }
                self.reach_below(&bytes.unwrap_or_default(), how, &mut to_read);
            }
        }
        Ok(())
    }
}

impl GcPass {
    /// Lists the blobs, deletes expired action results, and marks the blobs that are reachable from
    /// the remaining results or from `roots`.
    pub(super) async fn mark(
        &self,
        origin: &DurableStore,
        function: DigestFunction,
        roots: Vec<Root>,
        tally: &mut GcStats,
    ) -> Result<Marks, DurableStoreError> {
        let copies = self.copies.as_ref().map(|it| it.for_space(origin.1));
        let mut marks = Marks { copies, ..Marks::default() };
        let mut note = |digest: &Digest| {
            tally.stored.add(digest);
            marks.blobs.push(marks.hasher.hash_one(digest));
        };
        let (mut loose, mut cut) = (origin.loose_blobs(function), Vec::new());
        while let Some((digest, object)) = loose.try_next().await? {
            note(&digest);
            cut.extend((object.size != digest.size && cut.len() < ABSENT_MAX).then_some(digest));
        }
        for pack in origin.live_packs(function).await? {
            origin.index_of(function, pack).await?.iter().flatten().for_each(&mut note);
        }
        marks.blobs.sort_unstable();
        marks.blobs.dedup();
        marks.flags = vec![0; marks.blobs.len()];
        self.mark_results(origin, function, &mut marks, tally).await?;
        let mut to_read = Vec::new();
        for root in roots {
            match root {
                Root::Blob(digest) => marks.reach(digest, REACHED, &mut to_read),
                Root::Tree(digest) => marks.reach(digest, READ_AS_DIRECTORY, &mut to_read),
            }
        }
        marks.walk(origin, function, to_read).await?;
        // Confirm that the directory is still mounted before treating absent blobs as lost.
        origin.check_mounted().await?;
        cut.retain(|digest| marks.is_reached(digest));
        let absent: HashSet<Digest> = marks.absent.drain().map(|it| it.0).chain(cut).collect();
        let mut absent =
            origin.missing_in_backend(function, absent.into_iter().collect(), true).await?;
        for digest in &absent {
            origin.record_missing_blob(function, digest).await;
        }
        if let Some(copies) = marks.copies.as_ref().filter(|_| self.mode == GcMode::Collect) {
            absent = origin.restore_lost(copies, function, absent).await;
        }
        absent.into_iter().for_each(|digest| tally.record_missing(digest));
        Ok(marks)
    }

    async fn mark_results(
        &self,
        origin: &DurableStore,
        function: DigestFunction,
        marks: &mut Marks,
        tally: &mut GcStats,
    ) -> Result<(), DurableStoreError> {
        let folder = origin.path_in_space("ac", [function.as_str()]);
        let is_removed = self.projects.as_ref().is_some_and(|all| !all.contains(&origin.1));
        let kept_for = if is_removed { Duration::ZERO } else { self.results_for };
        let mut batches = origin.list_with_mtimes(folder).chunks(BATCH_MAX);
        while let Some(batch) = batches.next().await {
            let (mut old, mut used) = (Vec::new(), Vec::new());
            for found in batch {
                let (path, written) = found?;
                let is_old = is_older(written, self.now, kept_for);
                if is_old { old.push(path) } else { used.push(path) }
            }
            tally.results += (old.len() + used.len()) as u64;
            tally.results_expired += old.len() as u64;
            match self.mode {
                GcMode::Count => continue,
                GcMode::Collect => origin.remove_all(old).await?,
                GcMode::DryRun | GcMode::Verify => (),
            }
            let read = |path: ObjectPath| async move { origin.read_small(&path).await };
            let mut entries = stream::iter(used).map(read).buffer_unordered(TRANSFERS_MAX);
            let mut to_read = Vec::new();
            while let Some(bytes) = entries.try_next().await? {
                if let Some(found) = bytes.and_then(|bytes| decode_any(&bytes).ok()) {
                    marks.reach_result(&found.entry.result, &mut to_read);
                }
            }
            marks.walk(origin, function, to_read).await?;
        }
        Ok(())
    }
}

impl DurableStore {
    /// Lists the objects under a prefix with their modification times.
    pub(in crate::durable_store) fn list_with_mtimes(
        &self,
        folder: ObjectPath,
    ) -> BoxStream<'static, Result<(ObjectPath, SystemTime), DurableStoreError>> {
        self.list_prefix(folder)
            .map_ok(|object| (object.location, object.last_modified.into()))
            .boxed()
    }

    fn list_prefix(
        &self,
        folder: ObjectPath,
    ) -> BoxStream<'static, Result<ObjectMeta, DurableStoreError>> {
        let listed = self.0.objects.list(Some(&folder));
        listed.map_err(move |source| object_error("list", &folder, source)).boxed()
    }

    /// Lists the blobs that are stored as separate objects rather than in packs.
    pub(super) fn loose_blobs(
        &self,
        function: DigestFunction,
    ) -> BoxStream<'static, Result<(Digest, ObjectMeta), DurableStoreError>> {
        let origin = self.clone();
        let blob = move |object: ObjectMeta| {
            let (hash, size) = object.location.filename()?.split_once('-')?;
            let digest = Digest::from_hex(hash, size.parse().ok()?).ok()?;
            (origin.blob_path(function, &digest) == object.location).then_some((digest, object))
        };
        let all = self.list_prefix(self.path_in_space("cas", [function.as_str()]));
        all.try_filter_map(move |object| std::future::ready(Ok(blob(object)))).boxed()
    }

    /// Uploads lost blobs from local copies, and returns the blobs that are still missing. Errors
    /// are only logged, because a full object store needs the garbage collection to continue.
    async fn restore_lost(
        &self,
        copies: &Store,
        function: DigestFunction,
        lost: Vec<Digest>,
    ) -> Vec<Digest> {
        let (held, mut lost): (Vec<_>, Vec<_>) =
            lost.into_iter().partition(|it| !copies.is_absent(function, it));
        if !held.is_empty() {
            let left = Box::pin(self.upload(copies, function, &held)).await;
            let (space, blobs, error) =
                (self.1, held.len(), left.as_ref().err().map(ToString::to_string));
            tracing::warn!(%space, blobs, error, "re-uploading blobs that the object store lost");
            lost.extend(left.unwrap_or(held));
        }
        lost
    }
}
