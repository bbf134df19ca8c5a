//! The search index of a run's logs.
//!
//! The index is the file `search/RUN` on the leader's disk, with a Bloom filter for each MiB of
//! log.
//!
//! # Design
//!
//! - Logs are written once, searched rarely and deleted by run, so they need no inverted index. A
//!   search engine would be the largest dependency and a second store to keep consistent.
//! - The index only reduces how much of the logs a search must read. If the file is missing or
//!   belongs to an older version of the run, the logs are scanned in full. A new leader returns the
//!   same results, more slowly, until it has built its own index files.
//! - A power failure during an update leaves either the old index file or the new one.
//! - The filters of one run are limited to 64 MiB and all files together to 8 GiB, so one job
//!   cannot fill the disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use steading_base::blocking;
use steading_core::{Run, State};
use steading_model::codec::{Decode as _, Encode as _, record};
use steading_model::{Digest, DigestFunction, RunId};
use steading_raft::Replica;
use tonic::Status;

use super::words::{self, BLOCK_BYTES, Query};
use crate::insights::Insights;
use crate::util::blocking::at_low_priority;
use crate::util::controller::{Controller, Next, Scope};
use crate::util::rpc::into_error;

/// The first bytes of an index file. The length of the table follows.
const MAGIC: &[u8; 4] = b"SIX3";
/// Maximum number of log bytes covered by one filter.
const PIECE_BYTES: u64 = 1 << 20;
/// Maximum size of one run's filters, in bytes. `ALL_BYTES_MAX` limits all index files. Logs beyond
/// these limits are scanned in full.
const FILTERS_BYTES_MAX: usize = 64 << 20;
const ALL_BYTES_MAX: u64 = 8 << 30;
/// Interval between scans for finished runs. Each pass indexes at most `RUNS_PER_PASS` runs.
const PERIOD: Duration = Duration::from_secs(2);
const RUNS_PER_PASS: usize = 100;

/// A section of one log that consists of whole lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub(super) job: u64,
    pub(super) attempt: u32,
    pub(super) stream: u32,
    pub(super) blob: Digest,
    pub(super) offset: u64,
    pub(super) len: u64,
    /// Number of lines before this piece.
    pub(super) lines: u64,
    /// Offset of the piece's filter, counted from the end of the table. `filter_len` is 0 if the
    /// piece has no filter.
    filter_at: u64,
    filter_len: u64,
}

record! { Piece { job, attempt, stream, blob, offset, len, lines, filter_at, filter_len } }

impl Piece {
    const fn seed(&self) -> u64 {
        self.job.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ self.offset
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Table {
    /// The version of the run that was indexed.
    version: u64,
    pub(super) git_ref: String,
    /// Sorted by job, attempt, stream and offset.
    pub(super) pieces: Vec<Piece>,
    /// Jobs with a lost result, whose logs are therefore unknown.
    pub(super) lost: Vec<u64>,
}

record! { Table { version, git_ref, pieces, lost } }

/// An open index file and the offset at which its filters start.
pub(super) struct Filters(File, u64);

impl Filters {
    pub(super) fn may_match(&self, piece: &Piece, query: &Query) -> bool {
        let may_have = |hash: u64| {
            let (mut block, at) = (
                [0; BLOCK_BYTES],
                self.1 + piece.filter_at + words::block_of(hash, piece.filter_len as usize) as u64,
            );
            self.0.read_exact_at(&mut block, at).is_err() || words::may_have(&block, hash)
        };
        piece.filter_len == 0
            || query.hashes.iter().all(|hash| may_have(words::mixed(*hash, piece.seed())))
    }
}

/// Calls `each` with chunks of whole lines, at most 1 MiB each, until it returns false.
pub(super) fn in_pieces(
    file: &impl std::os::unix::fs::FileExt,
    (mut offset, len): (u64, u64),
    mut each: impl FnMut(&[u8]) -> bool,
) -> io::Result<()> {
    let (end, mut bytes) = (offset + len, vec![0; len.min(PIECE_BYTES) as usize]);
    while offset < end {
        let bytes = &mut bytes[..(end - offset).min(PIECE_BYTES) as usize];
        file.read_exact_at(bytes, offset)?;
        // A line that exceeds the chunk is split between two words.
        let cut = memchr::memrchr(b'\n', bytes).or_else(|| memchr::memrchr(b' ', bytes));
        let len =
            cut.filter(|_| offset + (bytes.len() as u64) < end).map_or(bytes.len(), |at| at + 1);
        if !each(&bytes[..len]) {
            break;
        }
        offset += len as u64;
    }
    Ok(())
}

fn open(path: &Path) -> Option<(Table, Filters)> {
    let (mut file, mut head) = (File::open(path).ok()?, [0; 8]);
    file.read_exact(&mut head).ok()?;
    let len = u64::from(u32::from_le_bytes(head.strip_prefix(MAGIC)?.try_into().ok()?));
    let mut table = vec![0; len.min(FILTERS_BYTES_MAX as u64) as usize];
    file.read_exact(&mut table).ok()?;
    Some((Table::from_bytes(&table).ok()?, Filters(file, 8 + len)))
}

/// Indexes finished runs while this coordinator leads, and deletes the indexes of deleted runs.
#[derive(Debug)]
pub(crate) struct LogIndexer {
    insights: Insights,
    replica: Replica,
    /// The run version and size of each index on disk. `None` until the disk has been listed.
    known: Option<BTreeMap<RunId, (u64, u64)>>,
    /// The version of the state at the last complete pass, and whether this coordinator led then.
    seen: Option<(u64, bool)>,
}

impl LogIndexer {
    pub(crate) fn new(insights: Insights, replica: Replica) -> Self {
        Self { insights, replica, known: None, seen: None }
    }
}

impl Controller for LogIndexer {
    const NAME: &'static str = "log-index";
    const SCOPE: Scope = Scope::EveryReplica;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let leads = self.replica.raft_status().borrow().leads;
        let is_current = self.seen == Some((self.replica.view().version(), leads));
        // Catch up first, or a lagging coordinator would delete the indexes of runs that it has not
        // seen yet.
        if is_current || self.replica.read_barrier_anywhere().await.is_err() {
            return Ok(Next::After(PERIOD));
        }
        let (insights, state, known) =
            (self.insights.clone(), self.replica.view(), self.known.take());
        let version = state.version();
        let (has_more, known) = blocking(move || {
            let mut known = known.unwrap_or_else(|| insights.indexes());
            (insights.pass(&state, leads, &mut known), known)
        })
        .await?;
        self.known = Some(known);
        if has_more.map_err(into_error).context("cannot update the log search index")? {
            return Ok(Next::After(Duration::ZERO));
        }
        self.seen = Some((version, leads));
        Ok(Next::After(PERIOD))
    }
}

impl Insights {
    /// Opens the run's index. Returns `None` if the index is missing, outdated or records lost
    /// results, which may have been restored since.
    pub(super) fn index(&self, run: &Run) -> Option<(Table, Filters)> {
        open(&self.path(run.id)).filter(|it| it.0.version == run.version && it.0.lost.is_empty())
    }

    /// Builds a table without filters, in which each log is a single piece.
    pub(super) fn table(&self, state: &State, run: &Run) -> Result<Table, Status> {
        let (mut pieces, mut lost) = (Vec::new(), Vec::new());
        for it in self.ended_attempts(state, run, |_| true)? {
            lost.extend(it.summary.is_lost.then(|| it.job.id.counter()));
            let logs = it
                .summary
                .result
                .logs
                .iter()
                .filter_map(|(stream, blob)| Some((*stream, blob.parse::<Digest>().ok()?)));
            pieces.extend(logs.filter(|it| it.1.size > 0).map(|(stream, blob)| Piece {
                job: it.job.id.counter(),
                attempt: it.attempt,
                stream,
                blob,
                offset: 0,
                len: blob.size,
                lines: 0,
                filter_at: 0,
                filter_len: 0,
            }));
        }
        Ok(Table { version: run.version, git_ref: self.facts(run)?.git_ref.clone(), pieces, lost })
    }

    /// Lists the indexes on disk, each with its run's version and its size in bytes. Deletes files
    /// that are not valid indexes.
    fn indexes(&self) -> BTreeMap<RunId, (u64, u64)> {
        let read = |entry: &std::fs::DirEntry| {
            let run = RunId::from_counter(entry.file_name().to_str()?.parse().ok()?);
            Some((run, (open(&entry.path())?.0.version, entry.metadata().ok()?.len())))
        };
        let files = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        files
            .filter_map(|entry| {
                read(&entry).or_else(|| std::fs::remove_file(entry.path()).ok().and(None))
            })
            .collect()
    }

    /// Deletes obsolete indexes and writes missing ones. Returns true if more runs remain.
    fn pass(
        &self,
        state: &State,
        leads: bool,
        known: &mut BTreeMap<RunId, (u64, u64)>,
    ) -> Result<bool, Status> {
        if !self.dir.exists() {
            known.clear();
        }
        known.retain(|run, _| {
            state.run(*run).is_some()
                || std::fs::remove_file(self.path(*run))
                    .is_err_and(|it| it.kind() != io::ErrorKind::NotFound)
        });
        let mut used: u64 = known.values().map(|it| it.1).sum();
        let is_due = |run: &&Run| {
            leads && run.has_ended() && known.get(&run.id).is_none_or(|it| it.0 != run.version)
        };
        let due = Vec::from_iter(state.runs_newest_first().filter(is_due).take(RUNS_PER_PASS));
        for run in &due {
            let bytes = if used < ALL_BYTES_MAX {
                self.write_index(state, run)?
            } else {
                return Ok(false);
            };
            used += bytes;
            known.insert(run.id, (run.version, bytes));
        }
        Ok(due.len() == RUNS_PER_PASS)
    }

    /// Writes the run's index and returns its size in bytes.
    fn write_index(&self, state: &State, run: &Run) -> Result<u64, Status> {
        let (mut table, mut filters) = (self.table(state, run)?, Vec::new());
        // Indexing must not count as a use, which would delay the logs' eviction.
        let front = self.documents.of(run.definition.space()).front().untracked();
        for mut rest in std::mem::take(&mut table.pieces) {
            if filters.len() < FILTERS_BYTES_MAX
                && let Some(file) = front.open_blocking(DigestFunction::Blake3, &rest.blob)?
            {
                // Read errors are ignored. The unread part gets no filter, so searches scan it.
                let is_short = rest.len < PIECE_BYTES / 16;
                let mut read = || {
                    in_pieces(&file, (0, rest.len), |bytes| {
                        let (filter, len) = (words::filter(bytes, rest.seed()), bytes.len() as u64);
                        table.pieces.push(Piece {
                            len,
                            filter_at: filters.len() as u64,
                            filter_len: filter.len() as u64,
                            ..rest.clone()
                        });
                        filters.extend(filter);
                        (rest.offset, rest.len) = (rest.offset + len, rest.len - len);
                        rest.lines += memchr::memchr_iter(b'\n', bytes).count() as u64;
                        filters.len() < FILTERS_BYTES_MAX
                    })
                };
                let _ = if is_short { read() } else { at_low_priority(read) };
            }
            table.pieces.extend((rest.len > 0).then_some(rest));
        }
        let table = table.to_bytes();
        let bytes = [MAGIC, &(table.len() as u32).to_le_bytes()[..], &table, &filters].concat();
        std::fs::create_dir_all(&self.dir)?;
        steading_base::replace_durably(&self.path(run.id), &bytes, 0o600)?;
        Ok(bytes.len() as u64)
    }

    fn path(&self, run: RunId) -> PathBuf {
        self.dir.join(run.counter().to_string())
    }
}
