//! Merges a step's stdout and stderr into one log.
//!
//! Lines are written once they are complete, so that the two streams do not mix within a line. An
//! incomplete line, such as a progress bar, is written after a short delay. Output from the other
//! stream then starts on a new line.
//!
//! Secrets are masked twice. Each stream is masked separately, because the other stream may
//! interrupt a secret. The merged output is masked again, because parts from both streams could
//! combine into a secret.

use super::workflow_commands::LINE_ENDS;
use crate::logs::JobLogs;
use crate::mask::{MaskStream, Secrets};
use crate::process::{OUTPUT_READS_MAX, Stream};

/// Maximum length in bytes of an incomplete line that is buffered.
const WAITING_BYTES_MAX: usize = 64 << 10;

/// Maximum number of bytes buffered between flushes: a full pipe for each read in one polling
/// round, plus one earlier line.
const UNMASKED_BYTES_MAX: usize = (OUTPUT_READS_MAX + 1) * WAITING_BYTES_MAX;

#[derive(Debug)]
pub(crate) struct MergedLog {
    secrets: Secrets,
    buffers: [StreamBuffer; 2],
    /// The stream that wrote the log's last line, if that line is incomplete.
    open: Option<Stream>,
    merged_mask: MaskStream,
    logs: JobLogs,
    stream: u32,
}

#[derive(Debug)]
struct StreamBuffer {
    /// Output that has not been masked yet. Masking waits until both streams have been read,
    /// because the other stream may register a secret that appears here.
    unmasked: String,
    /// True if the stream's last output ended with a newline. A carriage return does not count.
    at_line_start: bool,
    mask: MaskStream,
    /// Masked output whose last line is incomplete.
    waiting: Vec<u8>,
}

impl MergedLog {
    pub(crate) fn new(logs: JobLogs, stream: u32, secrets: Secrets) -> Self {
        let mask = || MaskStream::new(secrets.clone());
        let half = || StreamBuffer {
            unmasked: String::new(),
            at_line_start: true,
            mask: mask(),
            waiting: Vec::new(),
        };
        let (buffers, merged_mask) = ([half(), half()], mask());
        Self { secrets, buffers, open: None, merged_mask, logs, stream }
    }

    /// Buffers text from one stream until the next flush.
    pub(crate) fn text(&mut self, stream: Stream, text: &str) {
        let half = &mut self.buffers[stream as usize];
        half.unmasked.push_str(text);
        half.at_line_start = text.ends_with('\n');
        if half.unmasked.len() > UNMASKED_BYTES_MAX {
            self.flush();
        }
    }

    /// Ensures that the stream's next output starts a new line. This is needed after a workflow
    /// command is removed from the output, because the preceding text may end with only a carriage
    /// return.
    pub(crate) fn begin_line(&mut self, stream: Stream) {
        if !self.buffers[stream as usize].at_line_start {
            self.text(stream, "\n");
        }
    }

    /// Writes all complete lines to the log.
    pub(crate) fn flush(&mut self) {
        self.write(false);
    }

    /// Writes a runner message on its own line, after all buffered output.
    pub(crate) fn runner_line(&mut self, line: &str) {
        self.write(true);
        let mut out = Vec::new();
        self.end_line(&mut out);
        out.extend_from_slice(self.secrets.mask(line).as_bytes());
        out.push(b'\n');
        self.append(&out);
    }

    /// Writes all buffered output, including incomplete lines.
    pub(crate) fn show_open_lines(&mut self) {
        self.write(true);
    }

    /// Flushes everything at the end of the step.
    pub(crate) fn finish(mut self) {
        self.write(true);
        for half in &mut self.buffers {
            half.mask.finish(&mut half.waiting);
        }
        self.write(true);
        let mut out = Vec::new();
        self.merged_mask.finish(&mut out);
        self.logs.append(self.stream, &out);
    }

    fn write(&mut self, open_lines: bool) {
        let mut out = Vec::new();
        for stream in [Stream::Out, Stream::Err] {
            let half = &mut self.buffers[stream as usize];
            half.mask.push(half.unmasked.as_bytes(), &mut half.waiting);
            half.unmasked.clear();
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
        if self.secrets.is_withholding_output() {
            return;
        }
        let mut out = Vec::with_capacity(text.len());
        self.merged_mask.push(text, &mut out);
        self.logs.append(self.stream, &out);
    }
}
