//! The bound on what one evaluation may take of memory.

use std::cell::Cell;

use super::error::ExpressionError;

/// Bytes that the results of one evaluation may take at once. Counted as .NET
/// counts them, two bytes a character, so that what GitHub refuses is refused here.
#[derive(Debug)]
pub(super) struct Memory {
    max: usize,
    pub(super) live: Cell<usize>,
}

impl Memory {
    pub(super) fn new(max: usize) -> Self {
        Self { max, live: Cell::new(0) }
    }

    /// Whether a text under construction still has room.
    pub(super) fn check_text(&self, text: &str) -> Result<(), ExpressionError> {
        // Bytes are at most twice too few for what is not ASCII, which a bound may be.
        self.check(text.len().saturating_mul(2))
    }

    pub(super) fn check(&self, more: usize) -> Result<(), ExpressionError> {
        if self.live.get().saturating_add(more) > self.max {
            return Err(ExpressionError::evaluation(
                "The maximum allowed memory size was exceeded",
            ));
        }
        Ok(())
    }
}
