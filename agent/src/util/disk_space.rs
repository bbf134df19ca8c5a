//! Measures free disk space and inodes, and decides whether a disk is nearly full or full.

use std::io;
use std::path::Path;

use nix::sys::statvfs::statvfs;
use steading_cas::Usage;

/// A disk is nearly full when less than this percentage of its bytes or inodes is free.
const LOW_PERCENT: u64 = 5;

/// Caps the percentage threshold on large disks.
const LOW_MAX: Usage = Usage { bytes: 1 << 30, files: 50_000 };

/// A disk is full, so that writes may fail, when its free space is below the nearly-full threshold
/// divided by this number.
const FULL_DIVISOR: u64 = 8;

/// Maximum space reserved for logs, so that a job that fails on a full disk can still report the
/// cause.
const RESERVE_BYTES_MAX: u64 = 16 << 20;

pub(crate) const MIB: u64 = 1 << 20;

/// A measurement of a disk's free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskSpace {
    free: Usage,
    /// The threshold below which the disk is nearly full.
    pub(crate) low: Usage,
}

impl DiskSpace {
    pub(crate) fn measure(dir: &Path) -> io::Result<Self> {
        let stat = statvfs(dir)?;
        let unit = stat.fragment_size();
        let part = |total: u64, max: u64| (total / 100 * LOW_PERCENT).min(max);
        // File systems that allocate inodes dynamically report a total of zero.
        let files = if stat.files() == 0 { u64::MAX } else { stat.files_available() };
        Ok(Self {
            free: Usage { bytes: stat.blocks_available() * unit, files },
            low: Usage {
                bytes: part(stat.blocks() * unit, LOW_MAX.bytes),
                files: part(stat.files(), LOW_MAX.files),
            },
        })
    }

    pub(crate) fn is_low(&self) -> bool {
        self.free.bytes < self.low.bytes || self.free.files < self.low.files
    }

    pub(crate) fn is_full(&self) -> bool {
        self.free.bytes < self.low.bytes / FULL_DIVISOR
            || self.free.files < self.low.files / FULL_DIVISOR
    }

    /// Returns the number of bytes to reserve for logs. The reserve is small enough that a full
    /// disk still counts as full after the reserve is freed.
    pub(crate) fn reserve(&self) -> u64 {
        (self.low.bytes / FULL_DIVISOR / 2).clamp(1, RESERVE_BYTES_MAX)
    }

    /// Finds the consumer responsible for a full disk: the largest user of the exhausted resource.
    /// Returns `None` if the disk would still be nearly full without that consumer.
    pub(crate) fn find_culprit<T>(&self, used: Vec<(T, Usage)>) -> Option<(T, Usage)> {
        let lacks_bytes = self.free.bytes < self.low.bytes / FULL_DIVISOR;
        let lacking = |of: Usage| if lacks_bytes { of.bytes } else { of.files };
        let most = used.into_iter().max_by_key(|(_, used)| lacking(*used));
        most.filter(|(_, used)| {
            lacking(self.free).saturating_add(lacking(*used)) >= lacking(self.low)
        })
    }

    pub(crate) fn shortage_message(&self, dir: &Path) -> Option<String> {
        let dir = dir.display();
        if self.free.bytes < self.low.bytes {
            let (free, low) = (self.free.bytes / MIB, self.low.bytes.div_ceil(MIB));
            Some(format!("the disk is nearly full: {free} MiB free, {low} MiB required in `{dir}`"))
        } else if self.free.files < self.low.files {
            let (free, low) = (self.free.files, self.low.files);
            Some(format!(
                "the disk is nearly out of inodes: {free} free, {low} required in `{dir}`"
            ))
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_apply_to_bytes_and_inodes() {
        // Each case: free MiB, free inodes, nearly full, full, expected message.
        for (bytes, files, low, full, said) in [
            (100, 100, false, false, ""),
            (79, 100, true, false, "nearly full: 79 MiB free, 80 MiB required"),
            (9, 100, true, true, "nearly full"),
            (100, 15, true, false, "15 free, 16 required"),
            (100, 1, true, true, "nearly out of inodes"),
        ] {
            let look = DiskSpace {
                free: Usage { bytes: bytes * MIB, files },
                low: Usage { bytes: 80 * MIB, files: 16 },
            };
            assert_eq!((look.is_low(), look.is_full()), (low, full), "{look:?}");
            let lack = look.shortage_message(Path::new("/data")).unwrap_or_default();
            assert!(lack.contains(said) && lack.is_empty() == said.is_empty(), "{lack}");
        }
    }

    #[test]
    fn full_disk_stays_full_after_releasing_the_log_reserve() {
        for disk_mib in [64, 256, 2_000, 10_000, 1_000_000] {
            let low = Usage { bytes: disk_mib * MIB / 100 * LOW_PERCENT, files: 0 };
            let look = DiskSpace { free: Usage::default(), low };
            let free = Usage { bytes: look.reserve(), files: 0 };
            assert!(DiskSpace { free, ..look }.is_full(), "a disk of {disk_mib} MiB");
        }
    }

    #[test]
    fn largest_user_of_the_exhausted_resource_is_blamed() {
        let low = Usage { bytes: 80 * MIB, files: 160 };
        let of = |mib: u64, files: u64| Usage { bytes: mib * MIB, files };
        // Each case: free space, the usage of jobs 0 and 1, the job to blame.
        for (free, jobs, by) in [
            (of(0, 500), [of(9_000, 5), of(200, 500)], Some(0)),
            (of(500, 0), [of(9_000, 200), of(0, 10_000)], Some(1)),
            (of(0, 0), [of(9_000, 5), of(0, 10_000)], Some(0)),
            (of(0, 500), [of(70, 5), of(60, 10_000)], None),
        ] {
            let look = DiskSpace { free, low };
            assert!(look.is_full());
            let found = look.find_culprit(jobs.into_iter().enumerate().collect());
            assert_eq!(found.map(|(job, _)| job), by, "{free:?} {jobs:?}");
        }
    }
}
