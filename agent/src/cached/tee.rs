//! What a cached step says, on its way to the log and to its result.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use steading_base::io_error;
use steading_model::limits;

use super::CachedError;
use crate::process::{OutputSink, Stream};

/// Longest line of the log that is kept whole, bytes: above the largest command.
const LINE_BYTES_MAX: usize = 4 << 20;

/// Keeps what it passes on, as one stream of whole lines: played back, each begins where it
/// did, and commands are commands again.
pub(super) struct Tee<'a> {
    file: BufWriter<File>,
    kept: u64,
    /// Something was too much to be kept.
    pub is_cut: bool,
    failed: bool,
    /// Lines of each stream that are still open.
    open: [Vec<u8>; 2],
    onward: &'a mut dyn OutputSink,
}

impl<'a> Tee<'a> {
    pub(super) fn new(file: &Path, onward: &'a mut dyn OutputSink) -> Result<Self, CachedError> {
        let open = File::create(file).map_err(io_error("create", file))?;
        let file = BufWriter::new(open);
        Ok(Self { file, kept: 0, is_cut: false, failed: false, open: Default::default(), onward })
    }

    /// Nothing follows.
    pub(super) fn finish(&mut self) -> std::io::Result<()> {
        let [mut out, err] = std::mem::take(&mut self.open);
        // A command that masks something may be the last thing that is said.
        for (stream, line) in [(Stream::Out, &out), (Stream::Err, &err)] {
            if !line.is_empty() {
                self.onward.write(stream, b"\n");
            }
        }
        if !out.is_empty() && !err.is_empty() {
            out.push(b'\n');
        }
        self.keep(&out);
        self.keep(&err);
        self.file.flush()
    }

    fn keep(&mut self, lines: &[u8]) {
        // Whole lines again, for half a secret is none that is known.
        if self.kept + lines.len() as u64 > limits::STEP_LOG_BYTES_MAX {
            self.kept = limits::STEP_LOG_BYTES_MAX;
            self.is_cut = true;
            return;
        }
        self.kept += lines.len() as u64;
        if !self.failed && self.file.write_all(lines).is_err() {
            // The flush at the end tells.
            self.failed = true;
        }
    }
}

impl OutputSink for Tee<'_> {
    fn write(&mut self, stream: Stream, bytes: &[u8]) {
        self.onward.write(stream, bytes);
        let mut lines = std::mem::take(&mut self.open[stream as usize]);
        lines.extend_from_slice(bytes);
        // A line without an end must not fill the memory.
        let end = match lines.iter().rposition(|byte| matches!(byte, b'\n' | b'\r')) {
            Some(at) => at + 1,
            None if lines.len() > LINE_BYTES_MAX => lines.len(),
            None => 0,
        };
        self.keep(&lines[..end]);
        lines.drain(..end);
        self.open[stream as usize] = lines;
    }

    fn flush(&mut self) {
        self.onward.flush();
    }

    fn show_open_lines(&mut self) {
        self.onward.show_open_lines();
    }
}
