//! The parser for `fromJSON`, which accepts JSON and the extensions that GitHub's runner 2.324.0
//! accepts.
//!
//! No library reads the runner's dialect, so this module rewrites the dialect into strict JSON. A
//! JSON5 parser would not work, because the runner's dialect differs from JSON5: a string may
//! contain a line break, `010` is 8, and anything after the first value is ignored.

use std::fmt::Write as _;

use serde_json::Value;

/// Parses the first JSON value in `text`.
///
/// # Errors
///
/// Returns the error from parsing `text` as strict JSON.
pub fn read(text: &str) -> serde_json::Result<Value> {
    serde_json::from_str(text).or_else(|error| {
        let strict = strict(text);
        serde_json::Deserializer::from_str(&strict)
            .into_iter()
            .next()
            .and_then(Result::ok)
            .ok_or(error)
    })
}

/// Rewrites the runner's JSON dialect as strict JSON. Invalid input stays invalid.
fn strict(text: &str) -> String {
    let is_of_word = |it: char| it.is_alphanumeric() || "_$.+-".contains(it);
    let (mut strict, mut rest) = (String::new(), text);
    while let Some(first) = rest.chars().next() {
        let mut after = &rest[first.len_utf8()..];
        match first {
            '"' | '\'' => after = copy_string_literal(after, first, &mut strict),
            '/' if after.starts_with('/') => after = after.trim_start_matches(|it| it != '\n'),
            '/' if after.starts_with('*') => {
                after = after[1..].split_once("*/").map_or("", |it| it.1);
                strict.push(' ');
            }
            ']' | '}' => {
                let before = strict.trim_end();
                let items =
                    before.strip_suffix(',').filter(|it| !it.trim_end().ends_with(['[', '{']));
                strict.truncate(items.unwrap_or(before).len());
                strict.push(first);
            }
            _ if is_of_word(first) => {
                after = rest.trim_start_matches(is_of_word);
                let word = &rest[..rest.len() - after.len()];
                let is_key = after.trim_start().starts_with(':');
                let _ = match number(word) {
                    _ if is_key && strict.trim_end().ends_with(['{', ',']) => {
                        write!(strict, "\"{word}\"")
                    }
                    // Stop at text such as `fatal: …` or `12:30`. The word before the colon must
                    // not be read as a complete JSON value.
                    _ if is_key => return strict,
                    Some(number) if number.abs() < 1e15 && number.fract() == 0.0 => {
                        write!(strict, "{number}")
                    }
                    Some(number) => write!(strict, "{number:e}"),
                    None => write!(strict, "{word}"),
                };
            }
            _ => strict.push(first),
        }
        rest = after;
    }
    strict
}

/// Appends a string literal to `strict`. `text` starts just after the opening `quote`. Returns the
/// text after the closing quote.
fn copy_string_literal<'a>(text: &'a str, quote: char, strict: &mut String) -> &'a str {
    let mut characters = text.chars();
    strict.push('"');
    while let Some(character) = characters.next() {
        match character {
            _ if character == quote => {
                strict.push('"');
                break;
            }
            '\\' => match characters.next() {
                Some('\'') => strict.push('\''),
                escaped => strict.extend(['\\'].into_iter().chain(escaped)),
            },
            '"' | '\0'..' ' => strict.push_str(&format!("\\u{:04x}", u32::from(character))),
            _ => strict.push(character),
        }
    }
    characters.as_str()
}

fn number(word: &str) -> Option<f64> {
    let whole = |digits, radix| u32::from_str_radix(digits, radix).ok().map(f64::from);
    match word.as_bytes() {
        [b'0', b'x' | b'X', ..] => whole(&word[2..], 16),
        [b'0', b'0'..=b'9', ..] => whole(word, 8),
        [b'0'..=b'9' | b'.' | b'-', ..] => word.parse().ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::expression::Value;

    #[test]
    fn accepts_the_json_dialect_of_githubs_runner() {
        let shown = |json| Value::from_json(&json).to_pretty_json();
        for (text, same) in [
            ("['a', 'b \"c\" \\' é']", r#"["a", "b \"c\" ' é"]"#),
            ("{a: -1.5, b_c : true, 'd': null,}", r#"{"a": -1.5, "b_c": true, "d": null}"#),
            ("[1, 2 , ]", "[1, 2]"),
            ("[',', '//',]", r#"[",", "//"]"#),
            ("{\"a\": 1 // one\n, /* two */ \"b\": 2}", r#"{"a": 1, "b": 2}"#),
            ("\"a\n\tb\\n\"", r#""a\n\tb\n""#),
            ("{\"a\": 1}\n{\"a\": 2}", r#"{"a": 1}"#),
            ("[1] note: x", "[1]"),
            ("1,2", "1"),
            ("[010, 0x10, 1., .5]", "[8, 16, 1, 0.5]"),
        ] {
            assert_eq!(
                shown(read(text).unwrap()),
                shown(serde_json::from_str(same).unwrap()),
                "{text}"
            );
        }
        let deep = "[".repeat(100_000);
        for text in [
            "fatal: no",
            "https://a",
            "12:30",
            "false: x",
            "[a: 1]",
            "[1, a: 1]",
            "[,]",
            "tr/**/ue",
            "",
            "True",
            "1.2.3",
            "08",
            "[1",
            "'a",
            "'a\\",
            "[a]",
            "[1 2]",
            "/*",
            &deep,
        ] {
            assert!(read(text).is_err(), "{text:.20}");
        }
    }
}
