//! Converts a job's per-step logs into the single list of log rows that Gitea and Forgejo store.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::os::unix::fs::FileExt as _;

use steading_base::now_ms;
use steading_model::limits::JOB_LOG_STREAM;
use steading_proto::forge::runner_v1::{LogRow, StepState};
use steading_proto::v1;
use steading_proto::v1::step_progress::Status;

use crate::logs::JobLogs;

/// Maximum length of a row, in bytes. The forges silently truncate rows at 64 KiB, so longer lines
/// are split.
const ROW_BYTES_MAX: usize = 60 << 10;

/// Maximum size of the rows buffered for the forge, in bytes. Further output stays in the log
/// files.
const WAITING_BYTES_MAX: usize = 512 << 10;

#[derive(Debug)]
pub(super) struct LogRows {
    logs: JobLogs,
    /// The read offset of each log stream.
    read: BTreeMap<u32, u64>,
    /// Step events whose output has not been fully converted to rows.
    events: VecDeque<v1::StepProgress>,
    /// The step whose output is being converted.
    current: Option<u32>,
    /// The number of rows that the forge has acknowledged. `waiting` holds the rows that follow.
    pub(super) index: u64,
    pub(super) waiting: Vec<LogRow>,
    pub(super) steps: Vec<StepState>,
}

impl LogRows {
    /// Creates the buffer for a job with `steps` steps. `index` is the number of rows from earlier
    /// attempts.
    pub(super) fn new(logs: JobLogs, index: u64, steps: usize) -> Self {
        let steps = (0..steps as u32).map(|id| StepState { id, ..StepState::default() }).collect();
        let (read, events, waiting) = Default::default();
        Self { logs, read, events, current: None, index, waiting, steps }
    }

    /// Appends a message from Steading.
    pub(super) fn push_message(&mut self, text: &str) {
        let row = |line: &str| LogRow { time: Some(now_ms()), content: line.to_owned() };
        self.waiting.extend(text.lines().map(row));
    }

    /// Records that the forge has `count` rows.
    pub(super) fn acknowledged(&mut self, count: u64) {
        let taken = usize::try_from(count.saturating_sub(self.index)).unwrap_or(usize::MAX);
        self.waiting.drain(..taken.min(self.waiting.len()));
        // A lower count than before means that the forge lost rows. Those rows are not resent.
        self.index = count;
    }

    /// Discards the buffered rows, and records that the forge has `count` rows.
    pub(super) fn discard_waiting(&mut self, count: u64) {
        (self.index, self.waiting) = (count, Vec::new());
        for step in &mut self.steps {
            step.log_index = step.log_index.min(count);
            step.log_length = step.log_length.min(count - step.log_index);
        }
    }

    /// Converts new output to rows, in step order. Returns false if the buffer filled up first. Set
    /// `is_over` once the job has ended.
    pub(super) fn gather(&mut self, events: Vec<v1::StepProgress>, is_over: bool) -> bool {
        self.events.extend(events);
        while let Some(event) = self.events.front().cloned() {
            if self.current != Some(event.index) {
                if !self.take(JOB_LOG_STREAM, false) {
                    return false;
                }
                self.current = Some(event.index);
                let log_index = self.next();
                if let Some(step) = self.steps.get_mut(event.index as usize) {
                    (step.started_at, step.log_index) = (Some(event.started_ms), log_index);
                }
            }
            if event.status() == Status::Done {
                if !self.take(event.index, true) {
                    return false;
                }
                self.current = None;
                if let Some(step) = self.steps.get_mut(event.index as usize) {
                    (step.result, step.stopped_at) =
                        (event.conclusion().to_model(), Some(event.finished_ms));
                }
            }
            self.events.pop_front();
        }
        // Read only the current stream. A step may have written output before its start event
        // arrived.
        if !self.take(self.current.unwrap_or(JOB_LOG_STREAM), is_over) {
            return false;
        }
        self.current.take_if(|_| is_over);
        !is_over || self.logs.lengths().into_keys().all(|stream| self.take(stream, true))
    }

    fn next(&self) -> u64 {
        self.index + self.waiting.len() as u64
    }

    /// Converts a stream's complete lines to rows, and with `to_end` also an unterminated last
    /// line. Returns false if the buffer filled up first.
    fn take(&mut self, stream: u32, to_end: bool) -> bool {
        let len = self.logs.lengths().get(&stream).copied().unwrap_or(0);
        let mut waiting: usize = self.waiting.iter().map(|row| row.content.len() + 64).sum();
        let mut from = self.read.get(&stream).copied().unwrap_or(0);
        let file = (from < len).then(|| File::open(self.logs.path(stream)));
        while from < len && waiting < WAITING_BYTES_MAX {
            let mut bytes = vec![0; ROW_BYTES_MAX.min((len - from) as usize)];
            if !matches!(&file, Some(Ok(file)) if file.read_exact_at(&mut bytes, from).is_ok()) {
                self.push_message("[steading] cannot read part of the log");
                from = len;
                break;
            }
            let ends = bytes.iter().enumerate().filter(|(_, byte)| **byte == b'\n');
            let whole = match ends.take(1 + (WAITING_BYTES_MAX - waiting) / 64).last() {
                Some((end, _)) => end + 1,
                // Split an overlong line at a UTF-8 character boundary.
                None if bytes.len() == ROW_BYTES_MAX => bytes
                    .iter()
                    .rposition(|byte| byte & 0xc0 != 0x80)
                    .filter(|at| *at > 0)
                    .unwrap_or(bytes.len()),
                None if to_end => bytes.len(),
                None => break,
            };
            let before = self.waiting.len();
            self.push_message(&String::from_utf8_lossy(&bytes[..whole]));
            waiting += whole + 64 * (self.waiting.len() - before);
            from += whole as u64;
        }
        self.read.insert(stream, from);
        let next = self.next();
        if let Some(step) =
            self.steps.get_mut(stream as usize).filter(|_| self.current == Some(stream))
        {
            step.log_length = next.saturating_sub(step.log_index);
        }
        from >= len || waiting < WAITING_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_gets_its_own_row_range_after_earlier_attempts() {
        let dir = tempfile::tempdir().unwrap();
        let logs = JobLogs::new(dir.path().to_owned());
        let mut rows = LogRows::new(logs.clone(), 7, 3);
        let event = |index, status: Status| v1::StepProgress {
            index,
            status: status.into(),
            ..Default::default()
        };
        logs.append(JOB_LOG_STREAM, b"set up\n");
        logs.append(0, b"one\nop");
        assert!(rows.gather(vec![event(0, Status::Running)], false));
        assert_eq!(
            rows.waiting.iter().map(|row| &*row.content).collect::<Vec<_>>(),
            ["set up", "one"]
        );

        logs.append(0, b"en");
        let much = format!("{}\n{}", "é".repeat(50_000), "x\n".repeat(100_000));
        logs.append(2, much.as_bytes());
        let mut events = [0, 1, 2].map(|index| event(index, Status::Done)).to_vec();
        let (mut all, mut calls) = (Vec::new(), 0);
        loop {
            let is_all = rows.gather(std::mem::take(&mut events), true);
            assert!(
                rows.waiting.len() <= WAITING_BYTES_MAX / 64 + 1,
                "proxies refuse a large call"
            );
            all.extend(rows.waiting.iter().map(|row| row.content.clone()));
            rows.acknowledged(7 + all.len() as u64);
            calls += 1;
            if is_all {
                break;
            }
        }
        let ranges: Vec<_> = rows.steps.iter().map(|it| (it.log_index, it.log_length)).collect();
        assert_eq!(ranges, [(8, 2), (10, 0), (10, 100_002)]);
        assert_eq!((&*all[2], all[3..5].concat()), ("open", "é".repeat(50_000)));
        assert!(calls > 2, "not all of it waits at once");
    }
}
