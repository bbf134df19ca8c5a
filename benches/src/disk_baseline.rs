//! Measures the disk's sync latency, which is the baseline for all benchmarks of durable writes.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::report;

/// Writes per probe, enough to compute a p99.
pub(crate) const SAMPLES: usize = 2_000;
const BLOCK: usize = 4 << 10;

#[derive(Debug)]
pub(crate) struct Disk {
    pub overwrite_p50: Duration,
    pub overwrite_p99: Duration,
    pub append_p50: Duration,
}

impl Disk {
    pub(crate) fn to_json(&self) -> Value {
        json!({
            "fdatasync_overwrite_p50_ms": report::ms(self.overwrite_p50),
            "fdatasync_overwrite_p99_ms": report::ms(self.overwrite_p99),
            "fdatasync_append_p50_ms": report::ms(self.append_p50),
        })
    }
}

/// Times a 4 KiB write with its fdatasync: overwriting a preallocated file, and appending.
pub(crate) fn measure(dir: &Path) -> anyhow::Result<Disk> {
    let samples =
        |mut probe: Probe| (0..SAMPLES).map(|_| probe.time()).collect::<io::Result<Vec<_>>>();
    let mut overwrites = samples(Probe::overwriting(dir)?)?;
    let mut appends = samples(Probe { file: tempfile::tempfile_in(dir)?, writes: 0 })?;
    Ok(Disk {
        overwrite_p50: report::percentile(&mut overwrites, 0.5),
        overwrite_p99: report::percentile(&mut overwrites, 0.99),
        append_p50: report::percentile(&mut appends, 0.5),
    })
}

/// A temporary file for timing [`SAMPLES`] sequential writes.
#[derive(Debug)]
pub(crate) struct Probe {
    file: File,
    writes: usize,
}

impl Probe {
    /// Creates a preallocated file. The file is filled block by block, because one large write may
    /// be cached as a single large page, which is slower to sync.
    pub(crate) fn overwriting(dir: &Path) -> io::Result<Self> {
        let mut file = tempfile::tempfile_in(dir)?;
        (0..SAMPLES).try_for_each(|_| file.write_all(&[0; BLOCK]))?;
        file.sync_all()?;
        Ok(Self { file, writes: 0 })
    }

    /// Times the next write, including its fdatasync.
    pub(crate) fn time(&mut self) -> io::Result<Duration> {
        let start = Instant::now();
        self.file.write_all_at(&[0x5a; BLOCK], (self.writes * BLOCK) as u64)?;
        self.file.sync_data()?;
        self.writes += 1;
        Ok(start.elapsed())
    }
}
