//! The pack log, which lists the packs (objects that hold many small blobs) that are in use, or
//! *live*. Any coordinator can append a record at `packs/@PROJECT/FUNCTION/news/NUMBER`.
//!
//! 1. A record has a line `+PACK` for each added pack and a line `-PACK` for each removed pack.
//! 2. A coordinator appends a record with a create-only write, after reading all earlier records.
//! 3. Every thousandth record is a snapshot that lists all packs, so readers can skip earlier
//!    records. Those earlier records are deleted once they are a day old.
//! 4. A reader normally requests the next record by number, and a miss means that the reader is up
//!    to date. After a day, a miss could also mean that the record was deleted. A coordinator that
//!    has not read the log for an hour therefore lists the records instead.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path as ObjectPath;
use parking_lot::{Mutex, RwLock};
use steading_base::off_thread;
use steading_model::{Digest, DigestFunction};
use tokio::time::Instant;

use super::{PACKS_DIR, Pack, PackLocation};
use crate::durable_store::{DurableStore, DurableStoreError, TRANSFERS_MAX, object_error};

const LOG_DIR: &str = "news";

/// Number of records from one snapshot record to the next.
const SNAPSHOT_INTERVAL: u64 = if cfg!(test) { 5 } else { 1_000 };

/// How long a coordinator assumes that a record or pack that it has read or written still exists.
/// This is far below the garbage collector's grace period of one day.
const SAFE_FOR: Duration = Duration::from_secs(3_600);

/// Maximum number of retries when other coordinators change the log concurrently.
const TRIES_MAX: usize = 100;

/// The live packs of one cache namespace and digest function.
#[derive(Debug, Default)]
pub(super) struct PackCatalog {
    places: RwLock<BlobLocations>,
    /// Locked while reading or appending to the pack log.
    log: tokio::sync::Mutex<Log>,
    /// Number of log refreshes that have started.
    refreshes: AtomicU64,
    /// Packs that have been written but not yet recorded in the log.
    unlogged: Mutex<Vec<(Pack, Instant)>>,
}

/// The locations of packed blobs, keyed by a 64-bit hash of the digest. An entry takes about 30
/// bytes.
#[derive(Debug, Default)]
struct BlobLocations {
    first: HashMap<u64, PackLocation>,
    /// Additional locations of blobs that are in more than one pack.
    duplicates: Vec<(u64, PackLocation)>,
}

impl BlobLocations {
    fn change(&mut self, mut new: Vec<(u64, PackLocation)>, gone: &BTreeSet<Pack>) {
        if !gone.is_empty() {
            self.first.retain(|_, (pack, _)| !gone.contains(pack));
            new.extend(self.duplicates.drain(..).filter(|(_, (pack, _))| !gone.contains(pack)));
        }
        for (blob, place) in new {
            self.duplicates.extend(self.first.insert(blob, place).map(|before| (blob, before)));
        }
    }
}

#[derive(Debug, Default)]
struct Log {
    /// The number of the next record to read.
    next: u64,
    packs: BTreeSet<Pack>,
    /// The sequence number and start time of the last completed refresh.
    last_refresh: Option<(u64, Instant)>,
}

#[derive(Debug, Default)]
struct Record {
    new: Vec<Pack>,
    gone: Vec<Pack>,
}

impl DurableStore {
    /// Looks up a blob's location in the packs loaded so far.
    pub(in crate::durable_store) fn pack_location(
        &self,
        function: DigestFunction,
        digest: &Digest,
    ) -> Option<PackLocation> {
        let catalog = self.may_be_packed(digest).then(|| self.catalog(function))?;
        catalog.places.read().first.get(&self.short_hash(digest)).copied()
    }

    /// Reads new log records, so that every pack acknowledged before this call is loaded.
    /// Concurrent callers share one request.
    pub(in crate::durable_store) async fn refresh_pack_log(
        &self,
        function: DigestFunction,
    ) -> Result<(), DurableStoreError> {
        let catalog = self.catalog(function);
        let begun = catalog.refreshes.load(Ordering::SeqCst);
        let mut log = catalog.log.lock().await;
        if log.last_refresh.is_some_and(|(look, _)| look >= begun) {
            return Ok(());
        }
        self.catch_up(function, &catalog, &mut log).await
    }

    /// Returns the current set of live packs.
    pub(in crate::durable_store) async fn live_packs(
        &self,
        function: DigestFunction,
    ) -> Result<BTreeSet<Pack>, DurableStoreError> {
        if self.0.dir.is_none() {
            self.refresh_pack_log(function).await?;
        }
        Ok(self.catalog(function).log.lock().await.packs.clone())
    }

    /// Whether `name`, relative to the packs directory, is a log record that a later snapshot has
    /// superseded.
    pub(in crate::durable_store) async fn is_superseded_record(
        &self,
        function: DigestFunction,
        name: &str,
    ) -> bool {
        let newest = self.catalog(function).log.lock().await.next.saturating_sub(1);
        let number = name.strip_prefix(LOG_DIR).and_then(|it| it.strip_prefix('/')?.parse().ok());
        number.is_some_and(|number: u64| number < last_snapshot(newest))
    }

    /// Appends a record that adds the packs in `new` and removes the packs in `gone`. The record
    /// also includes the packs of concurrent callers.
    pub(super) async fn append_to_pack_log(
        &self,
        function: DigestFunction,
        new: &[Pack],
        gone: &[Pack],
    ) -> Result<(), DurableStoreError> {
        let (catalog, since) = (self.catalog(function), Instant::now());
        catalog.unlogged.lock().extend(new.iter().map(|pack| (*pack, since)));
        let mut log = catalog.log.lock().await;
        let mut is_behind = false;
        for _ in 0..TRIES_MAX {
            if is_behind || log.last_refresh.is_none_or(|(_, at)| at.elapsed() >= SAFE_FOR) {
                self.catch_up(function, &catalog, &mut log).await?;
            }
            if since.elapsed() >= SAFE_FOR {
                break;
            }
            let is_logged = |pack: &Pack| log.packs.contains(pack);
            let new: Vec<Pack> = {
                let mut unsaid = catalog.unlogged.lock();
                unsaid.retain(|(pack, at)| !is_logged(pack) && at.elapsed() < SAFE_FOR);
                if !gone.iter().any(is_logged) && !unsaid.iter().any(|(pack, _)| new.contains(pack))
                {
                    return Ok(());
                }
                unsaid.iter().map(|(pack, _)| *pack).collect()
            };
            let mut record = Record { new, gone: gone.to_vec() };
            if log.next.is_multiple_of(SNAPSHOT_INTERVAL) {
                record.new.extend(log.packs.iter().filter(|pack| !gone.contains(pack)));
            }
            let path = self.record_path(function, log.next);
            is_behind = !self.create(&path, record.to_text().into()).await?;
            if !is_behind {
                let next = log.next;
                self.apply_records(function, &catalog, &mut log, (next, vec![record])).await?;
            }
        }
        Err(DurableStoreError::Busy("too many conflicts while updating the list of blob packs"))
    }

    async fn catch_up(
        &self,
        function: DigestFunction,
        catalog: &PackCatalog,
        log: &mut Log,
    ) -> Result<(), DurableStoreError> {
        let look = (catalog.refreshes.fetch_add(1, Ordering::SeqCst), Instant::now());
        for _ in 0..TRIES_MAX {
            let Some(records) = self.read_new_records(function, log).await? else { break };
            // A pack named in these records may be missing because it has been rewritten. A later
            // record then names its replacement, so read the log again.
            if self.apply_records(function, catalog, log, records).await? {
                break;
            }
        }
        log.last_refresh = Some(look);
        Ok(())
    }

    /// Reads the new records. Returns the number of the first record along with the records.
    async fn read_new_records(
        &self,
        function: DigestFunction,
        log: &Log,
    ) -> Result<Option<(u64, Vec<Record>)>, DurableStoreError> {
        let (folder, next) = (self.log_dir(function), self.record_path(function, log.next));
        let is_current = log.last_refresh.is_some_and(|(_, at)| at.elapsed() < SAFE_FOR);
        if is_current && self.size(&next).await?.is_none() {
            return Ok(None);
        }
        let mut listed = match log.next.checked_sub(1) {
            Some(last) => {
                self.0.objects.list_with_offset(Some(&folder), &self.record_path(function, last))
            }
            None => self.0.objects.list(Some(&folder)),
        };
        let mut newest = None;
        while let Some(object) = listed.next().await {
            let object = object.map_err(|source| object_error("list", &folder, source))?;
            newest = newest.max(object.location.filename().and_then(|it| it.parse::<u64>().ok()));
        }
        let Some(newest) = newest.filter(|newest| *newest >= log.next) else { return Ok(None) };
        let first = log.next.max(last_snapshot(newest));
        let read = |number| async move {
            let path = self.record_path(function, number);
            let record = self.read_unbounded(&path).await?.and_then(|it| Record::parse(&it));
            record.ok_or_else(|| DurableStoreError::Damaged { path: path.to_string() })
        };
        let records = stream::iter(first..=newest).map(read).buffered(TRANSFERS_MAX);
        Ok(Some((first, records.try_collect().await?)))
    }

    /// Applies records to the catalog. Returns whether every added pack was found. The future can
    /// safely be dropped at any time.
    async fn apply_records(
        &self,
        function: DigestFunction,
        catalog: &PackCatalog,
        log: &mut Log,
        (first, records): (u64, Vec<Record>),
    ) -> Result<bool, DurableStoreError> {
        let (next, is_whole) =
            (first + records.len() as u64, first.is_multiple_of(SNAPSHOT_INTERVAL));
        let (mut new, mut gone) = (BTreeSet::new(), BTreeSet::new());
        for record in records {
            new.extend(record.new);
            gone.extend(record.gone);
        }
        if is_whole {
            gone.extend(log.packs.difference(&new));
        }
        catalog.unlogged.lock().retain(|(pack, _)| !gone.contains(pack));
        new.retain(|pack| !gone.contains(pack) && !log.packs.contains(pack));
        gone.retain(|pack| log.packs.contains(pack));
        let mut indexes = stream::iter(new.clone())
            .map(|pack| async move { self.index_of(function, pack).await.map(|it| (pack, it)) })
            .buffer_unordered(TRANSFERS_MAX);
        let (mut places, mut are_there) = (Vec::new(), true);
        while let Some(found) = indexes.next().await {
            let (pack, index) = found?;
            are_there &= index.is_some();
            let mut at = 0_u32;
            for digest in index.into_iter().flatten() {
                places.push((self.short_hash(&digest), (pack, at)));
                at = at.saturating_add(digest.size as u32);
            }
        }
        catalog.places.write().change(places, &gone);
        let is_first = log.next == 0;
        log.next = next;
        log.packs.extend(new);
        if !gone.is_empty() {
            log.packs.retain(|pack| !gone.contains(pack));
            self.0.presence.clear();
        }
        if !gone.is_empty() || is_first && first > 0 {
            self.prune_cached_indexes(function, log.packs.clone()).await;
        }
        Ok(are_there)
    }

    /// Deletes the cached indexes of all packs that are not in `live`.
    async fn prune_cached_indexes(&self, function: DigestFunction, live: BTreeSet<Pack>) {
        let Some(dir) = self.index_cache_dir(function) else { return };
        off_thread(move || {
            for copy in std::fs::read_dir(dir).into_iter().flatten().flatten() {
                let pack = copy.file_name().to_str().and_then(Pack::parse);
                if pack.is_none_or(|pack| !live.contains(&pack)) {
                    let _ = std::fs::remove_file(copy.path());
                }
            }
        })
        .await;
    }

    fn catalog(&self, function: DigestFunction) -> Arc<PackCatalog> {
        Arc::clone(self.0.packs.catalogs.lock().entry((self.1, function)).or_default())
    }

    fn log_dir(&self, function: DigestFunction) -> ObjectPath {
        self.path_in_space(PACKS_DIR, [function.as_str(), LOG_DIR])
    }

    fn record_path(&self, function: DigestFunction, number: u64) -> ObjectPath {
        self.log_dir(function).join(format!("{number:020}"))
    }
}

const fn last_snapshot(number: u64) -> u64 {
    number - number % SNAPSHOT_INTERVAL
}

impl Record {
    fn to_text(&self) -> String {
        let new = self.new.iter().map(|pack| format!("+{pack}\n"));
        new.chain(self.gone.iter().map(|pack| format!("-{pack}\n"))).collect()
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut record = Self::default();
        for line in std::str::from_utf8(bytes).ok()?.lines() {
            match line.split_at_checked(1)? {
                ("+", pack) => record.new.push(Pack::parse(pack)?),
                ("-", pack) => record.gone.push(Pack::parse(pack)?),
                _ => return None,
            }
        }
        Some(record)
    }
}
