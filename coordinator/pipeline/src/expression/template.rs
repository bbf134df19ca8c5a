//! Text with `${{ }}` in it.

use super::error::{ErrorKind, ExpressionError};

/// Error messages for which the parser has a hint.
pub(crate) const UNCLOSED: &str = "`${{` has no closing `}}`";
pub(crate) const EMPTY: &str = "nothing between `${{` and `}}`";

/// A piece of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Piece<'a> {
    Text(&'a str),
    /// What stands between `${{` and `}}`; `start` is its offset in the text, in characters.
    Expression {
        source: &'a str,
        start: usize,
    },
}

/// Whether the text holds an expression.
pub(crate) fn has_expression(text: &str) -> bool {
    text.contains("${{")
}

/// The key that stands for the members of its value.
pub(crate) const INSERT: &str = "${{ insert }}";

/// Whether the key is [`INSERT`], in whatever spacing.
pub(crate) fn is_insert(key: &str) -> bool {
    let inner = key.trim().strip_prefix("${{").and_then(|rest| rest.strip_suffix("}}"));
    inner.is_some_and(|inner| inner.trim() == "insert")
}

/// Cuts a text at its expressions. Empty pieces of text are left out.
///
/// # Errors
///
/// An expression has no `}}`, or nothing in it.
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

/// Whether the text is one expression and nothing else, or too broken to tell.
pub(crate) fn may_be_lone(text: &str) -> bool {
    matches!(pieces(text).as_deref(), Ok([Piece::Expression { .. }]) | Err(_))
}

/// Where `}}` is that no string holds. A doubled quote closes and opens again,
/// which comes to the same.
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

/// What an `if:` says: the expression in it, where it starts, and whether it is
/// text mixed with expressions, which is always a string and so hardly ever meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConditionText<'a> {
    /// Nothing: `success()`.
    Empty,
    Expression {
        source: &'a str,
        start: usize,
    },
    Mixed,
}

/// Reads the text of an `if:`.
pub(crate) fn condition_text(text: &str) -> Result<ConditionText<'_>, ExpressionError> {
    let trimmed = text.trim();
    if trimmed.is_empty() {
        return Ok(ConditionText::Empty);
    }
    if !has_expression(trimmed) {
        let leading = text.chars().take_while(|c| c.is_whitespace()).count();
        return Ok(ConditionText::Expression { source: trimmed, start: leading });
    }
    // Not trimmed: a line's end after `}}`, as behind `if: |`, is text as well.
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
