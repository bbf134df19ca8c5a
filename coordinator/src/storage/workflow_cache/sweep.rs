//! Evicts `actions/cache` entries that are unused or that exceed their project's quota.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use steading_base::Backoff;
use steading_cas::{DurableStoreError, ListedObject};
use steading_model::Space;
use steading_raft::Replica;

use super::key_path::{ENTRY_SUFFIX, READ_SUFFIX};
use super::scope::space_of;
use super::{CACHES_DIR, Caches, READ_MARK_INTERVAL, StoredEntry, parts};
use crate::util::controller::{Controller, Next, Scope};

/// Maximum total size of a project's entries, the same as on GitHub.
const PROJECT_BYTES_MAX: u64 = 10 << 30;

/// Minimum size charged for an entry. This limits a project to about 100,000 entries, because every
/// entry slows down listings.
pub(super) const ENTRY_BYTES_MIN: u64 = 100 << 10;

/// An entry is evicted after being unread for this long, as on GitHub.
const UNREAD_MAX: Duration = Duration::from_secs(7 * 24 * 3_600);

/// How often to sweep the projects that saved an entry. All projects are swept once per
/// `FULL_SWEEP_INTERVAL`.
const PERIOD: Duration = Duration::from_secs(60);
const FULL_SWEEP_INTERVAL: Duration = Duration::from_secs(24 * 3_600);

/// Delay before the first sweep of a term. It is short because local runs often end quickly.
const INITIAL_DELAY: Duration = Duration::from_secs(2);

/// Maximum number of entries that are read concurrently.
const READS_AT_ONCE: usize = 32;

/// Maximum number of remembered read markers. When the limit is reached, all are forgotten and the
/// entries are marked again on their next read.
const MARKED_MAX: usize = 100_000;

/// The sizes of entries, by path and write time. A key that is removed and saved again has a new
/// write time, so its size is read again.
type Sizes = HashMap<(String, SystemTime), u64>;

/// Tracks which projects need a sweep, and when each entry was last marked as read.
#[derive(Clone, Debug, Default)]
pub(super) struct SweepTracker(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    /// Directories of the projects that saved an entry since the last sweep.
    saved: BTreeSet<String>,
    marked: HashMap<String, Instant>,
}

impl SweepTracker {
    pub(super) fn record_save(&self, project: &str) {
        self.0.lock().saved.insert(project.to_owned());
    }

    /// Whether the entry's last-read marker is due for an update. If so, the caller must write the
    /// marker.
    pub(super) fn should_mark_read(&self, path: &str) -> bool {
        let marked = &mut self.0.lock().marked;
        if marked.get(path).is_some_and(|at| at.elapsed() < READ_MARK_INTERVAL) {
            return false;
        }
        if marked.len() >= MARKED_MAX {
            marked.clear();
        }
        marked.insert(path.to_owned(), Instant::now());
        true
    }
}

/// Sweeps periodically during one leadership term.
#[derive(Debug)]
pub(crate) struct CacheSweeper {
    replica: Replica,
    caches: Caches,
    sizes: Sizes,
    /// When all projects were last swept.
    last_full_sweep: Option<Instant>,
}

impl CacheSweeper {
    pub(crate) fn new(replica: Replica, caches: Caches) -> Self {
        Self { replica, caches, sizes: Sizes::new(), last_full_sweep: None }
    }
}

impl Controller for CacheSweeper {
    const NAME: &'static str = "cache-eviction";
    const SCOPE: Scope = Scope::Leader;
    const FIRST_DELAY: Duration = INITIAL_DELAY;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let Self { replica, caches, sizes, last_full_sweep } = self;
        let saved = std::mem::take(&mut caches.swept.0.lock().saved);
        // A new leader sweeps all projects, because the previous leader's pending list is lost.
        let is_full = last_full_sweep.is_none_or(|at| at.elapsed() > FULL_SWEEP_INTERVAL);
        let swept = async {
            let projects = match is_full {
                true => caches.objects.list_directories(CACHES_DIR).await?,
                false => saved.iter().cloned().collect(),
            };
            for project in projects {
                // Use the replicated state's clock, because a wrong local clock could expire every
                // entry.
                let now = UNIX_EPOCH + Duration::from_millis(replica.view().now().as_ms());
                caches.sweep(&project, now, PROJECT_BYTES_MAX, sizes).await?;
            }
            Ok::<_, DurableStoreError>(())
        };
        if let Err(error) = swept.await {
            caches.swept.0.lock().saved.extend(saved);
            return Err(error).context("cannot remove old `actions/cache` entries");
        }
        if is_full {
            *last_full_sweep = Some(Instant::now());
        }
        Ok(Next::After(PERIOD))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(PERIOD, PERIOD)
    }
}

impl Caches {
    /// Removes entries that have been unread for too long, then the least recently read entries
    /// until the rest fit. `sizes` caches the sizes of entries between sweeps.
    pub(super) async fn sweep(
        &self,
        project: &str,
        now: SystemTime,
        bytes_max: u64,
        sizes: &mut Sizes,
    ) -> Result<(), DurableStoreError> {
        let folder = [CACHES_DIR, project];
        // For each key: its last use, and when its entry was written.
        let mut used: BTreeMap<String, (SystemTime, Option<SystemTime>)> = BTreeMap::new();
        for ListedObject { name, written } in self.objects.list_objects(&folder).await? {
            let (key, is_entry) = match name.strip_suffix(ENTRY_SUFFIX) {
                Some(key) => (key, true),
                None => (name.trim_end_matches(READ_SUFFIX), false),
            };
            let known = used.entry(key.to_owned()).or_insert((written, None));
            *known = (known.0.max(written), known.1.or(is_entry.then_some(written)));
        }
        let is_old = |at: SystemTime| now.duration_since(at).is_ok_and(|age| age > UNREAD_MAX);
        let mut oldest: Vec<(SystemTime, String, SystemTime)> = Vec::new();
        for (key, (at, saved)) in used {
            match saved.filter(|_| !is_old(at)) {
                Some(saved) => oldest.push((at, key, saved)),
                None => self.remove(project, &key).await?,
            }
        }
        oldest.sort();
        let entries = oldest.iter().map(|(_, key, saved)| (format!("{project}/{key}"), *saved));
        let paths: Vec<_> = entries.map(|entry| (sizes.get(&entry).copied(), entry.0)).collect();
        let with_size = stream::iter(paths).map(|(known, path)| self.with_size(path, known));
        let found: Vec<(String, u64)> = with_size.buffered(READS_AT_ONCE).try_collect().await?;
        let mut total = found.iter().fold(0, |sum: u64, (_, size)| sum.saturating_add(*size));
        sizes.retain(|(path, _), _| !path.starts_with(&format!("{project}/")));
        for ((_, key, saved), (path, size)) in oldest.into_iter().zip(found) {
            if total > bytes_max {
                total = total.saturating_sub(size);
                self.remove(project, &key).await?;
            } else {
                sizes.insert((path, saved), size);
            }
        }
        Ok(())
    }

    /// Counts the project's entries whose keys start with `prefix`, and removes them if `deletes`
    /// is set.
    pub(crate) async fn forget(
        &self,
        space: Space,
        prefix: &str,
        deletes: bool,
    ) -> Result<u64, DurableStoreError> {
        let (mut count, begin) = (0, super::key_path::encode(prefix));
        let mut projects = self.objects.list_directories(CACHES_DIR).await?;
        projects.retain(|folder| space_of(folder) == space);
        for project in projects {
            for ListedObject { name, .. } in
                self.objects.list_objects(&[CACHES_DIR, &project]).await?
            {
                let Some(key) = name.strip_suffix(ENTRY_SUFFIX) else { continue };
                if key.split_once('/').is_some_and(|(_, path)| path.starts_with(&begin)) {
                    count += 1;
                    if deletes {
                        self.remove(&project, key).await?;
                    }
                }
            }
        }
        Ok(count)
    }

    /// Returns `path` with the size charged for its entry. The entry is read only if `known` is
    /// `None`.
    async fn with_size(
        &self,
        path: String,
        known: Option<u64>,
    ) -> Result<(String, u64), DurableStoreError> {
        if let Some(size) = known {
            return Ok((path, size));
        }
        let entry = format!("{CACHES_DIR}/{path}{ENTRY_SUFFIX}");
        let bytes = self.objects.get_object(&parts(&entry)).await?;
        let kept = bytes.and_then(|bytes| serde_json::from_slice::<StoredEntry>(&bytes).ok());
        Ok((path, kept.map_or(0, |kept| kept.bytes).max(ENTRY_BYTES_MIN)))
    }

    async fn remove(&self, project: &str, key: &str) -> Result<(), DurableStoreError> {
        for kind in [ENTRY_SUFFIX, READ_SUFFIX] {
            let path = format!("{CACHES_DIR}/{project}/{key}{kind}");
            self.objects.remove_object(&parts(&path)).await?;
        }
        Ok(())
    }
}
