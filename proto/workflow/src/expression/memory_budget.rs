//! Limits the memory that one expression evaluation may use.

use std::cell::Cell;

use super::error::ExpressionError;

/// Tracks the bytes held by an evaluation's live values. Sizes are counted as in .NET, at two bytes
/// per character, so that the limit rejects the same expressions as GitHub does.
#[derive(Debug)]
pub(super) struct MemoryBudget {
    max: usize,
    pub(super) live: Cell<usize>,
}

impl MemoryBudget {
    pub(super) fn new(max: usize) -> Self {
        Self { max, live: Cell::new(0) }
    }

    /// Checks that a string under construction is still within the limit.
    pub(super) fn check_text(&self, text: &str) -> Result<(), ExpressionError> {
        // Doubling the UTF-8 length is exact only for ASCII, but an estimate is good enough for a
        // limit.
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
