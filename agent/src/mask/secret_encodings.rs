//! Generates the spellings of a secret: the plain, escaped and encoded forms in which it may appear
//! in output. They include every form that GitHub's runner masks.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE, URL_SAFE_NO_PAD};

/// Minimum length in bytes of a masked secret. Masking a single character would hide every
/// occurrence of that character and thereby reveal the secret.
const SECRET_BYTES_MIN: usize = 2;

/// Minimum length in bytes of an encoded form of a secret. Shorter strings occur by chance.
const ENCODED_BYTES_MIN: usize = 4;

/// Maximum size in bytes of a secret that is encoded as a whole. Longer secrets are usually files,
/// and are encoded only line by line.
const ENCODED_SECRET_BYTES_MAX: usize = 16 << 10;

/// Minimum length in bytes of a secret fragment that is masked because PowerShell may print it
/// separately.
const POWERSHELL_PART_BYTES_MIN: usize = 6;

/// In a secret shorter than this many bytes, a literal `\n` may not be an escaped newline, as in
/// the user name `corp\nancy`. The parts of such a secret are masked separately only if they have
/// at least `PART_OF_NAME_BYTES_MIN` bytes.
const NAME_BYTES_MAX: usize = 24;
const PART_OF_NAME_BYTES_MIN: usize = 7;

/// Line widths of `base64` and PEM output, in characters.
const BASE64_LINE_WIDTHS: [usize; 2] = [76, 64];

/// Secrets in this size range are also masked as base64 fragments of `WRAPPED_FRAGMENT_CHARS`
/// characters. When such a secret is encoded as part of longer data, a line break can fall anywhere
/// inside it. Shorter secrets fit almost entirely on one line, and longer secrets fill whole lines.
const WRAPPED_SECRET_BYTES: std::ops::RangeInclusive<usize> = 32..=512;
const WRAPPED_FRAGMENT_CHARS: usize = 16;

/// Minimum length in bytes of a pattern that files are scanned for. Shorter patterns occur by
/// chance.
pub(super) const SEARCHED_BYTES_MIN: usize = 4;

/// Files are scanned for at most this many leading bytes of each pattern.
pub(crate) const SEARCHED_BYTES_MAX: usize = 128;

/// Callback that receives each encoded form of a secret. It may receive duplicates.
type Sink<'a> = &'a mut dyn FnMut(&[u8]);

/// Adds all plain and encoded forms of a secret to `out`.
pub(super) fn collect_spellings(value: &str, out: &mut BTreeSet<Vec<u8>>) {
    for_each_spelling(value, &mut |spelling| out.extend([spelling.to_vec()]));
}

/// Generates the plain and encoded forms of the whole secret and of each of its lines.
pub(super) fn for_each_spelling(value: &str, out: Sink<'_>) {
    let value = value.trim_end_matches(['\r', '\n']);
    if value.trim().is_empty() {
        return;
    }
    add(value, SECRET_BYTES_MIN, out);
    if value.len() <= ENCODED_SECRET_BYTES_MAX {
        encodings(value, out);
    }
    let lines = value.split(['\r', '\n']);
    // Skip lines of pure punctuation, such as `},`.
    for line in lines.clone().map(str::trim).filter(|it| it.contains(char::is_alphanumeric)) {
        add(line, SECRET_BYTES_MIN, out);
    }
    // A key embedded in JSON has its newlines escaped as `\n`, but a program that parses the JSON
    // prints the key as separate lines.
    let is_name =
        value.len() < NAME_BYTES_MAX && !value.contains(['"', '\n']) && value.contains("\\n");
    let least = if is_name { PART_OF_NAME_BYTES_MIN } else { ENCODED_BYTES_MIN };
    for line in
        lines.flat_map(|line| line.split("\\n")).map(|line| line.trim_end_matches("\\r").trim())
    {
        if line.len() < value.len() && line.len() >= least {
            add(line, ENCODED_BYTES_MIN, out);
            encodings(line, out);
        }
        let unescaped = serde_json::from_str::<String>(&format!("\"{line}\""));
        if line.contains('\\')
            && let Ok(line) = unescaped
        {
            add(&line, ENCODED_BYTES_MIN, out);
            encodings(&line, out);
        }
    }
}

/// Collects the encoded forms of PEM header and footer lines in `value`. These lines are the same
/// in every key and are not confidential.
pub(super) fn public_spellings(value: &str, out: &mut BTreeSet<Vec<u8>>) {
    for line in value.lines().flat_map(|line| line.split("\\n")).map(str::trim) {
        if line.starts_with("-----") && line.ends_with("-----") {
            collect_spellings(line, out);
        }
    }
}

fn add(spelling: &str, min: usize, out: Sink<'_>) {
    if spelling.len() >= min {
        out(spelling.as_bytes());
    }
}

fn encodings(value: &str, out: Sink<'_>) {
    for spelling in escaped(value).iter().chain(&percent(value)) {
        add(spelling, ENCODED_BYTES_MIN, out);
    }
    for part in powershell(value).into_iter().flatten() {
        add(part, POWERSHELL_PART_BYTES_MIN, out);
    }
    let hex = hex::encode(value);
    add(&hex, ENCODED_BYTES_MIN, out);
    add(&hex.to_ascii_uppercase(), ENCODED_BYTES_MIN, out);
    base64(value, out);
}

/// Returns `value` as escaped by JSON, XML, HTML, Python, shells and workflow expressions.
fn escaped(value: &str) -> [String; 17] {
    let json = serde_json::Value::from(value).to_string();
    let json = &json[1..json.len() - 1];
    let ascii = unicode_escaped(json, |c| !c.is_ascii());
    let tags = value.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let quoted = |double: &str, single: &str| tags.replace('"', double).replace('\'', single);
    let before = |special: &dyn Fn(char) -> bool| -> String {
        let mut escaped = String::with_capacity(value.len());
        for c in value.chars() {
            if special(c) {
                escaped.push('\\');
            }
            escaped.push(c);
        }
        escaped
    };
    [
        json.to_owned(),
        json.replace('/', "\\/"),
        // Go's JSON encoder also escapes HTML special characters.
        unicode_escaped(json, |c| matches!(c, '<' | '>' | '&')),
        ascii,
        quoted("&quot;", "&apos;"),
        quoted("&quot;", "&#39;"),
        quoted("&quot;", "&#x27;"),
        quoted("&#34;", "&#39;"),
        tags.clone(),
        value.replace('\'', "''"),
        value.replace('\'', "'\\''"),
        value.replace('"', "\\\""),
        value.replace('\\', "\\\\"),
        value.replace('\\', "\\\\").replace('\'', "\\'"),
        before(&|c| "\"\\$`".contains(c)),
        // bash's `printf %q`.
        before(&|c| c.is_ascii() && !c.is_ascii_alphanumeric() && !"%+,-./:=@_".contains(c)),
        value.trim_matches('"').to_owned(),
    ]
}

/// Replaces the `special` characters with JSON's `\u` escapes.
fn unicode_escaped(json: &str, special: fn(char) -> bool) -> String {
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        if special(c) {
            escaped.extend(c.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Returns the percent-encoded forms of `value`. URL and form encoders differ in which characters
/// they escape.
fn percent(value: &str) -> [String; 8] {
    let encode = |kept: &str, lower: bool| -> String {
        let mut encoded = String::with_capacity(value.len());
        for byte in value.bytes() {
            match byte {
                b if b.is_ascii_alphanumeric() || kept.as_bytes().contains(&b) => {
                    encoded.push(char::from(b));
                }
                b if lower => encoded.push_str(&format!("%{b:02x}")),
                b => encoded.push_str(&format!("%{b:02X}")),
            }
        }
        encoded
    };
    let form = encode("-_.~ ", false).replace(' ', "+");
    [
        encode("-_.~", false),
        encode("-_.~", true),
        encode("-_.~/", false),
        encode("-_.~/", true),
        // encodeURIComponent and encodeURI.
        encode("-_.~!*'()", false),
        encode("-_.~!*'();/?:@&=+$,#", false),
        form.replace('~', "%7E"),
        form,
    ]
}

/// Returns the two fragments of `value` that PowerShell prints separately when it fails to parse a
/// command.
fn powershell(value: &str) -> [Option<&str>; 2] {
    let (end, skipped) = match (value.find("&+"), value.rfind('&')) {
        (Some(at), _) => (at + 2, 1),
        (None, Some(at)) => (at + 1, 0),
        (None, None) => return [None, None],
    };
    [value.get(..end), value.get(end + skipped..)]
}

/// Generates the base64 forms of a secret.
///
/// A secret inside longer data has three encodings, depending on its offset within a three-byte
/// group. Groups that include neighbouring bytes vary and are omitted.
fn base64(value: &str, out: Sink<'_>) {
    // `echo` adds a newline.
    for text in [value.to_owned(), format!("{value}\n")] {
        for engine in [&STANDARD, &STANDARD_NO_PAD, &URL_SAFE, &URL_SAFE_NO_PAD] {
            let encoded = engine.encode(&text);
            for width in BASE64_LINE_WIDTHS.into_iter().filter(|width| encoded.len() > *width) {
                // Skip the last line if it is short enough to occur by chance.
                let lines = encoded.as_bytes().chunks(width).filter(|line| line.len() > width / 4);
                lines.for_each(&mut *out);
            }
            add(&encoded, ENCODED_BYTES_MIN, out);
        }
    }
    for shift in 0..3 {
        let whole = value.as_bytes().get(shift..).unwrap_or_default();
        let whole = &whole[..whole.len() - whole.len() % 3];
        // Skip a single three-byte group, because its four base64 characters can occur by chance.
        if whole.len() > 3 {
            let encoded = STANDARD.encode(whole).into_bytes();
            if WRAPPED_SECRET_BYTES.contains(&value.len()) {
                encoded.windows(WRAPPED_FRAGMENT_CHARS).step_by(4).for_each(&mut *out);
            }
            out(&encoded);
            out(URL_SAFE.encode(whole).as_bytes());
        }
    }
}
