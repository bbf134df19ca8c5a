//! Parses `KEY=VALUE` arguments.

use std::collections::HashMap;
use std::ffi::OsString;

use crate::ui::exit::Failure;

/// Parses `KEY=VALUE` arguments. If a key is repeated, the last value wins.
///
/// # Errors
///
/// [`Failure::Usage`] if an argument has no `=` or an empty key.
pub fn parse_pairs(flag: &str, texts: &[String]) -> Result<HashMap<String, String>, Failure> {
    texts.iter().map(|text| pair(flag, text)).collect()
}

/// Like [`parse_pairs`], but keys that differ only in case count as the same key.
///
/// # Errors
///
/// As for [`parse_pairs`].
pub fn parse_case_insensitive(
    flag: &str,
    texts: &[String],
) -> Result<HashMap<String, String>, Failure> {
    last_of_each(texts.iter().map(|text| pair(flag, text)))
}

fn last_of_each(
    pairs: impl Iterator<Item = Result<(String, String), Failure>>,
) -> Result<HashMap<String, String>, Failure> {
    let by_name = pairs.map(|pair| pair.map(|pair| (pair.0.to_ascii_uppercase(), pair)));
    Ok(by_name.collect::<Result<HashMap<_, _>, _>>()?.into_values().collect())
}

fn pair(flag: &str, text: &str) -> Result<(String, String), Failure> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(Failure::usage(format!(
            "`--{flag} {}` has no {}\n  hint: use --{flag} KEY=VALUE",
            crate::ui::text::clean(text),
            if text.starts_with('=') { "key" } else { "value" }
        ))),
    }
}

/// Parses `--secret` arguments like [`parse_case_insensitive`].
///
/// A key without a value takes its value from the environment, which keeps the secret out of the
/// shell history and the process list. Error messages never include a value.
///
/// # Errors
///
/// [`Failure::Usage`] if the environment variable is unset or not valid UTF-8.
pub fn secrets(
    texts: &[String],
    variable: impl Fn(&str) -> Option<OsString>,
) -> Result<HashMap<String, String>, Failure> {
    last_of_each(texts.iter().map(|text| match text.split_once('=') {
        Some(("", _)) => {
            Err(Failure::usage("`--secret` has no name\n  hint: use --secret KEY=VALUE"))
        }
        Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
        None => {
            let value = variable(text).and_then(|value| value.into_string().ok());
            let value = value.ok_or_else(|| {
                // Print the argument only if it looks like a variable name, because it may be the
                // secret itself.
                let is_name = text.bytes().all(|it| matches!(it, b'A'..=b'Z' | b'0'..=b'9' | b'_'));
                let is_name = is_name || text.bytes().all(|it| matches!(it, b'a'..=b'z' | b'_'));
                let text = if is_name { text } else { "NAME" };
                Failure::usage(format!(
                    "`--secret {text}` has no value, and the environment variable is not set\n  \
                         hint: use --secret {text}=VALUE, or export {text}"
                ))
            })?;
            Ok((text.clone(), value))
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pair_is_split_at_the_first_equals_sign() {
        let texts = ["A=1", "B=x=y", "C=", "A=2"].map(str::to_owned);
        let pairs = parse_pairs("env", &texts).unwrap();
        assert_eq!(pairs["A"], "2");
        assert_eq!(pairs["B"], "x=y");
        assert_eq!(pairs["C"], "");
        let pairs = parse_case_insensitive("var", &["a=1", "A=2", "B=3", "b=4"].map(str::to_owned))
            .unwrap();
        assert_eq!(pairs, [("A".into(), "2".into()), ("b".into(), "4".into())].into());
        for bad in ["A", "=1", ""] {
            assert!(parse_pairs("env", &[bad.to_owned()]).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_secret_may_come_from_the_environment() {
        let variable = |name: &str| (name == "TOKEN").then(|| OsString::from("s3cr3t"));
        let pairs = secrets(&["TOKEN".to_owned(), "B=2".to_owned()], variable).unwrap();
        assert_eq!(pairs["TOKEN"], "s3cr3t");
        assert_eq!(pairs["B"], "2");
        assert!(secrets(&["OTHER".to_owned()], variable).is_err());
        let error = secrets(&["=s3cr3t".to_owned()], variable).unwrap_err();
        assert!(!error.to_string().contains("s3cr3t"));
    }
}
