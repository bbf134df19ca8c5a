//! Monitors the free space on the coordinator's disk.
//!
//! A leader with a full disk would stay the leader but accept no writes, which stalls the whole
//! cluster. A coordinator that is low on space therefore transfers leadership and rejects
//! submissions. At the critical threshold, the coordinator stops cleanly before a write fails.
//!
//! A preallocated ballast file reserves space. Deleting the ballast lets a coordinator start on a
//! full disk and compact its log.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use nix::fcntl::posix_fallocate;
use nix::sys::statvfs::{FsFlags, statvfs};
use parking_lot::Mutex;
use steading_proto::v1;
use steading_raft::{LeadershipBar, Replica};
use tokio::time::Instant;
use tonic::Status;

use crate::util::blocking::blocking;
use crate::util::controller::{Controller, Next, Scope};

/// Space is low when less than this percentage of the disk is free.
const LOW_PERCENT: u64 = 10;
/// Upper limit for the low threshold, because a tenth of a large disk is more than enough.
const LOW_BYTES_MAX: u64 = 4 << 30;
/// Space is critical when less than this percentage of the disk is free.
const CRITICAL_PERCENT: u64 = 2;
/// Upper limit for the critical threshold.
const CRITICAL_BYTES_MAX: u64 = 512 << 20;
/// If the low threshold is configured, the critical threshold is the low threshold divided by this
/// value.
const CRITICAL_OF_LOW: u64 = 8;
/// Hysteresis: a low disk recovers once its free space exceeds the low threshold by
/// `low / RECOVERED_OF_LOW`. Otherwise leadership could move with every blob written or evicted.
const RECOVERED_OF_LOW: u64 = 4;
/// The percentage of the space above the low threshold that blobs may use, if the configured store
/// size does not fit on the disk.
const STORE_PERCENT: u64 = 75;
/// The percentage of the space above the low threshold that the logs of running jobs may use.
/// Together with [`STORE_PERCENT`], this leaves space for the Raft log and the state.
const LOGS_PERCENT: u64 = 15;
/// Minimum number of free inodes.
const FILES_MIN: u64 = 100;
/// Interval between disk checks.
const PERIOD: Duration = Duration::from_secs(1);
/// How long a coordinator that starts with critically low space may keep running to compact its
/// log.
const GRACE: Duration = Duration::from_secs(90);

const BALLAST: &str = "ballast";

/// The condition of the disk, ordered from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DiskState {
    /// Any write may fail.
    Critical,
    /// Files cannot be created, even if space is free.
    Unwritable,
    Low,
    Enough,
}

/// The free-space thresholds for a disk, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Thresholds {
    low: u64,
    critical: u64,
}

impl Thresholds {
    /// Computes the thresholds for a disk of `total` bytes. `low` is the configured low threshold,
    /// if any.
    pub(crate) fn of(total: u64, low: Option<u64>) -> Self {
        let part = |percent: u64| total / 100 * percent;
        match low {
            Some(low) => Self { low, critical: low / CRITICAL_OF_LOW },
            None => Self {
                low: part(LOW_PERCENT).min(LOW_BYTES_MAX),
                critical: part(CRITICAL_PERCENT).min(CRITICAL_BYTES_MAX),
            },
        }
    }

    /// The free bytes above which a disk that was low has enough space again.
    const fn recovered(self) -> u64 {
        self.low.saturating_add(self.low / RECOVERED_OF_LOW)
    }

    /// Classifies `free` bytes. The previous state, `before`, provides hysteresis.
    pub(crate) fn classify(self, before: DiskState, free: u64) -> DiskState {
        if free < self.critical {
            DiskState::Critical
        } else if free < self.low || (before != DiskState::Enough && free < self.recovered()) {
            DiskState::Low
        } else {
            DiskState::Enough
        }
    }
}

/// Monitors the disk that holds a data directory.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    dir: PathBuf,
    /// The configured low threshold, in bytes. Zero disables monitoring.
    low: Option<u64>,
    ballast_bytes: u64,
    /// The error of the last write test, if the test failed.
    fault: Arc<Mutex<Option<String>>>,
}

impl Disk {
    /// `low` is the low threshold in bytes. Zero disables monitoring, and `None` derives the
    /// threshold from the disk size.
    pub(crate) fn new(dir: &Path, low: Option<u64>, ballast_bytes: u64) -> Self {
        Self { dir: dir.to_owned(), low, ballast_bytes, fault: Arc::default() }
    }

    /// A disk that always has enough space.
    #[cfg(test)]
    pub(crate) fn unwatched() -> Self {
        Self::new(Path::new(""), Some(0), 0)
    }

    /// Returns the disk state and the free bytes. If the file system cannot be queried, the space
    /// counts as sufficient.
    fn measure(&self, before: DiskState) -> (DiskState, u64) {
        match self.measure_with_extra_use(0, before) {
            (DiskState::Enough | DiskState::Low, free) if self.fault.lock().is_some() => {
                (DiskState::Unwritable, free)
            }
            looked => looked,
        }
    }

    /// Tests that the blob and job log directories are writable, and that enough inodes are free.
    /// The Raft log needs no test, because a failed write to it stops the coordinator. Blocks.
    fn try_writing(&self) {
        let fault = ["cas/tmp", "logs"].map(|it| self.dir.join(it)).iter().find_map(|dir| {
            let error = steading_base::check_writable(dir).err();
            // Ignore file descriptor exhaustion, which any client could cause by opening
            // connections.
            let error = error.filter(|it| it.raw_os_error() != Some(nix::libc::EMFILE))?;
            Some(format!("the coordinator cannot write to `{}`: {error}", dir.display()))
        });
        // Some file systems report zero inodes.
        let is_short =
            statvfs(&self.dir).is_ok_and(|it| it.files() > 0 && it.files_available() < FILES_MIN);
        let short = || {
            is_short.then(|| {
                format!("the file system of `{}` is running out of inodes", self.dir.display())
            })
        };
        *self.fault.lock() = fault.or_else(short);
    }

    /// Returns the disk state and the free bytes as if `taken` more bytes were in use.
    fn measure_with_extra_use(&self, taken: u64, before: DiskState) -> (DiskState, u64) {
        if self.low == Some(0) {
            return (DiskState::Enough, u64::MAX);
        }
        match statvfs(&self.dir) {
            Ok(stat) => {
                let unit = stat.fragment_size();
                let free = (stat.blocks_available() * unit).saturating_sub(taken);
                let marks = Thresholds::of(stat.blocks() * unit, self.low);
                (marks.classify(before, free), free)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot determine free disk space");
                (DiskState::Enough, u64::MAX)
            }
        }
    }

    /// Returns the disk's size and thresholds, or `None` if monitoring is disabled or the disk
    /// cannot be queried.
    fn size_and_thresholds(&self) -> Option<(u64, Thresholds)> {
        let stat = statvfs(&self.dir).ok().filter(|it| self.low != Some(0) && it.blocks() > 0)?;
        let total = stat.blocks() * stat.fragment_size();
        Some((total, Thresholds::of(total, self.low)))
    }

    /// The number of bytes that the blob store must leave free, so that an upload cannot stop the
    /// coordinator.
    pub(crate) fn reserved_bytes(&self) -> u64 {
        self.size_and_thresholds().map_or(0, |(_, it)| it.critical.saturating_add(it.critical / 2))
    }

    /// Returns the blob store's size limit in bytes, lowered if the disk is too small. A limit that
    /// exceeds the disk would never trigger eviction.
    pub(crate) fn store_limit(&self, configured: u64) -> u64 {
        // Allow at least a tenth of the disk, in case the low threshold is unreasonably large.
        let room = self
            .size_and_thresholds()
            .map(|(total, it)| total.saturating_sub(it.low).max(total / 10));
        let Some(room) = room.filter(|room| configured > *room) else { return configured };
        let bytes = room / 100 * STORE_PERCENT;
        tracing::info!(
            store_bytes_max = configured,
            bytes,
            "the disk is too small for `store_bytes_max`, using a lower limit"
        );
        bytes
    }

    /// Lowers `bytes_max` to the share of this disk that live logs may take.
    pub(crate) fn logs_limit(&self, bytes_max: u64) -> u64 {
        let share =
            |(total, it): (u64, Thresholds)| total.saturating_sub(it.low) / 100 * LOGS_PERCENT;
        self.size_and_thresholds().map_or(bytes_max, share).min(bytes_max)
    }

    /// How many bytes can be written now without making the disk low or keeping it low. Blocks.
    pub(crate) fn spare_bytes(&self) -> u64 {
        let spare = |(_, it): (u64, Thresholds)| {
            self.measure(DiskState::Enough).1.saturating_sub(it.recovered())
        };
        self.size_and_thresholds().map_or(u64::MAX, spare)
    }

    /// Describes the problem, if the disk that holds `dir` is read-only or critically full by the
    /// same thresholds. Blocks.
    pub(crate) fn problem_with(&self, dir: &Path) -> Option<String> {
        if statvfs(dir).is_ok_and(|it| it.flags().contains(FsFlags::ST_RDONLY)) {
            return Some("is mounted read-only".to_owned());
        }
        let (room, free) = Self::new(dir, self.low, 0).measure(DiskState::Enough);
        (room == DiskState::Critical)
            .then(|| format!("has only {} MiB left: free up space", free >> 20))
    }

    /// Returns the disk status for the API, or `None` if monitoring is disabled.
    pub(crate) fn status(&self) -> Option<v1::Disk> {
        let (room, free_bytes) = self.measure(DiskState::Enough);
        let room = match room {
            DiskState::Enough => v1::disk::Room::Enough,
            DiskState::Low => v1::disk::Room::Low,
            DiskState::Unwritable => v1::disk::Room::Unwritable,
            DiskState::Critical => v1::disk::Room::Critical,
        };
        (self.low != Some(0)).then(|| v1::Disk { free_bytes, room: room.into() })
    }

    /// Checks that the disk has enough space to accept a submission.
    ///
    /// # Errors
    ///
    /// RESOURCE_EXHAUSTED, with advice, if the disk is low on space or unwritable.
    pub(crate) fn check(&self) -> Result<(), Status> {
        match self.measure(DiskState::Enough) {
            (DiskState::Enough, _) => Ok(()),
            (DiskState::Unwritable, _) => {
                Err(Status::resource_exhausted(self.fault.lock().clone().unwrap_or_default()))
            }
            (DiskState::Low | DiskState::Critical, free) => {
                Err(Status::resource_exhausted(format!(
                    "the coordinator's disk is nearly full ({free} bytes free): free up space in \
                 `{}`, or lower `store_bytes_max` and `finished_runs_kept` in the --config file \
                 and restart the coordinator",
                    self.dir.display()
                )))
            }
        }
    }

    /// Deletes the ballast file if the disk is too full to start, or creates the file if space
    /// allows. Call this before opening any storage. Blocks.
    pub(crate) fn prepare_ballast(&self) {
        let path = self.dir.join(BALLAST);
        let room = self.measure(DiskState::Enough).0;
        if room == DiskState::Enough {
            self.ensure_ballast();
        }
        if room == DiskState::Critical && path.exists() {
            tracing::error!(path = %path.display(), "the disk is full, deleting the ballast \
                 file to free space");
            if let Err(error) = std::fs::remove_file(&path) {
                tracing::error!(%error, "cannot delete the ballast file");
            }
        }
    }

    /// Creates the ballast file if enough space would remain. Blocks.
    fn ensure_ballast(&self) {
        let path = self.dir.join(BALLAST);
        if self.ballast_bytes == 0 || path.exists() {
            return;
        }
        // Create the ballast file only if the remaining space would be above the hysteresis margin.
        // Otherwise the file would be created and deleted repeatedly.
        if self.measure_with_extra_use(self.ballast_bytes, DiskState::Low).0 != DiskState::Enough {
            return;
        }
        let made = File::create(&path).and_then(|file| {
            let size = i64::try_from(self.ballast_bytes).unwrap_or(i64::MAX);
            posix_fallocate(&file, 0, size)?;
            file.sync_all()
        });
        if let Err(error) = made {
            tracing::warn!(%error, "cannot create the ballast file");
            // A partial ballast file only wastes space.
            let _ = std::fs::remove_file(&path);
        }
    }
}

/// Whether the data directory was removed or replaced. Open files keep working in that case, so the
/// loss would otherwise go unnoticed. `first` caches a handle to the original directory. Blocks.
fn is_gone(dir: &Path, first: &OnceLock<Option<File>>) -> bool {
    match first.get_or_init(|| File::open(dir).ok()) {
        Some(first) => steading_base::is_replaced(first, dir),
        None => matches!(dir.try_exists(), Ok(false)),
    }
}

/// Stops the coordinator if space is critical or the data directory disappears.
#[derive(Debug)]
pub(crate) struct DiskMonitor {
    disk: Disk,
    replica: Replica,
    started: Instant,
    room: DiskState,
    /// The identity of the data directory at the first check.
    identity: Arc<OnceLock<Option<File>>>,
}

impl DiskMonitor {
    pub(crate) fn new(disk: Disk, replica: Replica) -> Self {
        Self {
            disk,
            replica,
            started: Instant::now(),
            room: DiskState::Enough,
            identity: Arc::default(),
        }
    }

    async fn check(&mut self) -> anyhow::Result<()> {
        let (replica, room) = (&self.replica, self.room);
        let (disk, first) = (self.disk.clone(), Arc::clone(&self.identity));
        let looked = blocking(move || {
            if disk.low != Some(0) {
                disk.try_writing();
            }
            let (now, free) = disk.measure(room);
            if now == DiskState::Enough {
                disk.ensure_ballast();
            }
            (now, free, is_gone(&disk.dir, &first))
        });
        let (now, free, is_gone) = looked.await.context("cannot check the disk")?;
        if is_gone {
            let cure = match replica.membership().is_single(replica.id()) {
                true => "or the next start will create an empty farm",
                false => {
                    "or start the coordinator with an empty directory so that it joins the \
                     cluster again"
                }
            };
            let dir = self.disk.dir.display();
            anyhow::bail!(
                "the data directory `{dir}` was removed or replaced while in use: restore \
                 it, {cure}"
            );
        }
        if now != room {
            let dir = self.disk.dir.display();
            match now {
                DiskState::Enough => {
                    tracing::info!(free, "the disk has enough free space again")
                }
                DiskState::Unwritable => {
                    tracing::error!(why = *self.disk.fault.lock(), "the disk is not writable")
                }
                DiskState::Low => {
                    tracing::error!(free, %dir, "the disk is nearly full: free up space")
                }
                DiskState::Critical => {
                    tracing::error!(free, %dir, "the disk is full: free up space")
                }
            }
            self.room = now;
        }
        // Set this on every pass, because the message to the replica may be dropped. A single
        // replica has no other member to hand leadership to.
        let alone = replica.membership().is_single(replica.id());
        replica.set_leadership_bar(LeadershipBar::Disk, now != DiskState::Enough && !alone);
        if now == DiskState::Critical && self.started.elapsed() > GRACE {
            anyhow::bail!(
                "the disk of `{}` has only {free} bytes left, so the coordinator is \
                 stopping before a write fails: free up space and restart it",
                self.disk.dir.display()
            );
        }
        Ok(())
    }
}

impl Controller for DiskMonitor {
    const NAME: &'static str = "disk";
    const SCOPE: Scope = Scope::EveryReplica;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        Ok(self.check().await.map_or_else(Next::StopCoordinator, |()| Next::After(PERIOD)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1 << 30;

    #[test]
    fn thresholds_are_a_percentage_or_a_configured_size() {
        use DiskState::{Critical, Enough, Low};
        // (disk size, configured threshold, previous state, free bytes, expected state)
        for (total, low, before, free, want) in [
            (10 * GB, None, Enough, 2 * GB, Enough),
            (10 * GB, None, Enough, GB - GB / 10, Low),
            (10 * GB, None, Enough, GB / 10, Critical),
            // The thresholds are capped on a large disk.
            (1_000 * GB, None, Enough, 5 * GB, Enough),
            (1_000 * GB, None, Enough, 3 * GB, Low),
            (1_000 * GB, None, Enough, GB / 4, Critical),
            // Hysteresis prevents flapping.
            (10 * GB, None, Low, GB + GB / 10, Low),
            (10 * GB, None, Critical, GB + GB / 10, Low),
            (10 * GB, None, Low, GB + GB / 2, Enough),
            (10 * GB, Some(800), Enough, 801, Enough),
            (10 * GB, Some(800), Enough, 799, Low),
            (10 * GB, Some(800), Low, 99, Critical),
            (0, None, Enough, 0, Enough),
        ] {
            let room = Thresholds::of(total, low).classify(before, free);
            assert_eq!(room, want, "{free} of {total} ({low:?}), was {before:?}");
        }
    }

    #[test]
    fn the_ballast_is_given_up_only_where_the_disk_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let ballast = dir.path().join(BALLAST);
        let disk = |low| Disk::new(dir.path(), low, 1 << 20);
        disk(Some(0)).ensure_ballast();
        assert_eq!(std::fs::metadata(&ballast).unwrap().len(), 1 << 20);
        disk(Some(0)).prepare_ballast();
        assert!(ballast.exists());
        // With this threshold, every disk counts as full.
        disk(Some(u64::MAX)).prepare_ballast();
        assert!(!ballast.exists());
        let refused = disk(Some(u64::MAX)).check().unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        assert!(refused.message().contains("free up space in"), "{refused}");
    }
}
