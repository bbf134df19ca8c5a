//! Automatic backups. The leader takes a backup in every hour that has none.
//!
//! Only the store records which hours have a backup, so a new leader continues where the last one
//! stopped and no proposal is needed. Followers read the store too, so that they know the age of the
//! newest backup when they become the leader.
//!
//! Without a backup store, backups go to the object store. They reveal little more than its logs and
//! sources do: secrets in the state are encrypted, and the key that decrypts them is written only
//! when a recovery key encrypts it. No API serves these objects, and the garbage collector does not
//! list them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use parking_lot::Mutex;
use steading_base::Backoff;
use steading_proto::v1;
use steading_raft::{RaftStatus, Replica};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::retention::BackupTime;
use super::store::{BACKUP_TIMEOUT, CLOCK_SKEW_MAX, Store};
use super::{Manifest, pack, recovery_key};
use crate::config::{Config, ObjectStore};
use crate::util::blocking::at_low_priority;
use crate::util::controller::{Controller, Next, Scope, changed};

/// How often to check whether a backup is due. The check does no I/O.
const TICK: Duration = Duration::from_millis(500);

/// Delay between backup attempts, and between a follower's checks of the backup store.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Maximum number of backup chunks, each at most 1 MiB, that are buffered for upload.
const PARTS_MAX: usize = 2;

/// The settings and status of automatic backups. Clones share the status.
#[derive(Clone, Debug)]
pub(crate) struct AutomaticBackups {
    /// Opened for each backup, so that a failed backup does not affect the object store's health.
    store: ObjectStore,
    is_object_store: bool,
    period_ms: u64,
    shared_origin: bool,
    /// The key that encrypts the farm's secrets, itself encrypted with the operator's RSA recovery
    /// key.
    keys: Option<Bytes>,
    started: Instant,
    known: Arc<Mutex<BackupProgress>>,
}

#[derive(Debug, Default)]
struct BackupProgress {
    newest: Option<BackupTime>,
    /// The error of the last attempt, or empty if the attempt succeeded.
    error: String,
    /// The timestamp of an incomplete backup that may have left objects in the store.
    unfinished: Option<BackupTime>,
}

impl BackupProgress {
    /// Returns the time of the newest backup. A time far in the future is ignored, because it comes
    /// from a clock that has since been corrected.
    fn newest(&self) -> Option<BackupTime> {
        self.newest.filter(|newest| *newest <= BackupTime::now() + CLOCK_SKEW_MAX)
    }
}

impl AutomaticBackups {
    /// Returns `None` if there is neither a backup store nor an object store. Blocks.
    ///
    /// # Errors
    ///
    /// The recovery key is invalid.
    pub(crate) fn new(config: &Config, seal_key: &[u8]) -> anyhow::Result<Option<Self>> {
        let Some(store) = config.backup_store.clone().or_else(|| config.object_store.clone())
        else {
            return Ok(None);
        };
        let keys =
            config.recovery_key_file.as_deref().map(|file| recovery_key::seal(seal_key, file));
        let keys = keys.transpose().context("cannot use the recovery key")?.map(Bytes::from);
        if keys.is_none() && config.backup_store.is_some() {
            tracing::warn!(
                "--recovery-key-file is not set: runs restored from these backups cannot \
                 decrypt their secrets"
            );
        }
        Ok(Some(Self {
            is_object_store: config.object_store.as_ref() == Some(&store),
            store,
            period_ms: config.backup_period_ms,
            shared_origin: config.has_object_store(),
            keys,
            started: Instant::now(),
            known: Arc::default(),
        }))
    }

    /// Whether backups go to the object store.
    pub(crate) const fn are_in_object_store(&self) -> bool {
        self.is_object_store
    }

    /// Returns the age of the newest backup and the last error.
    pub(crate) fn status(&self) -> v1::BackupStatus {
        let known = self.known.lock();
        let age = match known.newest() {
            Some(newest) => {
                Duration::try_from(BackupTime::now().duration_since(newest)).unwrap_or_default()
            }
            None => self.started.elapsed(),
        };
        let age_ms = age.as_millis() as u64;
        let overdue = age_ms > 2 * self.period_ms;
        // An object store outage has its own warning, which clears as soon as the outage ends.
        // Repeat the error here only if the backup is overdue.
        let shows_error = overdue || !self.is_object_store;
        v1::BackupStatus {
            exists: known.newest().is_some(),
            age_ms,
            overdue,
            error: if shows_error { known.error.clone() } else { String::new() },
        }
    }

    /// Whether the current backup period has no known backup.
    fn is_due(&self) -> bool {
        let period = |at: BackupTime| at.as_millisecond().unsigned_abs() / self.period_ms;
        self.known.lock().newest().is_none_or(|newest| period(newest) < period(BackupTime::now()))
    }

    /// Looks up the newest backup in the store. The leader then takes a backup if one is due.
    async fn catch_up(&self, replica: &Replica, leads: bool) -> anyhow::Result<()> {
        let (store, cluster) = (Store::open(&self.store).await?, replica.cluster_id());
        if self.is_object_store {
            store.check_is_object_store_of(cluster).await?;
        }
        let newest = store.newest(cluster).await?;
        self.known.lock().newest = newest;
        // Remove the previous incomplete backup. Otherwise every retry would add another one to a
        // store that is nearly full or unreadable.
        let unfinished = self.known.lock().unfinished.take();
        if let Some(taken) = unfinished
            && let Err(error) = store.remove_if_incomplete(cluster, taken).await
        {
            tracing::warn!(error = format!("{error:#}"), "cannot remove an incomplete backup");
        }
        if !leads || !self.is_due() {
            return Ok(());
        }
        // Take the timestamp before the read barrier, so that the backup contains every write
        // acknowledged before that time.
        let taken = BackupTime::from_second(BackupTime::now().as_second())?;
        replica.read_barrier().await.context("cannot confirm that the state is up to date")?;
        let (state, term) = (replica.view(), replica.raft_status().borrow().term);
        let manifest = Manifest::of(&state, cluster.to_owned(), term, self.shared_origin);
        let (parts, packed) = mpsc::channel::<Bytes>(PARTS_MAX);
        // The task ends early if the receiver is dropped.
        let packing = tokio::task::spawn_blocking(move || {
            let mut each = |part: Vec<u8>| parts.blocking_send(part.into()).is_ok();
            at_low_priority(|| pack(&manifest, &state, &mut each))
        });
        self.known.lock().unfinished = Some(taken);
        let sent =
            store.send(cluster, taken, ReceiverStream::new(packed), self.keys.clone()).await?;
        packing.await??;
        store.verify(sent).await?;
        *self.known.lock() = BackupProgress { newest: Some(taken), ..BackupProgress::default() };
        tracing::info!(%taken, "backup.taken");
        // A pruning failure is not an error, because the bucket may forbid deletion and use its own
        // lifecycle rules.
        if let Err(error) = store.prune(cluster).await {
            tracing::warn!(error = format!("{error:#}"), "cannot remove old backups");
        }
        Ok(())
    }
}

/// Takes a backup when one is due. On a follower, only looks up the newest backup.
#[derive(Debug)]
pub(crate) struct BackupController {
    backups: AutomaticBackups,
    replica: Replica,
    raft_status: watch::Receiver<RaftStatus>,
    /// Whether this coordinator was the leader during the last pass.
    led: bool,
}

impl BackupController {
    pub(crate) fn new(backups: AutomaticBackups, replica: Replica) -> Self {
        let raft_status = replica.raft_status();
        Self { backups, replica, raft_status, led: false }
    }

    fn retry_delay(&self) -> Duration {
        RETRY_DELAY.min(Duration::from_millis(self.backups.period_ms))
    }
}

impl Controller for BackupController {
    const NAME: &'static str = "backups";
    const SCOPE: Scope = Scope::EveryReplica;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        self.led = self.raft_status.borrow().leads;
        if !self.backups.is_due() {
            return Ok(Next::After(TICK));
        }
        let done =
            timeout(BACKUP_TIMEOUT, Box::pin(self.backups.catch_up(&self.replica, self.led))).await;
        let done = done.context("timed out waiting for the backup store").and_then(|done| done);
        self.backups.known.lock().error =
            done.as_ref().err().map(|error| format!("{error:#}")).unwrap_or_default();
        done.context("cannot take a backup")?;
        Ok(Next::After(self.retry_delay()))
    }

    /// A change of role shortens the retry delay to one tick.
    async fn woken(&mut self) {
        while self.raft_status.borrow_and_update().leads == self.led {
            changed(&mut self.raft_status).await;
        }
        tokio::time::sleep(TICK).await;
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(self.retry_delay(), self.retry_delay())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_dated_far_in_the_future_is_ignored() {
        let backup_store = Some(ObjectStore::from_text("backups"));
        let config = Config { backup_store, ..Config::new("data") };
        let hourly = AutomaticBackups::new(&config, &[]).unwrap().unwrap();
        for (ahead, counts) in
            [(Duration::from_mins(1), true), (Duration::from_hours(365 * 24), false)]
        {
            hourly.known.lock().newest = Some(BackupTime::now() + ahead);
            assert_eq!((hourly.is_due(), hourly.status().exists), (!counts, counts), "{ahead:?}");
        }
    }
}
