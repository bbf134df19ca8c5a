//! Records a simulation's events as a hash, for comparing replays, and optionally as text, for
//! debugging.

use std::collections::VecDeque;

use crate::event_queue::Us;

/// Number of most recent trace lines to keep.
const LINES_MAX: usize = 120;

/// Trace lines are truncated to this many bytes.
const LINE_BYTES_MAX: usize = 220;

/// The event trace of one simulation.
#[derive(Debug)]
pub(crate) struct Trace {
    hash: u64,
    recent_lines: Option<VecDeque<String>>,
}

impl Trace {
    /// Creates an empty trace. Text lines are kept only if `tell` is true.
    pub(crate) fn new(tell: bool) -> Self {
        Self { hash: 0xcbf2_9ce4_8422_2325, recent_lines: tell.then(VecDeque::new) }
    }

    /// Mixes `number` into the hash.
    pub(crate) const fn hash_in(&mut self, number: u64) {
        self.hash = (self.hash.rotate_left(5) ^ number).wrapping_mul(0x0100_0000_01b3);
    }

    /// Appends a text line to the trace. `line` is not called if text tracing is off.
    pub(crate) fn log(&mut self, now: Us, line: impl FnOnce() -> String) {
        if let Some(told) = &mut self.recent_lines {
            if told.len() == LINES_MAX {
                told.pop_front();
            }
            let mut line = line();
            let end = (0..=LINE_BYTES_MAX.min(line.len())).rfind(|at| line.is_char_boundary(*at));
            line.truncate(end.unwrap_or(0));
            told.push_back(format!("{:>10.3} ms  {line}", now as f64 / 1000.0));
        }
    }

    pub(crate) const fn hash(&self) -> u64 {
        self.hash
    }

    pub(crate) fn lines(self) -> Vec<String> {
        self.recent_lines.map(Vec::from).unwrap_or_default()
    }
}
