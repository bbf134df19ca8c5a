//! The garbage collector. It deletes action results that have not been used for a long time, and
//! blobs that are unreachable.
//!
//! The collector handles one space (a project's namespace of blobs and results) at a time. It lists
//! the blobs and marks every blob that is reachable from a GC root or an action result. It then
//! lists the blobs again to sweep the unmarked blobs.
//!
//! # Design
//!
//! - Marking is exact, so the collector can also report blobs that are missing. Marking needs nine
//!   bytes of memory for each blob in the largest space.
//! - The coordinator computes the roots from its state (`coordinator/src/collector.rs`). Roots are
//!   not stored as objects. A feature that refers to blobs in a new way must add its roots there,
//!   or its blobs are deleted.
//! - The protocol in `origin/condemned.rs` keeps the collector from deleting a blob that a client
//!   is writing or referring to. The alternative is to require that clients upload a blob again
//!   within a time window after it is scheduled for deletion. That design is weaker: a client could
//!   keep a blob alive only if it had a copy, and correctness would depend on comparing the clocks
//!   of different machines.
//! - `collect/simulation.rs` tests this code in virtual time, because the farm's simulator has no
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

use super::condemned::{CLOSINGS, FOLDER, LIST, List, PARDONS, Version};
use super::{Origin, OriginError, object_error, packs};
use crate::store::Store;

/// How old a blob is before it is condemned, and a list before its blobs are deleted.
const GRACE: Duration = Duration::from_secs(24 * 3_600);

/// Most blobs of a list, of which every coordinator keeps 8 bytes in memory. Others wait for the next one.
const CONDEMNED_MAX: usize = 4_000_000;

/// Blobs that are named of those that are missing.
const NAMED_MAX: usize = 10;

/// What a pass is to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Counts what there is.
    Count,
    /// Tells what [`Purpose::Collect`] would do, and what is reached and not there.
    Tell,
    /// The same, and reads all blobs. Those that are corrupt go, as whenever one is read.
    Read,
    Collect,
}

/// What has to stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Root {
    Blob(Digest),
    /// A REAPI `Directory`, and all below it.
    Tree(Digest),
}

/// So many blobs, of so many bytes together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    pub blobs: u64,
    pub bytes: u64,
}

impl Amount {
    /// Counts one more.
    pub const fn add(&mut self, digest: &Digest) {
        self.blobs += 1;
        self.bytes = self.bytes.saturating_add(digest.size);
    }
}

/// What a pass found in one space.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Before it.
    pub stored: Amount,
    pub results: u64,
    /// Of these, those that were not used for too long.
    pub results_old: u64,
    /// Reached by nothing, and not due yet.
    pub unreached: Amount,
    /// Deleted, or to be.
    pub due: Amount,
    /// Reached, and not there.
    pub missing: u64,
    /// The first ten of these.
    pub missing_named: Vec<Digest>,
    pub corrupt: u64,
    /// Reached and not there, in a store that may have evicted them. Not among the missing.
    pub evicted: u64,
}

impl Tally {
    /// Counts one more that is missing.
    pub fn miss(&mut self, digest: Digest) {
        self.missing += 1;
        self.missing_named.extend((self.missing_named.len() < NAMED_MAX).then_some(digest));
    }
}

/// A pass that has begun. Its roots are to be taken from what is known after that.
#[derive(Debug)]
pub struct Pass {
    origin: Origin,
    purpose: Purpose,
    results_for: Duration,
    projects: Option<BTreeSet<Space>>,
    copies: Option<Store>,
    /// By the origin's own clock.
    now: SystemTime,
    version: Option<Version>,
    /// What the last pass condemned, if that is due.
    due: Option<List>,
    /// What this one does, unless the last list has to stand for a while yet.
    next: Option<List>,
    pardons: sweep::Pardons,
}

impl Origin {
    /// Begins a pass. Results stay for `results_for` after their last use.
    ///
    /// # Errors
    ///
    /// [`OriginError`].
    pub async fn begin_pass(
        &self,
        purpose: Purpose,
        results_for: Duration,
    ) -> Result<Pass, OriginError> {
        self.mounted().await?;
        let now = match self.now().await {
            // One that takes no writes can still be looked at.
            Err(_) if purpose != Purpose::Collect => SystemTime::now(),
            now => now?,
        };
        let version = self.list_version().await?;
        let is_due = version.as_ref().is_none_or(|(_, written)| is_older(*written, now, GRACE));
        let (mut due, mut next) = (None, None);
        if is_due && purpose != Purpose::Count {
            due = Some(self.read_list().await?);
            // Or it is not known how old that one is.
            if self.list_version().await? != version {
                return Err(OriginError::Busy(sweep::OVERTAKEN));
            }
            let key = steading_base::random_bytes();
            let key =
                key.map_err(|_| OriginError::Busy("cannot get random bytes from the kernel"))?;
            next = (purpose == Purpose::Collect).then(|| List { key, marks: Vec::new() });
        }
        let (origin, pardons) = (self.clone(), sweep::Pardons::default());
        Ok(Pass {
            origin,
            purpose,
            results_for,
            projects: None,
            copies: None,
            now,
            version,
            due,
            next,
            pardons,
        })
    }

    async fn now(&self) -> Result<SystemTime, OriginError> {
        let path = self.path([FOLDER, "clock"]);
        self.write(&path, Bytes::new()).await?;
        let found = self.0.objects.head(&path).await;
        Ok(found.map_err(|source| object_error("stat", &path, source))?.last_modified.into())
    }
}

impl Pass {
    /// How long it is until blobs can be deleted or condemned; zero where this pass does so.
    pub fn due_in(&self) -> Duration {
        let due = self.version.as_ref().map(|(_, written)| *written + GRACE);
        due.and_then(|due| due.duration_since(self.now).ok()).unwrap_or_default()
    }

    /// Results of other projects than these are old, unless they were written since the pass began.
    pub fn keep_only(&mut self, projects: BTreeSet<Space>) {
        self.projects = Some(projects);
    }

    /// What the origin has lost is looked for here: a folder still keeps its files then, and who collects puts it back.
    pub fn mend_from(&mut self, copies: &Store) {
        self.copies = Some(copies.clone());
    }

    /// Does it. `roots`: BLAKE3 digests; results of actions need not be among them. May be dropped at any time.
    ///
    /// # Errors
    ///
    /// [`OriginError`]; the next pass goes on.
    pub async fn run(
        mut self,
        roots: &BTreeMap<Space, BTreeSet<Root>>,
    ) -> Result<BTreeMap<Space, Tally>, OriginError> {
        let mut spaces: BTreeSet<Space> = roots.keys().copied().collect();
        for folder in ["cas", "ac", packs::FOLDER] {
            let names = self.origin.folders(folder).await?;
            spaces.extend(names.iter().map(|name| Space::parse(name).unwrap_or_default()));
        }
        let mut tallies = BTreeMap::new();
        for space in spaces {
            let (origin, mut tally) = (self.origin.of(space), Tally::default());
            for function in [DigestFunction::Blake3, DigestFunction::Sha256] {
                let roots = roots.get(&space).filter(|_| function == DigestFunction::Blake3);
                let roots = roots.into_iter().flatten().copied().collect();
                let marks = self.mark(&origin, function, roots, &mut tally).await?;
                if self.purpose != Purpose::Count {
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

    async fn replace_list(&self, next: List) -> Result<(), OriginError> {
        let origin = &self.origin;
        // Or every coordinator would wait for them.
        for name in origin.outwait(|_, _| true).await? {
            origin.remove_object(&[FOLDER, CLOSINGS, &name]).await?;
        }
        // Before the look: if the list still stands then, these are of it or of earlier ones.
        let pardons = origin.list_objects(&[FOLDER, PARDONS]).await?;
        self.check_list().await?;
        origin.put_object(&[FOLDER, LIST], next.into_bytes()).await?;
        for pardon in pardons {
            let name: Vec<&str> =
                [FOLDER, PARDONS].into_iter().chain(pardon.name.split('/')).collect();
            origin.remove_object(&name).await?;
        }
        Ok(())
    }

    async fn check_list(&self) -> Result<(), OriginError> {
        match self.origin.list_version().await? == self.version {
            true => Ok(()),
            false => Err(OriginError::Busy(sweep::OVERTAKEN)),
        }
    }
}

fn is_older(written: SystemTime, now: SystemTime, than: Duration) -> bool {
    now.duration_since(written).is_ok_and(|age| age >= than)
}
