//! The sweep phase of garbage collection. It deletes unreachable blobs whose grace period has
//! ended, and adds other unreachable blobs to the next list of deletion candidates.
//!
//! The sweep announces each deletion in a *delete intent*. It then spares every candidate that has
//! a *rescue record*, which shows that a client has used the blob again. The `gc_protocol` module
//! describes the protocol.

use std::collections::{HashMap, HashSet};
use std::time::SystemTime;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use steading_model::{Digest, DigestFunction};
use tokio::time::Instant;

use super::mark::Marks;
use super::{CANDIDATES_MAX, GRACE_PERIOD, GcMode, GcPass, GcStats, is_older};
use crate::durable_store::gc_protocol::{
    CandidateList, GC_DIR, INTENT_TTL, INTENTS_DIR, RESCUES_DIR, decode, encode,
};
use crate::durable_store::packs::{self, Pack};
use crate::durable_store::{DurableStore, DurableStoreError};

pub(super) const CONCURRENT_GC: &str =
    "another coordinator ran garbage collection at the same time";

/// Maximum number of unpacked blobs, and of packs, that one delete intent covers. The limits keep
/// each deletion to a few seconds.
const BLOBS_AT_ONCE: usize = 1_000;
const PACKS_AT_ONCE: usize = 32;

/// Maximum number of concurrent reads when verifying blobs or compacting packs.
const READS_AT_ONCE: usize = 8;

/// The rescue records read so far. They name the deletion candidates that clients have used again.
#[derive(Debug, Default)]
pub(super) struct Rescues {
    read: HashSet<String>,
    marks: HashSet<u64>,
}

/// A blob that is due for deletion, with its hash in the candidate list.
type Due = (Digest, u64);

/// A pack in which more than half of the bytes are due for deletion.
struct SparsePack {
    pack: Pack,
    due: HashMap<Digest, u64>,
}

impl GcPass {
    pub(super) async fn sweep(
        &mut self,
        origin: &DurableStore,
        function: DigestFunction,
        marks: &Marks,
        tally: &mut GcStats,
    ) -> Result<(), DurableStoreError> {
        let loose = origin.loose_blobs(function);
        let mut batches =
            loose.map_ok(|(it, object)| (it, object.last_modified.into())).chunks(BLOBS_AT_ONCE);
        let mut due = Vec::new();
        while let Some(batch) = batches.next().await {
            let batch: Vec<(Digest, SystemTime)> = batch.into_iter().collect::<Result<_, _>>()?;
            for (digest, written) in batch.iter().filter(|(digest, _)| !marks.is_reached(digest)) {
                match self.mark_if_due(origin, function, digest) {
                    Some(mark) => due.push((*digest, mark)),
                    None => self.add_candidate(origin, function, (digest, *written), tally),
                }
                if due.len() == BLOBS_AT_ONCE {
                    self.delete(origin, function, std::mem::take(&mut due), tally).await?;
                }
            }
            if self.mode == GcMode::Verify {
                let check =
                    |(digest, _)| async move { origin.verify_or_discard(function, &digest).await };
                let sound = stream::iter(batch).map(check).buffer_unordered(READS_AT_ONCE);
                let sound: Vec<bool> = sound.try_collect().await?;
                tally.corrupt += sound.into_iter().filter(|is| !is).count() as u64;
            }
        }
        self.delete(origin, function, due, tally).await?;
        self.sweep_packs(origin, function, marks, tally).await
    }

    async fn sweep_packs(
        &mut self,
        origin: &DurableStore,
        function: DigestFunction,
        marks: &Marks,
        tally: &mut GcStats,
    ) -> Result<(), DurableStoreError> {
        // A pack becomes live when the pack log records it. A pack that is still not live after a
        // day never will be, so it can be deleted.
        let live_packs = origin.live_packs(function).await?;
        let folder = origin.path_in_space(packs::PACKS_DIR, [function.as_str()]);
        let (mut listed, mut thin) = (origin.list_with_mtimes(folder.clone()), Vec::new());
        while let Some((path, written)) = listed.try_next().await? {
            let name = path.as_ref().get(folder.as_ref().len() + 1..).unwrap_or_default();
            let Some(pack) = Pack::parse(name).filter(|pack| live_packs.contains(pack)) else {
                let is_left = Pack::parse(name).is_some()
                    || origin.is_superseded_record(function, name).await;
                if is_left
                    && self.mode == GcMode::Collect
                    && is_older(written, self.now, GRACE_PERIOD)
                {
                    origin.remove(&path).await?;
                }
                continue;
            };
            let index = origin.index_of(function, pack).await?.unwrap_or_default();
            if self.mode == GcMode::Verify {
                let sound = origin.unpack(function, pack).await?.len();
                tally.corrupt += index.len().saturating_sub(sound) as u64;
            }
            let unreached: Vec<&Digest> = index.iter().filter(|it| !marks.is_reached(it)).collect();
            let due = |it: &&Digest| Some((**it, self.mark_if_due(origin, function, it)?));
            let mut due: HashMap<Digest, u64> = unreached.iter().filter_map(due).collect();
            let bytes = |all: &mut dyn Iterator<Item = &Digest>| all.map(|it| it.size).sum::<u64>();
            if 2 * bytes(&mut due.keys()) <= bytes(&mut index.iter()) {
                due.clear();
            }
            for digest in unreached.into_iter().filter(|digest| !due.contains_key(digest)) {
                self.add_candidate(origin, function, (digest, written), tally);
            }
            thin.extend((!due.is_empty()).then_some(SparsePack { pack, due }));
            if thin.len() == PACKS_AT_ONCE {
                self.compact_packs(origin, function, std::mem::take(&mut thin), tally).await?;
            }
        }
        self.compact_packs(origin, function, thin, tally).await
    }

    fn mark_if_due(
        &self,
        origin: &DurableStore,
        function: DigestFunction,
        it: &Digest,
    ) -> Option<u64> {
        self.due.as_ref()?.find(origin.1, function, it)
    }

    fn add_candidate(
        &mut self,
        origin: &DurableStore,
        function: DigestFunction,
        (digest, written): (&Digest, SystemTime),
        tally: &mut GcStats,
    ) {
        tally.unreachable.add(digest);
        let has_room = |list: &&mut CandidateList| list.marks.len() < CANDIDATES_MAX;
        if let Some(next) = self.next.as_mut().filter(has_room)
            && is_older(written, self.now, GRACE_PERIOD)
        {
            next.marks.push(next.mark(origin.1, function, digest));
        }
    }

    async fn delete(
        &mut self,
        origin: &DurableStore,
        function: DigestFunction,
        mut due: Vec<Due>,
        tally: &mut GcStats,
    ) -> Result<(), DurableStoreError> {
        let Some(intent) = self.publish_intent(due.iter().map(|(_, mark)| *mark).collect()).await?
        else {
            return Ok(());
        };
        due.retain(|due| self.should_delete(*due, tally));
        let paths = due.iter().map(|(digest, _)| origin.blob_path(function, digest)).collect();
        self.delete_under_intent(intent, origin.remove_all(paths)).await
    }

    /// Copies the surviving blobs of these packs into new packs, and retires the old packs.
    async fn compact_packs(
        &mut self,
        origin: &DurableStore,
        function: DigestFunction,
        thin: Vec<SparsePack>,
        tally: &mut GcStats,
    ) -> Result<(), DurableStoreError> {
        let due: HashMap<Digest, u64> = thin.iter().flat_map(|it| it.due.clone()).collect();
        let packs: Vec<Pack> = thin.iter().map(|it| it.pack).collect();
        let mut blobs = HashMap::new();
        if self.mode == GcMode::Collect {
            let read = stream::iter(packs.clone()).map(|pack| origin.unpack(function, pack));
            let read: Vec<_> = read.buffer_unordered(READS_AT_ONCE).try_collect().await?;
            blobs.extend(read.into_iter().flatten());
        }
        let Some(intent) = self.publish_intent(due.values().copied().collect()).await? else {
            return Ok(());
        };
        for (digest, _) in due.into_iter().filter(|due| self.should_delete(*due, tally)) {
            blobs.remove(&digest);
        }
        self.delete_under_intent(
            intent,
            origin.repack(function, blobs.into_iter().collect(), &packs),
        )
        .await
    }

    /// Writes a delete intent for these candidates, and then reads the rescue records. Returns
    /// `None` if there is nothing to delete.
    async fn publish_intent(
        &mut self,
        marks: Vec<u64>,
    ) -> Result<Option<DeleteIntent>, DurableStoreError> {
        let Some(list) = self.due.as_ref().map(CandidateList::name).filter(|_| !marks.is_empty())
        else {
            return Ok(None);
        };
        // Read the existing rescue records first, because there may be too many to read before the
        // intent expires.
        self.read_rescues(&list).await?;
        let name = format!("{list}-{}", steading_base::uuid());
        let intent = DeleteIntent { name, until: Instant::now() + INTENT_TTL / 2 };
        if self.mode == GcMode::Collect {
            self.durable.put_object(&[GC_DIR, INTENTS_DIR, &intent.name], encode(&marks)).await?;
        }
        self.read_rescues(&list).await?;
        // Rescue records are deleted when their list is replaced, so confirm that the list is still
        // current.
        self.check_list().await?;
        Ok(Some(intent))
    }

    async fn read_rescues(&mut self, list: &str) -> Result<(), DurableStoreError> {
        let mut listed = self.durable.list_objects(&[GC_DIR, RESCUES_DIR, list]).await?;
        listed.retain(|pardon| !self.rescues.read.contains(&pardon.name));
        let origin = &self.durable;
        let read = |name: String| async move {
            let marks =
                origin.read_unbounded(&origin.path([GC_DIR, RESCUES_DIR, list, &name])).await?;
            Ok::<_, DurableStoreError>((name, marks.unwrap_or_default()))
        };
        let names: Vec<String> = listed.into_iter().map(|pardon| pardon.name).collect();
        let mut pardons = stream::iter(names).map(read).buffer_unordered(PACKS_AT_ONCE);
        while let Some((name, marks)) = pardons.try_next().await? {
            self.rescues.read.insert(name);
            self.rescues.marks.extend(decode(&marks));
        }
        Ok(())
    }

    fn should_delete(&self, (digest, mark): Due, tally: &mut GcStats) -> bool {
        let goes = !self.rescues.marks.contains(&mark);
        if goes { &mut tally.due } else { &mut tally.unreachable }.add(&digest);
        goes
    }

    /// Runs `delete` before the intent's deadline, and then removes the intent. After a failure the
    /// intent is kept, because a delete request may still be in flight.
    async fn delete_under_intent(
        &self,
        intent: DeleteIntent,
        delete: impl Future<Output = Result<(), DurableStoreError>>,
    ) -> Result<(), DurableStoreError> {
        if self.mode != GcMode::Collect {
            return Ok(());
        }
        tokio::select! {
            biased;
            () = tokio::time::sleep_until(intent.until) => {
                return Err(DurableStoreError::Busy("requests are too slow to delete blobs safely"));
            }
            deleted = delete => deleted?,
        }
        self.durable.remove_object(&[GC_DIR, INTENTS_DIR, &intent.name]).await
    }
}

struct DeleteIntent {
    name: String,
    until: Instant,
}
