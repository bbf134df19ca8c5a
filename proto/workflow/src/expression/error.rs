//! Errors from lexing, parsing and evaluating expressions.

use std::fmt;

/// The phase in which an expression failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    Lexing,
    Parsing,
    Evaluation,
}

impl ErrorKind {
    /// The name of the phase in JSON output.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Lexing => "lexing",
            Self::Parsing => "parsing",
            Self::Evaluation => "evaluation",
        }
    }
}

/// An invalid or failed expression. The cause is always a mistake in the workflow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpressionError {
    pub kind: ErrorKind,
    /// 0-based character offset of the error in the input string. Evaluation errors point at the
    /// start of the expression.
    pub offset: usize,
    /// The error message, without a position.
    pub message: String,
    /// The expression, without `${{ }}`.
    pub expression: String,
    /// Like [`Self::offset`], but relative to the start of [`Self::expression`].
    pub position: usize,
}

impl ExpressionError {
    pub(crate) fn new(kind: ErrorKind, position: usize, message: impl Into<String>) -> Self {
        let (message, expression) = (message.into(), String::new());
        Self { kind, offset: position, message, expression, position }
    }

    pub(crate) fn evaluation(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Evaluation, 0, message)
    }

    /// Attaches the failing expression and its start offset in the input string.
    pub(crate) fn within(mut self, expression: &str, start: usize) -> Self {
        expression.clone_into(&mut self.expression);
        self.offset = self.position + start;
        self
    }
}

impl fmt::Display for ExpressionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        match self.kind {
            ErrorKind::Evaluation => Ok(()),
            ErrorKind::Lexing | ErrorKind::Parsing => write!(
                f,
                ". Located at position {} within expression: {}",
                self.position + 1,
                self.expression
            ),
        }
    }
}

impl std::error::Error for ExpressionError {}
