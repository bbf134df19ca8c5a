//! Reads logs by line number, and finds the line that explains why a step failed.
//!
//! A log is scanned once to build an index of its lines. After that, fetching any part of the log
//! takes two or three reads, however long the log is.
//!
//! The leader scans a log when the log is first requested, and also before the leader reports a
//! failure. The index is not stored, so it does not depend on the version of the agent that wrote
//! the log.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, LazyLock};

use aho_corasick::AhoCorasick;
use memchr::{memchr_iter, memmem};
use steading_cas::BlobFile;
use steading_core::{Job, State};
use steading_model::limits::truncate_utf8;
use steading_model::{Conclusion, Digest, DigestFunction, RunId, Work};
use steading_proto::v1;
use steading_workflow::job::JobResult;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::logs::archive;
use crate::logs::live::{Logs, PAUSED_NOTICE, TRUNCATED_NOTICE};
use crate::runs::intake::documents::{Documents, ProjectDocuments, unless_gone};
use crate::util::blocking::blocking;
use crate::util::lru_cache::WeightedLru;
use crate::util::rpc::internal;

/// Size of an index block, in bytes. The index stores one line count per block.
const BLOCK: u64 = 64 << 10;

/// Bytes read beyond a block's end, so that a marker can span two blocks. Must exceed the length of
/// every marker and error pattern.
const OVERLAP: u64 = 64;

/// Maximum number of bytes of an annotation's message that are searched for.
const FIND_BYTES_MAX: usize = 400;

/// Size of the index cache, in blocks. Covers 64 GiB of logs with 8 MiB of memory.
const BLOCKS_MAX: usize = 1 << 20;

/// Maximum number of logs read concurrently.
const CONCURRENT_READS: usize = 16;

/// Maximum number of lines per response.
const LINES_MAX: u32 = 1_000;
const LINE_BYTES_MAX: usize = 4 << 10;

/// The marker of an error annotation. `LAST_ERROR` is the generic annotation that only reports the
/// step's exit code.
const ERROR: &[u8] = b"##[error]";
const LAST_ERROR: &[u8] = steading_workflow::job::PROCESS_FAILED.as_bytes();

/// The markers that precede an annotation's message in a log.
const MARKS: [&[u8]; 3] = [ERROR, b"##[warning]", b"##[notice]"];
const MARK_BYTES_MAX: usize = 11;

/// Typical prefixes of error messages from compilers and test runners. Some include the start of a
/// colour code.
static ERROR_PATTERNS: LazyLock<AhoCorasick> = LazyLock::new(|| {
    let words = [
        "error: ",
        "error[",
        "error\x1b[",
        "Error: ",
        "error TS",
        "[ERROR]",
        "fatal: ",
        "FAILED",
        "--- FAIL",
        "FAIL ",
        "FAIL:",
        "panicked at",
        "Traceback (most recent",
        "npm ERR!",
        "npm error",
        "not ok ",
        "command not found",
    ];
    AhoCorasick::new(words).expect("a few short words")
});

/// Reads logs by line number. Clones share the index cache.
#[derive(Clone, Debug)]
pub(crate) struct LineReader {
    documents: Arc<Documents>,
    logs: Arc<Logs>,
    cluster: String,
    indexes: Arc<WeightedLru<(Work, u32), Arc<LineIndex>>>,
    reads: Arc<Semaphore>,
}

/// One stream of an attempt's log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogStream {
    /// The stream's length in bytes.
    pub(crate) len: u64,
    /// The stream's blob, unless the file on this coordinator is longer.
    blob: Option<Digest>,
    /// Whether the end of the stream was dropped for lack of space.
    is_truncated: bool,
}

/// A line index for the blocks at the start of a log.
#[derive(Clone, Debug, Default)]
struct LineIndex {
    /// For each block, the total number of newlines up to its end.
    ends: Vec<u64>,
    /// The number of the first line with an error annotation. `pattern_match` is the first line
    /// that matches `ERROR_PATTERNS`.
    error: Option<u64>,
    pattern_match: Option<u64>,
}

/// The job whose failure first caused the run to fail.
pub(crate) fn first_failed(state: &State, run: RunId) -> Option<&Job> {
    state.jobs_of(run).filter(|job| job.fails_its_run()).min_by_key(|job| job.finished)
}

/// The log stream of the job's first failed step.
pub(crate) fn failed_step(result: &JobResult) -> Option<u32> {
    result
        .steps
        .iter()
        .find(|step| step.conclusion == Conclusion::Failure.as_str())
        .map(|step| step.index)
}

/// The part of an annotation's message that is searched for in the log.
pub(crate) fn annotation_search_text(message: &str) -> &str {
    truncate_utf8(message.lines().next().unwrap_or_default(), FIND_BYTES_MAX)
}

impl LineReader {
    pub(crate) fn new(documents: Arc<Documents>, logs: Arc<Logs>, cluster: &str) -> Self {
        let (known, reads) =
            (Arc::new(WeightedLru::new(BLOCKS_MAX)), Arc::new(Semaphore::new(CONCURRENT_READS)));
        Self { documents, logs, cluster: cluster.to_owned(), indexes: known, reads }
    }

    /// The streams to which an attempt has written.
    pub(crate) async fn streams(
        &self,
        state: &State,
        run: RunId,
        work: Work,
    ) -> Result<BTreeMap<u32, LogStream>, Status> {
        let (documents, logs) = (self.documents_of(state, run)?, Arc::clone(&self.logs));
        let (mut blobs, mut index) = (BTreeMap::new(), None);
        let result = state.result_of(work);
        if result.is_none() && state.lease(work).is_none() {
            index = archive::index(documents.front(), &self.cluster, run, work).await?;
            blobs = index.as_ref().map(archive::ArchiveIndex::blobs).unwrap_or_default();
        }
        blocking(move || {
            // The local files can still be read if the result is lost.
            blobs.extend(
                result.and_then(|it| documents.result(&it).ok()).iter().flat_map(|it| &it.logs),
            );
            let files = logs.streams(run, work).map_err(internal)?;
            let mut all: BTreeMap<_, _> = (files.into_iter())
                .map(|(stream, len)| (stream, LogStream { len, ..LogStream::default() }))
                .collect();
            for (stream, blob) in &blobs {
                let it = all.entry(*stream).or_default();
                if it.len <= blob.size {
                    (it.len, it.blob) = (blob.size, Some(*blob));
                }
            }
            for (stream, it) in &mut all {
                let (of, blob) = ((run, work, *stream), blobs.get(stream));
                it.is_truncated = archive::is_truncated(&logs, of, blob, index.as_ref());
            }
            all.retain(|_, it| it.len > 0 || it.is_truncated);
            Ok(all)
        })
        .await?
    }

    /// The attempt's serialized `JobResult`. Empty if it has none or the result is lost.
    pub(crate) async fn result(
        &self,
        state: &State,
        run: RunId,
        work: Work,
    ) -> Result<bytes::Bytes, Status> {
        let (documents, result) = (self.documents_of(state, run)?, state.result_of(work));
        let read = blocking(move || result.map(|it| documents.read("job result", &it))).await?;
        Ok(read.map_or(Ok(None), unless_gone)?.unwrap_or_default())
    }

    pub(crate) async fn read(
        &self,
        state: &State,
        (run, work): (RunId, Work),
        wanted: v1::ReadLinesRequest,
    ) -> Result<v1::Lines, Status> {
        let Some(stream) = self.streams(state, run, work).await?.remove(&wanted.stream) else {
            return Ok(v1::Lines::default());
        };
        let (documents, this) = (self.documents_of(state, run)?, self.clone());
        let notice = if state.lease(work).is_some() { PAUSED_NOTICE } else { TRUNCATED_NOTICE };
        let permit = Arc::clone(&self.reads).acquire_owned().await;
        blocking(move || {
            let _permit = permit;
            let kept = (stream.blob)
                .map(|blob| documents.front().open_blocking(DigestFunction::Blake3, &blob))
                .transpose()?;
            let Some(file) = kept.flatten().or_else(|| {
                File::open(this.logs.file(run, work, wanted.stream)).ok().map(Into::into)
            }) else {
                return Ok(v1::Lines::default());
            };
            let key = (work, wanted.stream);
            let mut index = this.indexes.get(&key).map(Arc::unwrap_or_clone).unwrap_or_default();
            let mut lines = index
                .read(&file, &wanted)
                .map_err(|error| Status::internal(format!("cannot read the log: {error}")))?;
            if stream.is_truncated || file.size().is_ok_and(|len| len < stream.len) {
                notice.clone_into(&mut lines.notice);
            }
            let weight = index.ends.len() + 16;
            this.indexes.insert(key, Arc::new(index), weight);
            Ok(lines)
        })
        .await?
    }

    /// Prefetches and indexes the log of the step that failed the run.
    pub(crate) async fn prefetch_failure(&self, state: &State, run: RunId) -> Option<v1::Lines> {
        let work =
            first_failed(state, run).map(|job| Work { job: job.id, attempt: job.attempts })?;
        let stream =
            failed_step(&serde_json::from_slice(&self.result(state, run, work).await.ok()?).ok()?)?;
        self.read(state, (run, work), v1::ReadLinesRequest { stream, ..Default::default() })
            .await
            .ok()
    }

    fn documents_of(&self, state: &State, run: RunId) -> Result<ProjectDocuments, Status> {
        let run = state.run(run).ok_or_else(|| Status::not_found("the run no longer exists"))?;
        Ok(self.documents.of(run.definition.space()))
    }
}

impl LineIndex {
    /// Extends the index to cover new data in the file, then reads the requested lines. Blocks on
    /// I/O.
    fn read(&mut self, file: &BlobFile, wanted: &v1::ReadLinesRequest) -> io::Result<v1::Lines> {
        let len = file.size()?;
        if self.ends.len() as u64 * BLOCK > len {
            // The file is shorter than the index, because a crash truncated it.
            *self = Self::default();
        }
        while (self.ends.len() as u64 + 1) * BLOCK + OVERLAP <= len {
            self.index_next_block(file, len)?;
        }
        // Index the final blocks in a temporary copy, because they may still grow.
        let mut all = self.clone();
        while (all.ends.len() as u64) * BLOCK < len {
            all.index_next_block(file, len)?;
        }
        let is_open = len > 0 && piece(file, len - 1, 1, len)? != b"\n";
        let total = all.ends.last().copied().unwrap_or(0) + u64::from(is_open);
        let (count, failing) = (
            u64::from(wanted.count.min(LINES_MAX)),
            all.error.or(all.pattern_match).unwrap_or(total),
        );
        let last_ones = total.saturating_sub(count) + 1;
        let from = match wanted.from {
            0 if wanted.failure => failing.saturating_sub(count / 3).clamp(1, last_ones),
            from @ 1.. if from <= total => from,
            _ => last_ones,
        };
        let (mut lines, count) = (Vec::new(), count.min(total + 1 - from) as usize);
        while lines.len() < count {
            let bytes =
                piece(file, all.start_of(file, from + lines.len() as u64, len)?, BLOCK, len)?;
            // A chunk without a newline is the log's last line or a truncated long line. The index
            // locates the next line.
            let whole = memchr::memrchr(b'\n', &bytes).map_or(&bytes[..], |end| &bytes[..end]);
            lines.extend(
                whole.split(|byte| *byte == b'\n').take(count - lines.len()).map(display_line),
            );
        }
        let found = all.find(file, annotation_search_text(&wanted.find), len)?;
        Ok(v1::Lines { from, lines, total, failing, found, notice: String::new() })
    }

    /// Finds the line number of an annotation's message, as described for [`v1::Lines::found`].
    fn find(&self, file: &BlobFile, message: &str, len: u64) -> io::Result<u64> {
        let (mut plain, is_cut) = (0, message.len() + char::MAX.len_utf8() > FIND_BYTES_MAX);
        for block in (0..self.ends.len()).take_while(|_| !message.is_empty()) {
            // Start before the block, to include the marker of a message that begins at the block's
            // first byte.
            let before = if block == 0 { 0 } else { MARK_BYTES_MAX };
            let bytes = piece(
                file,
                block as u64 * BLOCK - before as u64,
                BLOCK + OVERLAP + FIND_BYTES_MAX as u64,
                len,
            )?;
            let ends = block.checked_sub(1).map_or(0, |it| self.ends[it]);
            let line = |at: usize| ends + 1 + memchr_iter(b'\n', &bytes[before..at]).count() as u64;
            for at in memmem::find_iter(&bytes, message)
                .filter(|at| (before..before + BLOCK as usize).contains(at))
            {
                let is_whole =
                    is_cut || bytes.get(at + message.len()).is_none_or(|it| b"\r\n".contains(it));
                if is_whole && MARKS.iter().any(|mark| bytes[..at].ends_with(mark)) {
                    return Ok(line(at));
                }
                if plain == 0 {
                    plain = line(at);
                }
            }
        }
        Ok(plain)
    }

    fn index_next_block(&mut self, file: &BlobFile, len: u64) -> io::Result<()> {
        let bytes = piece(file, self.ends.len() as u64 * BLOCK, BLOCK + OVERLAP, len)?;
        let (own, before) =
            (bytes.len().min(BLOCK as usize), self.ends.last().copied().unwrap_or(0));
        let ends = |until: usize| before + memchr_iter(b'\n', &bytes[..until]).count() as u64;
        let line = |at: Option<usize>| at.filter(|at| *at < own).map(|at| ends(at) + 1);
        if self.error.is_none() {
            self.error = line(
                memmem::find_iter(&bytes, ERROR).find(|at| !bytes[*at..].starts_with(LAST_ERROR)),
            );
            self.pattern_match = self.pattern_match.or_else(|| {
                line(
                    ERROR_PATTERNS
                        .find_iter(&bytes)
                        .map(|found| found.start())
                        .find(|at| is_error_message(&bytes, *at)),
                )
            });
        }
        self.ends.push(ends(own));
        Ok(())
    }

    /// The byte offset at which line number `line` starts.
    fn start_of(&self, file: &BlobFile, line: u64, len: u64) -> io::Result<u64> {
        let Some(skipped) = line.checked_sub(2) else { return Ok(0) };
        let block = self.ends.partition_point(|ends| *ends <= skipped);
        let before = block.checked_sub(1).map_or(0, |before| self.ends[before]);
        let bytes = piece(file, block as u64 * BLOCK, BLOCK, len)?;
        let end = memchr_iter(b'\n', &bytes).nth((skipped - before) as usize);
        Ok(end.map_or(len, |end| block as u64 * BLOCK + end as u64 + 1))
    }
}

/// Reads up to `max` bytes at `offset`, without going past `len`.
fn piece(file: &BlobFile, offset: u64, max: u64, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; max.min(len.saturating_sub(offset)) as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

/// Rejects an error pattern in the name of a passing test, or at the end of a word such as
/// `thiserror`. A preceding `m` is allowed, because colour codes end with it.
fn is_error_message(bytes: &[u8], at: usize) -> bool {
    let near = &bytes[at.saturating_sub(LINE_BYTES_MAX)..at];
    let before = &near[memchr::memrchr(b'\n', near).map_or(0, |it| it + 1)..];
    let is_within = bytes[at].is_ascii_lowercase()
        && before.last().is_some_and(|it| it.is_ascii_lowercase() && *it != b'm');
    !is_within
        && !before.trim_ascii_start().starts_with(b"ok ")
        && ["✓", "✔"].iter().all(|it| memmem::find(before, it.as_bytes()).is_none())
}

fn display_line(line: &[u8]) -> String {
    // For an overlong progress bar, keep only the final text that a terminal would show.
    let line = match line.len() > LINE_BYTES_MAX {
        true => line.rsplit(|byte| *byte == b'\r').find(|it| !it.is_empty()).unwrap_or(line),
        false => line,
    };
    let text = String::from_utf8_lossy(&line[..line.len().min(LINE_BYTES_MAX)]);
    if line.len() > LINE_BYTES_MAX {
        format!("{}…", text.trim_end_matches(char::REPLACEMENT_CHARACTER))
    } else {
        text.into_owned()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use proptest::prelude::*;

    use super::*;

    fn opened(file: &File) -> BlobFile {
        file.try_clone().unwrap().into()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn indexed_reads_of_a_growing_log_match_a_plain_split(
            pieces in prop::collection::vec((prop_oneof![0..200_usize, 65_500..65_600_usize], any::<bool>(), 0..12_u64), 1..12),
        ) {
            let (mut file, mut index, mut log) = (tempfile::tempfile().unwrap(), LineIndex::default(), Vec::new());
            for (at, (len, ends, from)) in pieces.into_iter().enumerate() {
                let piece = [vec![b'a' + at as u8; len], b"\n".repeat(ends.into())].concat();
                file.write_all(&piece).unwrap();
                log.extend(piece);
                let all: Vec<String> = log.split_inclusive(|it| *it == b'\n').map(|it| display_line(it.strip_suffix(b"\n").unwrap_or(it))).collect();
                let got = index.read(&opened(&file), &v1::ReadLinesRequest { from, count: 3, ..Default::default() }).unwrap();
                let first = if (1..=all.len() as u64).contains(&from) { from as usize - 1 } else { all.len().saturating_sub(3) };
                prop_assert_eq!((got.total, got.from), (all.len() as u64, first as u64 + 1));
                prop_assert_eq!(&got.lines[..], &all[first..all.len().min(first + 3)]);
            }
        }
    }

    #[test]
    fn failing_line_prefers_annotation_then_error_pattern_then_last_line() {
        let across = format!("{}\n", "x".repeat(BLOCK as usize - 4));
        for (log, want) in [
            ("a\nerror: b\n##[error]c\n##[error]d\n", 3),
            (
                "a\n\x1b[31merror\x1b[0m: b\nFAILED\n##[error]Process completed with exit code 1.\n",
                2,
            ),
            ("a\n0 errors\n##[error]Process completed with exit code 1.\n", 3),
            (&format!("{across}##[error]a\n{across}{across}b"), 2),
            (&format!("{across}##[error]Process completed with\n{across}{across}b"), 5),
            ("", 0),
        ] {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(log.as_bytes()).unwrap();
            assert_eq!(
                LineIndex::default()
                    .read(&opened(&file), &v1::ReadLinesRequest::default())
                    .unwrap()
                    .failing,
                want,
                "{log:.80}"
            );
        }
    }

    #[test]
    fn annotation_is_found_across_block_boundaries() {
        let long = "is not used ".repeat(40);
        for before in (BLOCK - 530..BLOCK + 4).chain([0]) {
            let log = format!(
                "{}\na.c:1: odd, {long}\n##[warning]{long}\nand more\n",
                "x".repeat(before as usize)
            );
            let file = tempfile::tempfile().unwrap();
            let two = format!("{long}\nand more");
            for (log, finds) in [
                (
                    log.replace(&format!("odd, {long}"), "odd"),
                    [(&*two, 3), ("odd", 2), ("even", 0)],
                ),
                (log, [(&*two, 3), ("a.c", 2), ("", 0)]),
            ] {
                file.write_all_at(log.as_bytes(), 0).unwrap();
                for (find, want) in finds {
                    let wanted = v1::ReadLinesRequest { find: find.into(), ..Default::default() };
                    assert_eq!(
                        LineIndex::default().read(&opened(&file), &wanted).unwrap().found,
                        want,
                        "{before} {find}"
                    );
                }
            }
        }
    }

    #[test]
    fn annotation_does_not_match_a_longer_message() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(b"##[warning]failed: a_b\n##[error]failed: a\n", 0).unwrap();
        let wanted = v1::ReadLinesRequest { find: "failed: a".into(), ..Default::default() };
        assert_eq!(LineIndex::default().read(&opened(&file), &wanted).unwrap().found, 2);
    }

    #[test]
    fn failing_line_skips_passing_tests_and_progress_bars() {
        let file = tempfile::tempfile().unwrap();
        let text = format!(
            "ok 1 - throws TypeError: on null\nthiserror\x1b[0m\n{}error: disk full\nend\n",
            "progress\r".repeat(1_000)
        );
        file.write_all_at(text.as_bytes(), 0).unwrap();
        let read = LineIndex::default()
            .read(&opened(&file), &v1::ReadLinesRequest { count: 9, ..Default::default() })
            .unwrap();
        assert_eq!((read.failing, read.lines[2].as_str()), (3, "error: disk full"));
    }
}
