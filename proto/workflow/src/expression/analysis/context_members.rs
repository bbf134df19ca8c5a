//! Statically finds the members of a context that a string's expressions read, such as `A` in
//! `secrets.A`.

use std::collections::BTreeSet;

use crate::expression::lexer::{Symbol, Token, TokenKind, lex};
use crate::expression::template::{ConditionText, Piece, condition_text, pieces};

/// A case-insensitive set of the members that are read from one context.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// True if any member may be read, as in `toJSON(secrets)` or `secrets[matrix.name]`.
    pub(crate) all: bool,
    /// Lowercase member names.
    pub(crate) named: BTreeSet<String>,
}

impl Members {
    pub fn has(&self, name: &str) -> bool {
        self.all || self.named.contains(name)
    }

    /// Adds the members of `context` that `text` reads. Set `is_condition` for an `if`, where
    /// `${{ }}` is optional. Malformed expressions are ignored, because they cannot be evaluated
    /// either.
    pub fn read(&mut self, text: &str, is_condition: bool, context: &str) {
        self.read_ignoring_property(None, text, is_condition, context);
    }

    /// Like `read`, but ignores accesses that read only the given `property` of a member.
    pub fn read_ignoring_property(
        &mut self,
        property: Option<&str>,
        text: &str,
        is_condition: bool,
        context: &str,
    ) {
        if is_condition && let Ok(ConditionText::Expression { source, .. }) = condition_text(text) {
            return self.read_expression(source, context, property);
        }
        for piece in pieces(text).unwrap_or_default() {
            if let Piece::Expression { source, .. } = piece {
                self.read_expression(source, context, property);
            }
        }
    }

    fn read_expression(&mut self, source: &str, context: &str, ignored_property: Option<&str>) {
        // Fast path: most expressions do not mention the context.
        if !source
            .as_bytes()
            .windows(context.len())
            .any(|at| at.eq_ignore_ascii_case(context.as_bytes()))
        {
            return;
        }
        let tokens = lex(source).unwrap_or_default();
        for (at, token) in tokens.iter().enumerate() {
            let is_property = at > 0 && is(&tokens[at - 1], Symbol::Dot);
            let is_it = token.kind == TokenKind::Word && token.text.eq_ignore_ascii_case(context);
            if is_property || !is_it {
                continue;
            }
            let (name, rest) = split_accessor(&tokens[at + 1..]);
            match name {
                _ if ignored_property.is_some()
                    && split_accessor(rest).0.as_deref() == ignored_property => {}
                Some(name) => drop(self.named.insert(name)),
                None => self.all = true,
            }
        }
    }
}

/// Parses a leading `.name`, `['name']` or `.*`. Returns the lowercase name, if any, and the
/// remaining tokens.
fn split_accessor(tokens: &[Token]) -> (Option<String>, &[Token]) {
    match tokens {
        [dot, word, rest @ ..] if is(dot, Symbol::Dot) => {
            ((word.kind == TokenKind::Word).then(|| word.text.to_lowercase()), rest)
        }
        [open, Token { kind: TokenKind::String(name), .. }, close, rest @ ..]
            if is(open, Symbol::OpenIndex) && is(close, Symbol::CloseIndex) =>
        {
            (Some(name.to_lowercase()), rest)
        }
        _ => (None, &[]),
    }
}

fn is(token: &Token, symbol: Symbol) -> bool {
    token.kind == TokenKind::Symbol(symbol)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_members_in_every_access_syntax() {
        for (text, want) in [
            ("secrets.A", ""),
            ("${{ secrets.A }}-${{ Secrets . b }}", "a b"),
            ("${{ secrets['C'] || secrets.D }}", "c d"),
            ("${{ steps.secrets.outputs.x }} ${{ 'secrets.E' }}", ""),
            ("${{ toJSON(secrets) }}", "all"),
            ("${{ secrets.* }}", "all"),
            ("${{ secrets[matrix.name] }}", "all"),
            ("${{ secrets['A' && 'B'] }}", "all"),
            ("${{ secrets.A", ""),
        ] {
            check(text, false, want);
        }
        check("secrets.A && !secrets['b']", true, "a b");
        check("${{ secrets.A }}", true, "a");
        check("${{ secrets.A }} x", true, "a");
    }

    fn check(text: &str, is_condition: bool, want: &str) {
        let mut members = Members::default();
        members.read(text, is_condition, "secrets");
        let named: Vec<&str> = members.named.iter().map(String::as_str).collect();
        let told = if members.all { "all".to_owned() } else { named.join(" ") };
        assert_eq!(told, want, "{text}");
    }
}
