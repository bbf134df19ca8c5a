//! Splits an expression into tokens.

use super::error::{ErrorKind, ExpressionError};
use super::number;

/// Maximum length of an expression in characters, as on GitHub.
pub(crate) const LENGTH_MAX: usize = 21_000;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Symbol {
    OpenGroup,
    CloseGroup,
    OpenIndex,
    CloseIndex,
    Comma,
    Dot,
    Star,
    Not,
    And,
    Or,
    Compare(Comparison),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Comparison {
    /// Whether the operator is `==` or `!=`, which have lower precedence than the other
    /// comparisons.
    pub(super) const fn is_equality(self) -> bool {
        matches!(self, Self::Equal | Self::NotEqual)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum TokenKind {
    Symbol(Symbol),
    Null,
    Bool(bool),
    Number(f64),
    String(String),
    /// The name of a context, a function or (after a dot) a property.
    Word,
}

#[derive(Clone, Debug)]
pub(super) struct Token {
    pub(super) kind: TokenKind,
    /// The token's source text.
    pub(super) text: String,
    /// 0-based character offset in the expression.
    pub(super) position: usize,
}

/// Splits the expression into tokens. Lexing finishes before parsing starts, so a lexing error is
/// always reported ahead of a syntax error.
pub(super) fn lex(expression: &str) -> Result<Vec<Token>, ExpressionError> {
    let chars: Vec<char> = expression.chars().collect();
    if chars.len() > LENGTH_MAX {
        let message = format!("Exceeded max expression length {LENGTH_MAX}");
        return Err(ExpressionError::new(ErrorKind::Lexing, 0, message));
    }
    let mut lexer = Lexer { chars: &chars, at: 0, tokens: Vec::new() };
    while let Some(&c) = lexer.chars.get(lexer.at) {
        if c.is_whitespace() {
            lexer.at += 1;
        } else {
            lexer.token(c)?;
        }
    }
    Ok(lexer.tokens)
}

struct Lexer<'a> {
    chars: &'a [char],
    at: usize,
    tokens: Vec<Token>,
}

impl Lexer<'_> {
    fn token(&mut self, c: char) -> Result<(), ExpressionError> {
        if let Some((symbol, length)) = self.symbol(c) {
            self.push(TokenKind::Symbol(symbol), self.at + length);
            return Ok(());
        }
        match c {
            '\'' => self.string(),
            '.' | '-' | '+' | '0'..='9' => self.number(),
            _ => self.word(),
        }
    }

    /// Returns the symbol at the current position, and its length.
    fn symbol(&self, c: char) -> Option<(Symbol, usize)> {
        let next = self.chars.get(self.at + 1).copied();
        let found = match (c, next) {
            ('(', _) => (Symbol::OpenGroup, 1),
            (')', _) => (Symbol::CloseGroup, 1),
            ('[', _) => (Symbol::OpenIndex, 1),
            (']', _) => (Symbol::CloseIndex, 1),
            (',', _) => (Symbol::Comma, 1),
            ('*', _) => (Symbol::Star, 1),
            ('.', _) if self.can_be_followed_by_a_dot() => (Symbol::Dot, 1),
            ('!', Some('=')) => (Symbol::Compare(Comparison::NotEqual), 2),
            ('!', _) => (Symbol::Not, 1),
            ('=', Some('=')) => (Symbol::Compare(Comparison::Equal), 2),
            ('<', Some('=')) => (Symbol::Compare(Comparison::LessOrEqual), 2),
            ('<', _) => (Symbol::Compare(Comparison::Less), 1),
            ('>', Some('=')) => (Symbol::Compare(Comparison::GreaterOrEqual), 2),
            ('>', _) => (Symbol::Compare(Comparison::Greater), 1),
            ('&', Some('&')) => (Symbol::And, 2),
            ('|', Some('|')) => (Symbol::Or, 2),
            _ => return None,
        };
        Some(found)
    }

    /// Whether a dot after the previous token is a property access. Otherwise the dot starts a
    /// number.
    fn can_be_followed_by_a_dot(&self) -> bool {
        match self.tokens.last().map(|token| &token.kind) {
            Some(TokenKind::Word) => true,
            Some(TokenKind::Symbol(symbol)) => {
                matches!(symbol, Symbol::CloseGroup | Symbol::CloseIndex | Symbol::Star)
            }
            _ => false,
        }
    }

    fn string(&mut self) -> Result<(), ExpressionError> {
        let mut value = String::new();
        let mut end = self.at + 1;
        loop {
            match (self.chars.get(end), self.chars.get(end + 1)) {
                (Some('\''), Some('\'')) => {
                    value.push('\'');
                    end += 2;
                }
                (Some('\''), _) => break,
                (Some(&c), _) => {
                    value.push(c);
                    end += 1;
                }
                (None, _) => return Err(self.unexpected(end)),
            }
        }
        self.push(TokenKind::String(value), end + 1);
        Ok(())
    }

    fn number(&mut self) -> Result<(), ExpressionError> {
        let end = self.end(|c| c == '.' || !is_boundary(c));
        let value = number::from_text(&self.text(end));
        if value.is_nan() {
            return Err(self.unexpected(end));
        }
        self.push(TokenKind::Number(value), end);
        Ok(())
    }

    fn word(&mut self) -> Result<(), ExpressionError> {
        let end = self.end(|c| !is_boundary(c));
        let text = self.text(end);
        if !is_identifier(&text) {
            return Err(self.unexpected(end));
        }
        let after_dot =
            self.tokens.last().is_some_and(|token| token.kind == TokenKind::Symbol(Symbol::Dot));
        let kind = match text.as_str() {
            _ if after_dot => TokenKind::Word,
            "null" => TokenKind::Null,
            "true" => TokenKind::Bool(true),
            "false" => TokenKind::Bool(false),
            "NaN" => TokenKind::Number(f64::NAN),
            "Infinity" => TokenKind::Number(f64::INFINITY),
            _ => TokenKind::Word,
        };
        self.push(kind, end);
        Ok(())
    }

    /// Returns the end offset of the current token, which consists of its first character and the
    /// following characters that satisfy `belongs`.
    fn end(&self, belongs: impl Fn(char) -> bool) -> usize {
        let rest = &self.chars[self.at + 1..];
        self.at + 1 + rest.iter().position(|&c| !belongs(c)).unwrap_or(rest.len())
    }

    fn text(&self, end: usize) -> String {
        self.chars[self.at..end].iter().collect()
    }

    fn push(&mut self, kind: TokenKind, end: usize) {
        self.tokens.push(Token { kind, text: self.text(end), position: self.at });
        self.at = end;
    }

    fn unexpected(&self, end: usize) -> ExpressionError {
        let message = format!("Unexpected symbol: '{}'", self.text(end));
        ExpressionError::new(ErrorKind::Lexing, self.at, message)
    }
}

fn is_boundary(c: char) -> bool {
    "([)],.!><=&|".contains(c) || c.is_whitespace()
}

/// Whether `text` is a valid name for a context, function or property.
pub(crate) fn is_identifier(text: &str) -> bool {
    let mut chars = text.chars();
    let first = chars.next().is_some_and(|c| c.is_ascii_alphabetic() || c == '_');
    first && chars.all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-')
}
