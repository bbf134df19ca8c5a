//! The layout of backups in the backup store or the object store.
//!
//! - `backups/CLUSTER/TIME.backup` has the format that `stead backup` writes. TIME looks like
//!   `20261225T180000Z`.
//! - `TIME.keys` holds the secret-encryption key, encrypted with the recovery key if one is
//!   configured.
//! - `TIME.checked` marks the backup as complete. It is written after both other objects have been
//!   read back and verified, and it is deleted first. An interrupted upload or deletion therefore
//!   never looks like a valid backup.
//!
//! # Design
//!
//! - A cluster prunes only its own backups, and only after taking a new backup. A restored or
//!   accidentally created farm therefore cannot evict the backups of an earlier farm.
//! - An old leader may write concurrently with the new leader. Objects appear atomically, and
//!   either backup is valid.
//! - An incomplete backup is deleted when its writer retries, or once no writer can still be
//!   working on it.
//! - A backup dated in the future, written under a wrong clock, is neither treated as the newest
//!   nor deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use steading_base::blocking;
use steading_cas::DurableStore;
use tokio::io::AsyncWriteExt as _;

use super::recovery_key;
use super::retention::{BackupTime, backups_to_keep};
use crate::config::ObjectStore;

const BACKUPS_DIR: &str = "backups";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
const BACKUP: &str = "backup";
const KEYS: &str = "keys";
const CHECKED: &str = "checked";

/// Maximum duration of a backup, from choosing its timestamp to verifying it.
pub(super) const BACKUP_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Maximum tolerated clock skew. A backup dated further in the future is ignored.
pub(super) const CLOCK_SKEW_MAX: Duration = Duration::from_mins(5);

/// A backup that was downloaded from the store.
#[derive(Clone, Debug)]
pub struct FetchedBackup {
    /// The backup's name, `CLUSTER/TIME`.
    pub name: String,
    pub file: PathBuf,
    /// The file that holds the decrypted secret-encryption key.
    pub keys: Option<PathBuf>,
    /// The name of a future-dated backup that was skipped in the search for the newest backup.
    pub later: Option<String>,
}

/// Downloads a backup into `dir`, which must be a private directory.
///
/// `wanted` is `CLUSTER/TIME` for a specific backup or `CLUSTER` for that cluster's newest backup.
/// It may be `None` if the store holds backups of only one cluster.
///
/// # Errors
///
/// The store is unreachable or has no such backup, or the private key cannot decrypt the backup's
/// keys.
pub async fn fetch(
    setting: &ObjectStore,
    wanted: Option<&str>,
    private_key_file: Option<&Path>,
    dir: &Path,
) -> anyhow::Result<FetchedBackup> {
    let store = Store::open(setting).await?;
    let (cluster, taken) = store.choose(wanted).await?;
    let last = checked(&store.list_all(&cluster).await?).pop_last();
    let is_named = wanted.is_some_and(|wanted| wanted.contains('/'));
    let later = last.filter(|last| !is_named && *last > BackupTime::now() + CLOCK_SKEW_MAX);
    let later = later.map(|later| name(&cluster, later));
    let mut fetched =
        FetchedBackup { name: name(&cluster, taken), file: dir.join(BACKUP), keys: None, later };
    if let Some(private_key_file) = private_key_file.map(Path::to_owned) {
        let sealed = store.0.get_object(&[BACKUPS_DIR, &cluster, &file(taken, KEYS)]).await?;
        let sealed = sealed.with_context(|| {
            format!(
                "backup `{}` contains no keys: it was taken without --recovery-key-file",
                fetched.name
            )
        })?;
        let keys = fetched.keys.insert(dir.join(KEYS)).clone();
        let open = move || {
            anyhow::Ok(std::fs::write(keys, recovery_key::open(&sealed, &private_key_file)?)?)
        };
        blocking(open).await??;
    }
    let failed = || format!("cannot write `{}`", fetched.file.display());
    let mut copy = tokio::fs::File::create(&fetched.file).await.with_context(failed)?;
    let mut parts = store.0.read_in_parts(&[BACKUPS_DIR, &cluster, &file(taken, BACKUP)]).await?;
    while let Some(part) = parts.try_next().await? {
        copy.write_all(&part).await.with_context(failed)?;
    }
    copy.flush().await.with_context(failed)?;
    Ok(fetched)
}

/// The bucket or directory that holds backups.
#[derive(Debug)]
pub(super) struct Store(DurableStore);

/// A backup that has been uploaded but not yet verified.
#[derive(Debug)]
pub(super) struct UnverifiedBackup<'a> {
    cluster: &'a str,
    taken: BackupTime,
    digest: blake3::Hash,
    keys: Option<Bytes>,
}

impl Store {
    /// Opens the store. A missing directory is an error, because creating it could put backups on
    /// the local disk beneath an unmounted mount point.
    pub(super) async fn open(setting: &ObjectStore) -> anyhow::Result<Self> {
        let setting = setting.clone();
        let open = move || match &setting.directory {
            Some(dir) if !dir.is_dir() => {
                bail!("backup store `{}` not found: mount or create the directory", dir.display())
            }
            _ => Ok(Self(setting.open()?)),
        };
        blocking(open).await?
    }

    /// Fails unless this is the cluster's object store, and not an empty mount point in its place.
    pub(super) async fn check_is_object_store_of(&self, cluster: &str) -> anyhow::Result<()> {
        Ok(crate::cluster::object_store_health::check(&self.0, cluster).await?)
    }

    /// Returns the time of the cluster's newest complete backup.
    pub(super) async fn newest(&self, cluster: &str) -> anyhow::Result<Option<BackupTime>> {
        Ok(checked(&self.list(cluster).await?).last().copied())
    }

    /// Uploads the objects of a backup.
    pub(super) async fn send<'a>(
        &self,
        cluster: &'a str,
        taken: BackupTime,
        parts: impl Stream<Item = Bytes> + Unpin,
        keys: Option<Bytes>,
    ) -> anyhow::Result<UnverifiedBackup<'a>> {
        let mut hasher = blake3::Hasher::new();
        let parts = parts.inspect(|part| {
            hasher.update(part);
        });
        self.0.put_in_parts(&[BACKUPS_DIR, cluster, &file(taken, BACKUP)], parts).await?;
        if let Some(keys) = &keys {
            self.0.put_object(&[BACKUPS_DIR, cluster, &file(taken, KEYS)], keys.clone()).await?;
        }
        Ok(UnverifiedBackup { cluster, taken, digest: hasher.finalize(), keys })
    }

    /// Reads the upload back, compares it with what was sent, and marks the backup as complete. The
    /// backup is not decoded, because a second copy of the state would double memory use.
    pub(super) async fn verify(&self, sent: UnverifiedBackup<'_>) -> anyhow::Result<()> {
        let UnverifiedBackup { cluster, taken, digest, keys } = sent;
        let mut parts = self.0.read_in_parts(&[BACKUPS_DIR, cluster, &file(taken, BACKUP)]).await?;
        let mut hasher = blake3::Hasher::new();
        while let Some(part) = parts.try_next().await? {
            hasher.update(&part);
        }
        let keys_there = self.0.get_object(&[BACKUPS_DIR, cluster, &file(taken, KEYS)]).await?;
        ensure!(
            hasher.finalize() == digest && keys_there == keys,
            "the data read back from `{}` differs from what was written as backup `{}`",
            self.0.location(),
            name(cluster, taken)
        );
        let says = Bytes::from(format!("blake3 {digest}\n"));
        Ok(self.0.put_object(&[BACKUPS_DIR, cluster, &file(taken, CHECKED)], says).await?)
    }

    /// Deletes the objects of a backup unless the backup was marked as complete.
    pub(super) async fn remove_if_incomplete(
        &self,
        cluster: &str,
        taken: BackupTime,
    ) -> anyhow::Result<()> {
        if self.list_all(cluster).await?.get(&taken) == Some(&false) {
            self.remove(cluster, taken).await?;
        }
        Ok(())
    }

    /// Deletes the cluster's backups that fall outside the retention policy, and abandoned
    /// incomplete backups.
    pub(super) async fn prune(&self, cluster: &str) -> anyhow::Result<()> {
        let all = self.list(cluster).await?;
        let stay = backups_to_keep(&checked(&all));
        for (taken, is_checked) in all {
            let may_be_written = !is_checked && taken + 2 * BACKUP_TIMEOUT > BackupTime::now();
            if stay.contains(&taken) || may_be_written {
                continue;
            }
            self.remove(cluster, taken).await?;
        }
        self.0.sweep_temp_files(&[BACKUPS_DIR]).await?;
        Ok(())
    }

    async fn remove(&self, cluster: &str, taken: BackupTime) -> anyhow::Result<()> {
        for kind in [CHECKED, KEYS, BACKUP] {
            self.0.remove_object(&[BACKUPS_DIR, cluster, &file(taken, kind)]).await?;
        }
        Ok(())
    }

    /// Like [`Store::list_all`], but omits backups dated in the future.
    async fn list(&self, cluster: &str) -> anyhow::Result<BTreeMap<BackupTime, bool>> {
        let mut all = self.list_all(cluster).await?;
        all.retain(|taken, _| *taken <= BackupTime::now() + CLOCK_SKEW_MAX);
        Ok(all)
    }

    /// Lists the cluster's backups by time, with whether each backup is complete.
    async fn list_all(&self, cluster: &str) -> anyhow::Result<BTreeMap<BackupTime, bool>> {
        let mut all = BTreeMap::new();
        for object in self.0.list_objects(&[BACKUPS_DIR, cluster]).await? {
            if let Some((time, kind)) = object.name.split_once('.')
                && let Some(taken) = parse(time)
            {
                *all.entry(taken).or_default() |= kind == CHECKED;
            }
        }
        Ok(all)
    }

    /// Resolves `wanted`, as described for [`fetch`], to a cluster and a backup time.
    async fn choose(&self, wanted: Option<&str>) -> anyhow::Result<(String, BackupTime)> {
        let place = self.0.location();
        if let Some((cluster, time)) = wanted.and_then(|wanted| wanted.split_once('/')) {
            let wrong = || format!("`{place}` has no complete backup `{cluster}/{time}`");
            let taken = parse(time).with_context(wrong)?;
            self.0
                .get_object(&[BACKUPS_DIR, cluster, &file(taken, CHECKED)])
                .await?
                .with_context(wrong)?;
            return Ok((cluster.to_owned(), taken));
        }
        let mut found = Vec::new();
        for cluster in self.0.list_directories(BACKUPS_DIR).await? {
            if wanted.is_none_or(|wanted| wanted == cluster)
                && let Some(taken) = self.newest(&cluster).await?
            {
                found.push((cluster, taken));
            }
        }
        if found.len() > 1 {
            found.sort_by_key(|(_, taken)| *taken);
            let names: Vec<_> = found.iter().map(|(of, taken)| name(of, *taken)).collect();
            bail!(
                "`{place}` has backups of several clusters: specify which one to use. The \
                 newest backup of each cluster:\n  {}",
                names.join("\n  ")
            );
        }
        let of = wanted.map(|cluster| format!(" of cluster `{cluster}`")).unwrap_or_default();
        found.pop().with_context(|| format!("`{place}` has no backup{of}"))
    }
}

fn checked(all: &BTreeMap<BackupTime, bool>) -> BTreeSet<BackupTime> {
    all.iter().filter(|(_, is_checked)| **is_checked).map(|(taken, _)| *taken).collect()
}

fn name(cluster: &str, taken: BackupTime) -> String {
    format!("{cluster}/{}", taken.strftime(TIME_FORMAT))
}

fn file(taken: BackupTime, kind: &str) -> String {
    format!("{}.{kind}", taken.strftime(TIME_FORMAT))
}

fn parse(time: &str) -> Option<BackupTime> {
    TimeZone::UTC.to_timestamp(DateTime::strptime(TIME_FORMAT, time).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    #[tokio::test]
    async fn backup_that_fails_verification_is_not_listed() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path()).await;
        for (kind, taken) in [(BACKUP, ago(2)), (KEYS, ago(1))] {
            let sent = send(&store, "a", taken).await;
            std::fs::write(dir.path().join("backups/a").join(file(taken, kind)), "rot").unwrap();
            let refused = store.verify(sent).await.unwrap_err().to_string();
            assert!(refused.contains("differs from what was written"), "{refused}");
            assert!(store.choose(Some(&name("a", taken))).await.is_err());
        }
        assert_eq!(store.newest("a").await.unwrap(), None);
    }

    #[tokio::test]
    async fn prune_removes_only_own_obsolete_backups() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path()).await;
        let [replaced, last] =
            ["20200101T000000Z", "20200101T003000Z"].map(|it| parse(it).unwrap());
        let (abandoned, being_written, future) = (ago(61), ago(1), ago(-600));
        for (cluster, taken) in
            [("a", replaced), ("a", last), ("a", future), ("b", replaced), ("b", last)]
        {
            store.verify(send(&store, cluster, taken).await).await.unwrap();
        }
        for taken in [abandoned, being_written] {
            send(&store, "a", taken).await;
        }
        store.prune("a").await.unwrap();
        let times = async |cluster| -> BTreeSet<BackupTime> {
            let objects = store.0.list_objects(&[BACKUPS_DIR, cluster]).await.unwrap();
            objects.iter().filter_map(|object| parse(object.name.split_once('.')?.0)).collect()
        };
        assert_eq!(times("a").await, [last, being_written, future].into());
        assert_eq!(times("b").await, [replaced, last].into());

        for taken in [last, being_written] {
            store.remove_if_incomplete("a", taken).await.unwrap();
        }
        assert_eq!(times("a").await, [last, future].into());

        let (setting, to) =
            (ObjectStore::from_text(store.0.location()), tempfile::tempdir().unwrap());
        let fetched = fetch(&setting, Some("a"), None, to.path()).await.unwrap();
        assert_eq!((fetched.name, fetched.later), (name("a", last), Some(name("a", future))));
        assert_eq!(store.choose(Some("b/20200101T000000Z")).await.unwrap().1, replaced);
        for (wanted, says) in [
            (None, "several clusters: specify which one"),
            (Some("c"), "has no backup of cluster `c`"),
            (Some("a/yesterday"), "has no complete backup `a/yesterday`"),
        ] {
            let refused = store.choose(wanted).await.unwrap_err().to_string();
            assert!(refused.contains(says), "{refused}");
        }
    }

    async fn open(dir: &Path) -> Store {
        Store::open(&ObjectStore::from_text(dir.to_str().unwrap())).await.unwrap()
    }

    async fn send<'a>(store: &Store, cluster: &'a str, taken: BackupTime) -> UnverifiedBackup<'a> {
        let parts = stream::iter(["one", "two"].map(Bytes::from));
        store.send(cluster, taken, parts, Some("sealed".into())).await.unwrap()
    }

    fn ago(minutes: i64) -> BackupTime {
        BackupTime::from_second(BackupTime::now().as_second() - 60 * minutes).unwrap()
    }
}
