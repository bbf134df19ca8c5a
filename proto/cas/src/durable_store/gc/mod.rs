//! The garbage collector. It deletes action results that have not been used for a long time, and
//! blobs that are unreachable.
//!
//! The collector handles one cache namespace at a time. It lists the blobs and marks every blob
//! that is reachable from a GC root or an action result. It then lists the blobs again to sweep the
//! unmarked blobs.
//!
//! # Design
//!
//! - Marking is exact, so the collector can also report blobs that are missing. Marking needs nine
//!   bytes of memory for each blob in the largest namespace.
//! - The coordinator computes the roots from its replicated state. Roots are not stored as objects.
//!   A feature that refers to blobs in a new way must add its roots in the coordinator, or its
//!   blobs are deleted.
//! - The protocol in `gc_protocol` keeps the collector from deleting a blob that a client is
//!   writing or referring to. The alternative is to require that clients upload a blob again within
//!   a time window after it is scheduled for deletion. That design is weaker: a client could keep a
//!   blob alive only if it had a copy, and correctness would depend on comparing the clocks of
//!   different machines.
//! - The `simulation` module tests this code in virtual time, because the farm's simulator has no
//!   blobs.

mod mark;
#[cfg(test)]
mod simulation;
mod sweep;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use object_store::ObjectStoreExt as _;
use steading_model::{Digest, DigestFunction, Space};

use super::gc_protocol::{
    CANDIDATE_LIST, CandidateList, GC_DIR, INTENTS_DIR, ListVersion, RESCUES_DIR,
};
use super::{DurableStore, DurableStoreError, object_error, packs};
use crate::store::Store;

/// The waiting time that applies twice before a deletion. A blob must be this old to enter the list
/// of deletion candidates, and that list must be this old before its blobs are deleted.
const GRACE_PERIOD: Duration = Duration::from_secs(24 * 3_600);

/// Maximum number of blobs in a candidate list. Every coordinator keeps 8 bytes per candidate in
/// memory. Further blobs wait for the next list.
const CANDIDATES_MAX: usize = 4_000_000;

/// Maximum number of missing blobs that a report lists by digest.
const MISSING_SAMPLE_MAX: usize = 10;

/// The mode of a garbage collection pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GcMode {
    /// Only counts the stored blobs and results.
    Count,
    /// Reports what [`GcMode::Collect`] would delete, and which reachable blobs are missing.
    DryRun,
    /// Like `DryRun`, but also reads and verifies every blob. Corrupt blobs are deleted, as they
    /// are on any read.
    Verify,
    Collect,
}

/// A GC root: a blob or tree that must not be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Root {
    Blob(Digest),
    /// A REAPI `Directory` with all of its files and subdirectories.
    Tree(Digest),
}

/// A number of blobs and their total size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlobTotals {
    pub blobs: u64,
    pub bytes: u64,
}

impl BlobTotals {
    /// Adds one blob to the totals.
    pub const fn add(&mut self, digest: &Digest) {
        self.blobs += 1;
        self.bytes = self.bytes.saturating_add(digest.size);
    }
}

/// The statistics of a garbage collection pass for one cache namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcStats {
    /// The blobs that were stored before the pass.
    pub stored: BlobTotals,
    pub results: u64,
    /// How many of `results` have expired because they were not used recently.
    pub results_expired: u64,
    /// Unreachable blobs that are not yet due for deletion.
    pub unreachable: BlobTotals,
    /// Blobs that were deleted, or that a dry run would delete.
    pub due: BlobTotals,
    /// Number of reachable blobs that are missing.
    pub missing: u64,
    /// The digests of the first ten missing blobs.
    pub missing_sample: Vec<Digest>,
    pub corrupt: u64,
    /// Number of reachable blobs that are absent from a store that is allowed to evict them. These
    /// are not counted in `missing`.
    pub evicted: u64,
}

impl GcStats {
    /// Records a missing blob.
    pub fn record_missing(&mut self, digest: Digest) {
        self.missing += 1;
        self.missing_sample
            .extend((self.missing_sample.len() < MISSING_SAMPLE_MAX).then_some(digest));
    }
}

/// A garbage collection pass in progress. The caller must compute the GC roots after the pass has
/// begun.
#[derive(Debug)]
pub struct GcPass {
    durable: DurableStore,
    mode: GcMode,
    results_for: Duration,
    projects: Option<BTreeSet<Space>>,
    copies: Option<Store>,
    /// The start time of the pass, according to the object store's clock.
    now: SystemTime,
    version: Option<ListVersion>,
    /// The previous pass's candidate list, if its grace period has ended.
    due: Option<CandidateList>,
    /// The candidate list that this pass builds. `None` while the previous list is still in its
    /// grace period.
    next: Option<CandidateList>,
    rescues: sweep::Rescues,
}

impl DurableStore {
    /// Begins a garbage collection pass. Action results are kept for `results_for` after their last
    /// use.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`].
    pub async fn begin_gc_pass(
        &self,
        purpose: GcMode,
        results_for: Duration,
    ) -> Result<GcPass, DurableStoreError> {
        self.check_mounted().await?;
        let now = match self.now().await {
            // Reading the store's clock requires a write. Fall back to the local clock, so that a
            // read-only store can still be inspected.
            Err(_) if purpose != GcMode::Collect => SystemTime::now(),
            now => now?,
        };
        let version = self.list_version().await?;
        let is_due =
            version.as_ref().is_none_or(|(_, written)| is_older(*written, now, GRACE_PERIOD));
        let (mut due, mut next) = (None, None);
        if is_due && purpose != GcMode::Count {
            due = Some(self.read_list().await?);
            // If the list was replaced during the read, the age of the list that was read is
            // unknown.
            if self.list_version().await? != version {
                return Err(DurableStoreError::Busy(sweep::CONCURRENT_GC));
            }
            let key = steading_base::random_bytes();
            let key = key
                .map_err(|_| DurableStoreError::Busy("cannot get random bytes from the kernel"))?;
            next = (purpose == GcMode::Collect).then(|| CandidateList { key, marks: Vec::new() });
        }
        let (origin, pardons) = (self.clone(), sweep::Rescues::default());
        Ok(GcPass {
            durable: origin,
            mode: purpose,
            results_for,
            projects: None,
            copies: None,
            now,
            version,
            due,
            next,
            rescues: pardons,
        })
    }

    async fn now(&self) -> Result<SystemTime, DurableStoreError> {
        let path = self.path([GC_DIR, "clock"]);
        self.write(&path, Bytes::new()).await?;
        let found = self.0.objects.head(&path).await;
        Ok(found.map_err(|source| object_error("stat", &path, source))?.last_modified.into())
    }
}

impl GcPass {
    /// Returns the time until the current candidate list's grace period ends. Zero means that this
    /// pass can delete blobs and select new candidates.
    pub fn due_in(&self) -> Duration {
        let due = self.version.as_ref().map(|(_, written)| *written + GRACE_PERIOD);
        due.and_then(|due| due.duration_since(self.now).ok()).unwrap_or_default()
    }

    /// Expires the results of every namespace that is not in `projects`, except for results written
    /// after the pass began.
    pub fn keep_only(&mut self, projects: BTreeSet<Space>) {
        self.projects = Some(projects);
    }

    /// Uses the local store `copies` to recover blobs that the object store has lost. A lost
    /// `Directory` message is read from there, so that its files stay reachable. In
    /// [`GcMode::Collect`], the pass also uploads the lost blobs again.
    pub fn repair_from(&mut self, copies: &Store) {
        self.copies = Some(copies.clone());
    }

    /// Runs the pass. Each root keeps only blobs of its own digest function. `roots` need not
    /// include action results. The future can safely be dropped at any time.
    ///
    /// # Errors
    ///
    /// [`DurableStoreError`]. The next pass continues the work.
    pub async fn run(
        mut self,
        roots: &BTreeMap<Space, BTreeSet<(DigestFunction, Root)>>,
    ) -> Result<BTreeMap<Space, GcStats>, DurableStoreError> {
        let mut spaces: BTreeSet<Space> = roots.keys().copied().collect();
        for folder in ["cas", "ac", packs::PACKS_DIR] {
            let names = self.durable.list_directories(folder).await?;
            spaces.extend(names.iter().map(|name| Space::parse(name).unwrap_or_default()));
        }
        let mut tallies = BTreeMap::new();
        for space in spaces {
            let (origin, mut tally) = (self.durable.for_space(space), GcStats::default());
            for function in [DigestFunction::Blake3, DigestFunction::Sha256] {
                let roots = roots.get(&space).into_iter().flatten();
                let roots = roots.filter(|it| it.0 == function).map(|it| it.1).collect();
                let marks = self.mark(&origin, function, roots, &mut tally).await?;
                if self.mode != GcMode::Count {
                    self.sweep(&origin, function, &marks, &mut tally).await?;
                }
            }
            tallies.insert(space, tally);
        }
        if let Some(next) = self.next.take() {
            self.replace_list(next).await?;
        }
        Ok(tallies)
    }

    async fn replace_list(&self, next: CandidateList) -> Result<(), DurableStoreError> {
        let origin = &self.durable;
        // Remove the delete intents (announcements of pending deletions) that interrupted passes
        // left behind. Otherwise every coordinator would wait for them to expire.
        for name in origin.wait_for_intents(|_, _| true).await? {
            origin.remove_object(&[GC_DIR, INTENTS_DIR, &name]).await?;
        }
        // List the rescue records, which exempt candidates from deletion, before checking the
        // candidate list. If that list is still current, none of these records belongs to a newer
        // list, so all of them can be removed.
        let pardons = origin.list_objects(&[GC_DIR, RESCUES_DIR]).await?;
        self.check_list().await?;
        origin.put_object(&[GC_DIR, CANDIDATE_LIST], next.into_bytes()).await?;
        for pardon in pardons {
            let name: Vec<&str> =
                [GC_DIR, RESCUES_DIR].into_iter().chain(pardon.name.split('/')).collect();
            origin.remove_object(&name).await?;
        }
        Ok(())
    }

    async fn check_list(&self) -> Result<(), DurableStoreError> {
        match self.durable.list_version().await? == self.version {
            true => Ok(()),
            false => Err(DurableStoreError::Busy(sweep::CONCURRENT_GC)),
        }
    }
}

fn is_older(written: SystemTime, now: SystemTime, than: Duration) -> bool {
    now.duration_since(written).is_ok_and(|age| age >= than)
}
