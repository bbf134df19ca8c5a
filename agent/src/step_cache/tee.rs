//! Copies a step's output, so that a hit can replay it.

use crate::process::{OutputSink, Stream};

/// Maximum size of a stored log, in bytes.
pub(super) const LOG_BYTES_MAX: usize = 64 << 20;

/// Forwards a step's output, and records stdout and stderr as one log. The streams are merged by
/// whole lines, so that each workflow command still starts a line when the log is replayed.
pub(crate) struct Tee<'a> {
    onward: &'a mut dyn OutputSink,
    /// `None` if the log is too large.
    log: Option<Vec<u8>>,
    /// The unterminated last line of each stream.
    open: [Vec<u8>; 2],
}

impl<'a> Tee<'a> {
    pub(crate) fn new(onward: &'a mut dyn OutputSink) -> Self {
        Self { onward, log: Some(Vec::new()), open: Default::default() }
    }

    /// Returns the log, unless it is too large.
    pub(crate) fn finish(mut self) -> Option<Vec<u8>> {
        // Terminate each stream's last line, which may be an `add-mask` command that has to take
        // effect before the log is checked for secrets.
        for stream in [Stream::Out, Stream::Err] {
            if !self.open[stream as usize].is_empty() {
                self.write(stream, b"\n");
            }
        }
        self.log
    }
}

impl OutputSink for Tee<'_> {
    fn write(&mut self, stream: Stream, bytes: &[u8]) {
        self.onward.write(stream, bytes);
        let (Some(log), open) = (&mut self.log, &mut self.open[stream as usize]) else { return };
        let end =
            bytes.iter().rposition(|byte| matches!(byte, b'\n' | b'\r')).map_or(0, |it| it + 1);
        if end > 0 {
            log.append(open);
            log.extend(&bytes[..end]);
        }
        open.extend(&bytes[end..]);
        if log.len() + open.len() > LOG_BYTES_MAX {
            (self.log, self.open) = Default::default();
        }
    }

    fn flush(&mut self) {
        self.onward.flush();
    }

    fn show_open_lines(&mut self) {
        self.onward.show_open_lines();
    }
}
