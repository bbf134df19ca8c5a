//! Splits streamed log output into lines, and prefixes each line with its job's name.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::escape_sequences::{last_drawn, split_marker};

/// Maximum size of a buffered unfinished line, in bytes. Longer lines are printed in parts, so that
/// output without newlines still appears.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Maximum time that an unfinished line is buffered. A prompt without a newline can explain why a
/// job hangs.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of characters shown from a line whose start was not read.
const TRUNCATED_LINE_CHARS_MAX: usize = 400;

/// Buffers the unfinished line of each log stream of each job.
#[derive(Debug, Default)]
pub struct LineBuffer {
    /// The unfinished lines by (job, stream). `None` means that the line was flushed before its
    /// newline arrived.
    unfinished: BTreeMap<(u64, u32), Option<Vec<u8>>>,
    /// For each job with buffered output, the time since which none of its lines has been printed.
    since: BTreeMap<u64, Instant>,
}

impl LineBuffer {
    /// Appends log bytes, and returns the completed lines with `prefix` added.
    pub fn push(&mut self, prefix: &str, job: u64, stream: u32, data: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(data.len() + prefix.len() + 4);
        if !self.unfinished.contains_key(&(job, stream)) {
            // A new step has started, so flush the unfinished lines of the job's earlier steps.
            self.end_lines(&mut out, prefix, job);
        }
        let held = self.unfinished.entry((job, stream)).or_insert_with(|| Some(Vec::new()));
        let late_end = data.strip_prefix(b"\n").or(data.strip_prefix(b"\r\n"));
        let mut rest = late_end.filter(|_| held.is_none()).unwrap_or(data);
        let held = held.get_or_insert_default();
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            held.extend_from_slice(&rest[..end]);
            write_line(&mut out, prefix, held);
            held.clear();
            rest = &rest[end + 1..];
        }
        held.extend_from_slice(rest);
        if held.len() > LINE_BYTES_MAX {
            write_line(&mut out, prefix, held);
            held.clear();
        }
        if !out.is_empty() {
            self.since.remove(&job);
        }
        if !held.is_empty() {
            self.since.entry(job).or_insert_with(Instant::now);
        }
        out
    }

    /// Flushes the unfinished lines that have been buffered for longer than `FLUSH_TIMEOUT`.
    pub fn flush_overdue(&mut self, now: Instant, prefix_of: impl Fn(u64) -> String) -> Vec<u8> {
        let (mut out, mut late) = (Vec::new(), self.since.clone());
        late.retain(|_, since| now.saturating_duration_since(*since) > FLUSH_TIMEOUT);
        for job in late.into_keys() {
            self.since.remove(&job);
            self.end_lines(&mut out, &prefix_of(job), job);
        }
        out
    }

    /// Flushes the job's unfinished lines and discards its buffers.
    pub fn finish(&mut self, prefix: &str, job: u64) -> Vec<u8> {
        let mut out = Vec::new();
        self.end_lines(&mut out, prefix, job);
        self.unfinished.retain(|(of, _), _| *of != job);
        self.since.remove(&job);
        out
    }

    fn end_lines(&mut self, out: &mut Vec<u8>, prefix: &str, job: u64) {
        for (_, held) in self.unfinished.range_mut((job, 0)..=(job, u32::MAX)) {
            if let Some(line) = held.take_if(|it| !it.is_empty()) {
                write_line(out, prefix, &line);
            }
        }
    }
}

fn write_line(out: &mut Vec<u8>, prefix: &str, line: &[u8]) {
    if let Some((word, rest)) = split_marker(&last_drawn(line)) {
        for part in [prefix.as_bytes(), b" | ", word.as_bytes(), rest, b"\n"] {
            out.extend_from_slice(part);
        }
    }
}

/// Returns the last `lines_max` lines of `bytes`, and whether earlier output was omitted. `whole`
/// is true if `bytes` starts at the beginning of the log.
pub fn tail(bytes: &[u8], lines_max: usize, whole: bool) -> (String, bool) {
    let text = String::from_utf8_lossy(bytes);
    let lines: Vec<&str> = text.lines().collect();
    let from = lines.len().saturating_sub(lines_max);
    let drawn = |(at, line): (usize, &&str)| {
        let drawn = String::from_utf8_lossy(&last_drawn(line.as_bytes())).into_owned();
        // The first line of a partial log is truncated, unless a carriage return redrew the line.
        match at == 0 && !whole && !line.contains('\r') {
            true => {
                let begin = drawn
                    .char_indices()
                    .nth_back(TRUNCATED_LINE_CHARS_MAX - 1)
                    .map_or(0, |it| it.0);
                format!("…{}\n", &drawn[begin..])
            }
            false => drawn + "\n",
        }
    };
    (lines.iter().enumerate().skip(from).map(drawn).collect(), from > 0 || !whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_two_jobs_never_mix() {
        let mut lines = LineBuffer::default();
        assert_eq!(lines.push("a", 1, 0, b"one\r\ntw"), b"a | one\n");
        assert_eq!(lines.push("b", 2, 0, b"x\ny"), b"b | x\n");
        assert_eq!(lines.push("a", 1, 0, b"o\n\n"), b"a | two\na | \n");
        assert_eq!(lines.finish("a", 1), b"");
        assert_eq!(lines.finish("b", 2), b"b | y\n");
    }

    #[test]
    fn a_line_that_a_step_leaves_unfinished_comes_before_those_of_the_next() {
        let mut lines = LineBuffer::default();
        assert_eq!(lines.push("a", 1, 0, b"1.2.3"), b"");
        assert_eq!(lines.push("a", 1, 1, b"second\nthi"), b"a | 1.2.3\na | second\n");
        assert_eq!(lines.push("a", 1, 0, b"late\n"), b"a | late\n");
        assert_eq!(lines.finish("a", 1), b"a | thi\n");
    }

    #[test]
    fn late_newline_after_timed_flush_prints_no_empty_line() {
        let mut lines = LineBuffer::default();
        lines.push("a", 1, 0, b"wait...");
        let later = Instant::now() + 2 * FLUSH_TIMEOUT;
        assert_eq!(lines.flush_overdue(later, |_| "a".to_owned()), b"a | wait...\n");
        assert_eq!(lines.push("a", 1, 0, b"\n\ndone\n"), b"a | \na | done\n");
    }

    #[test]
    fn job_output_cannot_move_the_cursor() {
        let mut lines = LineBuffer::default();
        let drawn = b"10%\r\x1b[2K100%\x1b[?25h\r\r\n\x1b[1;31mred\x1b[0m\n";
        assert_eq!(lines.push("a", 1, 0, drawn), b"a | 100%\na | \x1b[1;31mred\x1b[0m\n");
    }

    #[test]
    fn markers_are_replaced_regardless_of_chunk_boundaries() {
        let log = b"##[group]Build\n##[warning]old\n##[endgroup]\r\n##[endgroup]Build\n##[other]a ##[error]b\n";
        for size in 1..=log.len() {
            let mut lines = LineBuffer::default();
            let shown = Vec::from_iter(log.chunks(size).flat_map(|it| lines.push("a", 1, 0, it)));
            let want = "a | ▸ Build\na | warning: old\na | ##[other]a ##[error]b\n";
            assert_eq!(String::from_utf8_lossy(&shown), want, "in parts of {size}");
        }
    }

    #[test]
    fn a_line_without_end_is_shown_in_parts() {
        let mut lines = LineBuffer::default();
        let part = vec![b'x'; LINE_BYTES_MAX + 1];
        assert_eq!(lines.push("a", 1, 0, &part).len(), part.len() + 5);
        assert_eq!(lines.finish("a", 1), b"");
    }

    #[test]
    fn prompt_without_newline_is_flushed_after_a_timeout() {
        let (mut lines, began) = (LineBuffer::default(), Instant::now());
        assert_eq!(lines.push("a", 1, 0, b"start\nGo on? "), b"a | start\n");
        let mut at = |now| lines.flush_overdue(now, |_| "a".to_owned());
        assert_eq!(at(began), b"");
        assert_eq!(at(Instant::now() + 2 * FLUSH_TIMEOUT), b"a | Go on? \n");
        assert_eq!(at(Instant::now() + 4 * FLUSH_TIMEOUT), b"");
    }

    #[test]
    fn tail_returns_last_lines_and_shortens_a_truncated_line() {
        assert_eq!(tail(b"a\nb\nc\n", 2, true), ("b\nc\n".to_owned(), true));
        assert_eq!(tail(b"a\nb", 2, true), ("a\nb\n".to_owned(), false));
        assert_eq!(tail(b"alf\nb\n", 1, false), ("b\n".to_owned(), true));
        assert_eq!(tail(b"%\r9%: full\nb\n", 2, false).0, "9%: full\nb\n");
        let end = "é".repeat(TRUNCATED_LINE_CHARS_MAX);
        assert_eq!(tail(format!("more{end}\nb").as_bytes(), 2, false).0, format!("…{end}\nb\n"));
        assert_eq!(tail(b"1%\r9%\x1b[2J\n", 2, true), ("9%\n".to_owned(), false));
        assert_eq!(tail(b"", 2, true), (String::new(), false));
    }
}
