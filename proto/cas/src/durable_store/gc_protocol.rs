//! The protocol that keeps the garbage collector from deleting a blob that a client has just used.
//!
//! 1. A GC pass writes the unreachable blobs to a *candidate list*, `collector/condemned`.
//! 2. Each coordinator uses a copy of the list that is at most one minute old. When a client checks
//!    or uploads a candidate, the coordinator writes a *rescue record* under
//!    `collector/pardons/LIST/`, **and then** looks for delete intents.
//! 3. A pass that begins at least a day after the list was written selects the candidates that are
//!    still unreachable. It writes them to a *delete intent*, `collector/closings/LIST-…`, **and
//!    then** reads the rescue records and checks that the list is still current.
//! 4. Within 30 s, the pass deletes the blobs that were not rescued and removes the intent. At the
//!    end, the pass replaces the list.
//! 5. Steps 2 and 3 both write before they read, so at least one side sees the other. A coordinator
//!    that sees an intent for its blob waits up to 60 s for the intent to disappear, and then
//!    checks whether the blob exists. A coordinator that loads a new list waits in the same way for
//!    the intents of other lists.
//!
//! A blob therefore survives for a day, minus that one minute, after any client was informed that
//! the blob exists. The protocol never compares two machines' clocks.
//!
//! # Failure cases
//!
//! - A deposed leader that is still collecting is handled by steps 3 and 5.
//! - After a power failure in step 4, the next pass continues with the same list and rescue
//!   records.
//! - If the response to a deletion is lost, the intent remains and coordinators wait for it to
//!   expire.
//! - The protocol does not protect against a delete request that stays in flight for more than 30
//!   s.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use parking_lot::Mutex;
use steading_model::{Digest, DigestFunction, Space};
use tokio::time::Instant;

use super::{DurableStore, DurableStoreError};

pub(super) const GC_DIR: &str = "collector";
pub(super) const CANDIDATE_LIST: &str = "condemned";
pub(super) const RESCUES_DIR: &str = "pardons";
pub(super) const INTENTS_DIR: &str = "closings";

/// How long a coordinator uses its copy of the candidate list before checking for a newer list.
const LIST_TTL: Duration = Duration::from_secs(60);

/// How long a coordinator waits for a delete intent. The garbage collector stops deleting after
/// half of this time.
pub(super) const INTENT_TTL: Duration = Duration::from_secs(60);

/// Polling interval while waiting for a delete intent.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A list of deletion candidates. It is encoded as a random 32-byte key, a sorted 8-byte keyed hash
/// for each blob, and a BLAKE3 checksum.
#[derive(Debug, Default)]
pub(super) struct CandidateList {
    pub(super) key: [u8; 32],
    pub(super) marks: Vec<u64>,
}

impl CandidateList {
    pub(super) fn name(&self) -> String {
        hex::encode(&self.key[..8])
    }

    /// Computes the keyed hash that identifies a blob in this list, its rescue records and its
    /// delete intents.
    pub(super) fn mark(&self, space: Space, function: DigestFunction, digest: &Digest) -> u64 {
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        hasher.update(&space.number().to_le_bytes()).update(&digest.hash);
        hasher.update(&digest.size.to_le_bytes()).update(function.as_str().as_bytes());
        let mut mark = [0; 8];
        hasher.finalize_xof().fill(&mut mark);
        u64::from_le_bytes(mark)
    }

    /// Returns the blob's keyed hash if the blob is in the list.
    pub(super) fn find(&self, space: Space, function: DigestFunction, it: &Digest) -> Option<u64> {
        let mark = (!self.marks.is_empty()).then(|| self.mark(space, function, it))?;
        self.marks.binary_search(&mark).is_ok().then_some(mark)
    }

    pub(super) fn into_bytes(mut self) -> Bytes {
        self.marks.sort_unstable();
        let mut bytes = [&self.key[..], &encode(&self.marks)].concat();
        bytes.extend(*blake3::hash(&bytes).as_bytes());
        bytes.into()
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let (body, sum) = bytes.split_last_chunk::<32>()?;
        let (key, marks) = body.split_first_chunk()?;
        let list = Self { key: *key, marks: decode(marks).collect() };
        (blake3::hash(body).as_bytes() == sum).then_some(list)
    }
}

pub(super) fn encode(marks: &[u64]) -> Bytes {
    marks.iter().flat_map(|mark| mark.to_le_bytes()).collect()
}

pub(super) fn decode(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.as_chunks().0.iter().map(|mark| u64::from_le_bytes(*mark))
}

/// The ETag and modification time of a candidate list, which identify the list without reading it.
pub(super) type ListVersion = (Option<String>, SystemTime);

/// A coordinator's cached view of the garbage collector's candidate list and delete intents.
#[derive(Debug, Default)]
pub(super) struct GcState {
    list: tokio::sync::Mutex<(Option<Instant>, Option<ListVersion>, Arc<CurrentList>)>,
    /// The time at which each delete intent was first seen, by name.
    intents: Mutex<HashMap<String, Instant>>,
}

#[derive(Debug, Default)]
struct CurrentList {
    list: CandidateList,
    /// The candidates that this coordinator has already rescued.
    rescued: Mutex<HashSet<u64>>,
}

impl DurableStore {
    /// Cancels the pending deletion of any blobs in `digests`. Each of these blobs that exists when
    /// the call returns is kept for a day.
    pub(super) async fn rescue(
        &self,
        function: DigestFunction,
        digests: &[Digest],
    ) -> Result<(), DurableStoreError> {
        let CurrentList { list, rescued } = &*self.current_list().await?;
        let candidates =
            digests.iter().filter_map(|it| Some((list.find(self.1, function, it)?, it)));
        let mut candidates: HashMap<u64, &Digest> = candidates.collect();
        candidates.retain(|mark, _| !rescued.lock().contains(mark));
        if candidates.is_empty() {
            return Ok(());
        }
        let marks: Vec<u64> = candidates.keys().copied().collect();
        let name = [GC_DIR, RESCUES_DIR, &list.name(), &steading_base::uuid()];
        self.put_object(&name, encode(&marks)).await?;
        self.wait_for_intents(|_, marks| decode(marks).any(|mark| candidates.contains_key(&mark)))
            .await?;
        for digest in candidates.into_values() {
            self.0.presence.remove((self.1, function, *digest));
        }
        rescued.lock().extend(marks);
        Ok(())
    }

    async fn current_list(&self) -> Result<Arc<CurrentList>, DurableStoreError> {
        let (looked, known, in_force) = &mut *self.0.gc_state.list.lock().await;
        if looked.is_none_or(|at| at.elapsed() >= LIST_TTL) {
            let began = Instant::now();
            let version = self.list_version().await?;
            if version != *known {
                let list = self.read_list().await?;
                let own = list.name();
                self.wait_for_intents(|name, _| !name.starts_with(&own)).await?;
                self.0.presence.clear();
                *in_force = Arc::new(CurrentList { list, rescued: Mutex::default() });
            }
            (*looked, *known) = (Some(began), version);
        }
        Ok(Arc::clone(in_force))
    }

    pub(super) async fn list_version(&self) -> Result<Option<ListVersion>, DurableStoreError> {
        match self.head(&self.path([GC_DIR, CANDIDATE_LIST])).await? {
            Some(found) => Ok(Some((found.e_tag, found.last_modified.into()))),
            None => self.check_mounted().await.map(|()| None),
        }
    }

    /// Reads the candidate list. A missing or corrupt list is treated as empty.
    pub(super) async fn read_list(&self) -> Result<CandidateList, DurableStoreError> {
        let bytes = self.read_unbounded(&self.path([GC_DIR, CANDIDATE_LIST])).await?;
        Ok(bytes.and_then(|bytes| CandidateList::parse(&bytes)).unwrap_or_default())
    }

    /// Waits until every delete intent selected by `matters` has been removed or has expired.
    /// `matters` receives an intent's name and content. Returns the names of the expired intents.
    pub(super) async fn wait_for_intents(
        &self,
        matters: impl Fn(&str, &[u8]) -> bool,
    ) -> Result<Vec<String>, DurableStoreError> {
        // One listing is enough. A GC pass that writes an intent after this listing will see this
        // coordinator's rescue record, or the new candidate list, before it deletes anything.
        let listed = self.list_objects(&[GC_DIR, INTENTS_DIR]).await?;
        let intents: Vec<(String, Instant)> = {
            let mut seen = self.0.gc_state.intents.lock();
            seen.retain(|name, _| listed.iter().any(|it| it.name == *name));
            let since = |name: String| (name.clone(), *seen.entry(name).or_insert(Instant::now()));
            listed.into_iter().map(|it| it.name).map(since).collect()
        };
        let mut left = Vec::new();
        for (name, since) in intents {
            let path = self.path([GC_DIR, INTENTS_DIR, &name]);
            while since.elapsed() < INTENT_TTL
                && self.read_unbounded(&path).await?.is_some_and(|marks| matters(&name, &marks))
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            left.extend((since.elapsed() >= INTENT_TTL).then_some(name));
        }
        Ok(left)
    }
}
