//! Parsers for option values that several commands accept: durations and JSON files.

use serde_json::{Map, Value};
use steading_model::parse_duration_s;

use crate::ui::exit::Failure;

/// Parses a duration such as `90s`, `15m`, `12h` or `7d` into milliseconds. `examples` appears in
/// the error's hint.
///
/// # Errors
///
/// [`Failure::Usage`] if the text is invalid or the duration is shorter than `min_seconds`.
pub fn duration_ms(text: &str, min_seconds: u64, examples: &str) -> Result<u64, Failure> {
    let what = match parse_duration_s(text) {
        Some(seconds) if seconds >= min_seconds => return Ok(seconds.saturating_mul(1_000)),
        Some(_) => format!("is shorter than the minimum of {min_seconds}s"),
        None => "is not a valid duration".to_owned(),
    };
    Err(Failure::usage(format!("`{text}` {what}\n  hint: use a value such as {examples}")))
}

/// Parses a file's contents as a JSON object. `description` names the file in error messages.
///
/// # Errors
///
/// [`Failure::Usage`] if the contents are not a JSON object.
pub fn json_object(description: &str, bytes: &[u8]) -> Result<Map<String, Value>, Failure> {
    match serde_json::from_slice(bytes) {
        Ok(Value::Object(object)) => Ok(object),
        Ok(_) => Err(Failure::usage(format!("{description} is not a JSON object"))),
        Err(error) => Err(Failure::usage(format!("{description} is not valid JSON: {error}"))),
    }
}

/// Parses a number from 0 to 1.
pub(super) fn fraction(text: &str) -> Result<f64, &'static str> {
    let number = text.parse().ok().filter(|number| (0.0..=1.0).contains(number));
    number.ok_or("expected a number from 0 to 1, such as 0.01")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fraction_is_between_zero_and_one() {
        assert_eq!(["0", "0.25", "1"].map(fraction), [Ok(0.0), Ok(0.25), Ok(1.0)]);
        for text in ["", "-0.1", "1.1", "5%", "NaN", "inf"] {
            assert!(fraction(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_duration_has_a_unit() {
        for (text, want) in [("90s", Some(90)), ("15m", Some(900)), ("12h", Some(43_200))] {
            assert_eq!(duration_ms(text, 1, "").ok(), want.map(|it| it * 1_000), "{text}");
        }
        for text in ["", "15", "m", "-1m", "0s", "1w", "99999999999999999999d", "1.5h"] {
            assert!(duration_ms(text, 1, "").is_err(), "{text}");
        }
    }
}
