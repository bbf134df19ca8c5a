//! Splits strings into literal text and `${{ }}` expressions.

use super::error::{ErrorKind, ExpressionError};

/// The workflow parser adds a hint to this error message and to `EMPTY`.
pub(crate) const UNCLOSED: &str = "`${{` has no closing `}}`";
pub(crate) const EMPTY: &str = "nothing between `${{` and `}}`";

/// A segment of a template string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Piece<'a> {
    Text(&'a str),
    /// The source between `${{` and `}}`. `start` is its character offset in the template.
    Expression {
        source: &'a str,
        start: usize,
    },
}

pub fn has_expression(text: &str) -> bool {
    text.contains("${{")
}

/// A mapping key that is replaced by the members of its value.
pub(crate) const INSERT: &str = "${{ insert }}";

/// Whether `key` is [`INSERT`], ignoring whitespace.
pub fn is_insert(key: &str) -> bool {
    let inner = key.trim().strip_prefix("${{").and_then(|rest| rest.strip_suffix("}}"));
    inner.is_some_and(|inner| inner.trim() == "insert")
}

/// Splits a template into literal text and expressions, omitting empty text segments.
///
/// # Errors
///
/// Fails if an expression is empty or has no closing `}}`.
pub(crate) fn pieces(text: &str) -> Result<Vec<Piece<'_>>, ExpressionError> {
    let mut pieces = Vec::new();
    let (mut rest, mut before) = (text, 0);
    while let Some(at) = rest.find("${{") {
        if at > 0 {
            pieces.push(Piece::Text(&rest[..at]));
        }
        let start = before + rest[..at].chars().count() + 3;
        let body = &rest[at + 3..];
        let Some(end) = end_of_expression(body) else {
            return Err(ExpressionError::new(ErrorKind::Lexing, start - 3, UNCLOSED));
        };
        let source = &body[..end];
        if source.trim().is_empty() {
            return Err(ExpressionError::new(ErrorKind::Parsing, start - 3, EMPTY));
        }
        pieces.push(Piece::Expression { source, start });
        before = start + source.chars().count() + 2;
        rest = &body[end + 2..];
    }
    if !rest.is_empty() {
        pieces.push(Piece::Text(rest));
    }
    Ok(pieces)
}

/// Whether `text` consists of exactly one expression. Also true if `text` is malformed.
pub(crate) fn may_be_single_expression(text: &str) -> bool {
    matches!(pieces(text).as_deref(), Ok([Piece::Expression { .. }]) | Err(_))
}

/// Finds the first `}}` outside a string literal. An escaped quote (`''`) toggles the state twice,
/// so it needs no special handling.
fn end_of_expression(body: &str) -> Option<usize> {
    let mut in_string = false;
    for (at, byte) in body.bytes().enumerate() {
        match byte {
            b'\'' => in_string = !in_string,
            b'}' if !in_string && body[at..].starts_with("}}") => return Some(at),
            _ => (),
        }
    }
    None
}

/// The form of an `if:` condition. `Mixed` combines text with expressions. Such a condition always
/// evaluates to a string, so it is almost always a mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConditionText<'a> {
    /// A blank condition, which means `success()`.
    Empty,
    Expression {
        source: &'a str,
        start: usize,
    },
    Mixed,
}

/// Classifies the text of an `if:` condition.
pub(crate) fn condition_text(text: &str) -> Result<ConditionText<'_>, ExpressionError> {
    let trimmed = text.trim();
    if trimmed.is_empty() {
        return Ok(ConditionText::Empty);
    }
    if !has_expression(trimmed) {
        let leading = text.chars().take_while(|c| c.is_whitespace()).count();
        return Ok(ConditionText::Expression { source: trimmed, start: leading });
    }
    // Use the untrimmed text. A newline after `}}`, as produced by `if: |`, counts as literal text.
    match pieces(text)?.as_slice() {
        // GitHub's runner 2.324.0 unwraps a lone string literal and evaluates its text as the
        // condition, so `${{ '1 == 2' }}` is false.
        [Piece::Expression { source, start }] => Ok(match Vec::from_iter(source.split('\''))[..] {
            [before, source, behind] if before.trim().is_empty() && behind.trim().is_empty() => {
                let start = start + before.chars().count() + 1;
                match source.trim() {
                    "" => ConditionText::Empty,
                    _ => ConditionText::Expression { source, start },
                }
            }
            _ => ConditionText::Expression { source, start: *start },
        }),
        _ => Ok(ConditionText::Mixed),
    }
}
