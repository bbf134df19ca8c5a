//! One log of a step's two streams.
//!
//! A line goes into the log when it is whole, so that lines of the two do not run into each
//! other. One that stays open, such as a progress bar, is shown after a moment all the same; if
//! the other stream speaks then, it begins a new line.
//!
//! Masked twice: each stream for itself, for the other one may speak in the middle of a secret,
//! and what comes of both, for together they might make one.

use super::commands::LINE_ENDS;
use crate::logs::JobLogs;
use crate::mask::{MaskStream, Secrets};
use crate::process::{OUTPUT_READS_MAX, Stream};

/// Longest line that waits for its end, bytes.
const WAITING_BYTES_MAX: usize = 64 << 10;

/// Most that waits for a flush, bytes: a full pipe for each read of a turn, and a line from before.
const SAID_BYTES_MAX: usize = (OUTPUT_READS_MAX + 1) * WAITING_BYTES_MAX;

#[derive(Debug)]
pub(super) struct MergedLog {
    secrets: Secrets,
    halves: [Half; 2],
    /// Whose line the log's last one is, where that is open.
    open: Option<Stream>,
    whole: MaskStream,
    logs: JobLogs,
    stream: u32,
}

#[derive(Debug)]
struct Half {
    /// As it came. Not masked before the other stream had its say, too: it may have named a
    /// secret that is in here.
    said: String,
    /// What it said last ended its line, and not with a carriage return.
    fresh: bool,
    mask: MaskStream,
    /// Masked; its last line is open.
    waiting: Vec<u8>,
}

impl MergedLog {
    pub(super) fn new(logs: JobLogs, stream: u32, secrets: Secrets) -> Self {
        let mask = || MaskStream::new(secrets.clone());
        let half = || Half { said: String::new(), fresh: true, mask: mask(), waiting: Vec::new() };
        let (halves, whole) = ([half(), half()], mask());
        Self { secrets, halves, open: None, whole, logs, stream }
    }

    /// Takes text of one stream, to be written with the next flush.
    pub(super) fn text(&mut self, stream: Stream, text: &str) {
        let half = &mut self.halves[stream as usize];
        half.said.push_str(text);
        half.fresh = text.ends_with('\n');
        if half.said.len() > SAID_BYTES_MAX {
            self.flush();
        }
    }

    /// What follows of this stream begins a line: a command stood there, after a carriage return
    /// perhaps.
    pub(super) fn begin_line(&mut self, stream: Stream) {
        if !self.halves[stream as usize].fresh {
            self.text(stream, "\n");
        }
    }

    /// Writes what is whole.
    pub(super) fn flush(&mut self) {
        self.write(false);
    }

    /// Writes a line that neither stream said, after all that they did.
    pub(super) fn own_line(&mut self, line: &str) {
        self.write(true);
        let mut out = Vec::new();
        self.end_line(&mut out);
        out.extend_from_slice(self.secrets.mask(line).as_bytes());
        out.push(b'\n');
        self.append(&out);
    }

    /// Writes open lines, too.
    pub(super) fn show_open_lines(&mut self) {
        self.write(true);
    }

    /// Nothing follows.
    pub(super) fn finish(mut self) {
        self.write(true);
        for half in &mut self.halves {
            half.mask.finish(&mut half.waiting);
        }
        self.write(true);
        let mut out = Vec::new();
        self.whole.finish(&mut out);
        self.logs.append(self.stream, &out);
    }

    fn write(&mut self, open_lines: bool) {
        let mut out = Vec::new();
        for stream in [Stream::Out, Stream::Err] {
            let half = &mut self.halves[stream as usize];
            half.mask.push(half.said.as_bytes(), &mut half.waiting);
            half.said.clear();
            let is_end = |byte: &u8| LINE_ENDS.contains(&char::from(*byte));
            let end = if open_lines
                || self.open == Some(stream)
                || half.waiting.len() > WAITING_BYTES_MAX
            {
                half.waiting.len()
            } else {
                half.waiting.iter().rposition(is_end).map_or(0, |at| at + 1)
            };
            if end == 0 {
                continue;
            }
            let text: Vec<u8> = half.waiting.drain(..end).collect();
            if self.open != Some(stream) {
                self.end_line(&mut out);
            }
            self.open = (!text.ends_with(b"\n")).then_some(stream);
            out.extend_from_slice(&text);
        }
        self.append(&out);
    }

    fn end_line(&mut self, out: &mut Vec<u8>) {
        if self.open.take().is_some() {
            out.push(b'\n');
        }
    }

    fn append(&mut self, text: &[u8]) {
        if self.secrets.withhold() {
            return;
        }
        let mut out = Vec::with_capacity(text.len());
        self.whole.push(text, &mut out);
        self.logs.append(self.stream, &out);
    }
}
