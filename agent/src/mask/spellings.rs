//! How a secret may be written: at least as GitHub's runner knows it.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE, URL_SAFE_NO_PAD};

/// Shortest secret that is masked, bytes: a single character would hide every such character
/// and tell the secret by that.
const SECRET_BYTES_MIN: usize = 2;

/// Shortest spelling besides the secret itself, bytes: shorter ones occur by chance.
const ENCODED_BYTES_MIN: usize = 4;

/// Longest secret of which all spellings are known, bytes. Longer ones are files, and known
/// line by line.
const ENCODED_SECRET_BYTES_MAX: usize = 16 << 10;

/// Shortest part of a secret that PowerShell shows by itself, bytes.
const POWERSHELL_PART_BYTES_MIN: usize = 6;

/// In a secret below so many bytes `\n` may be no line's end, as in the user's name `corp\nancy`: of it only parts
/// from so many bytes on are masked by themselves.
const NAME_BYTES_MAX: usize = 24;
const PART_OF_NAME_BYTES_MIN: usize = 7;

/// How `base64` and PEM break their lines, characters.
const BASE64_LINES: [usize; 2] = [76, 64];

/// What stands before a secret decides where its lines break. Of those of so many bytes all pieces of
/// some characters are known: of shorter ones a line has nearly all, longer ones have lines.
const BROKEN_SECRET_BYTES: std::ops::RangeInclusive<usize> = 32..=512;
const BROKEN_PIECE: usize = 16;

/// Shortest spelling that is searched for in files, in bytes. Shorter ones occur by chance.
pub(super) const SEARCHED_BYTES_MIN: usize = 4;

/// Files are searched for at most this many leading bytes of a spelling.
pub(crate) const SEARCHED_BYTES_MAX: usize = 128;

/// Receives spellings, possibly more than once.
type Sink<'a> = &'a mut dyn FnMut(&[u8]);

/// Collects the spellings of a secret.
pub(super) fn spellings(value: &str, out: &mut BTreeSet<Vec<u8>>) {
    for_each_spelling(value, &mut |spelling| out.extend([spelling.to_vec()]));
}

/// Generates the spellings of the whole secret and of each of its lines.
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
    // `},` is no secret.
    for line in lines.clone().map(str::trim).filter(|it| it.contains(char::is_alphanumeric)) {
        add(line, SECRET_BYTES_MIN, out);
    }
    // A key within JSON has its newlines as `\n`; whoever reads it prints lines.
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

/// Of its lines that say no more than what it is, as PEM has them.
pub(super) fn public_spellings(value: &str, out: &mut BTreeSet<Vec<u8>>) {
    for line in value.lines().flat_map(|line| line.split("\\n")).map(str::trim) {
        if line.starts_with("-----") && line.ends_with("-----") {
            spellings(line, out);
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

/// As JSON, XML, HTML, Python, shells and expressions quote it.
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
        // Go's encoder escapes what HTML would take for its own.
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

/// As in URLs and forms, whose writers do not agree on what has to be escaped.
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

/// The two parts that PowerShell shows of a command that it cannot read.
fn powershell(value: &str) -> [Option<&str>; 2] {
    let (end, skipped) = match (value.find("&+"), value.rfind('&')) {
        (Some(at), _) => (at + 2, 1),
        (None, Some(at)) => (at + 1, 0),
        (None, None) => return [None, None],
    };
    [value.get(..end), value.get(end + skipped..)]
}

/// In base64 a secret is spelled in three ways, by where in a group of three bytes it
/// begins. Groups that it shares with its neighbours differ and are left out.
fn base64(value: &str, out: Sink<'_>) {
    // `echo` adds a newline.
    for text in [value.to_owned(), format!("{value}\n")] {
        for engine in [&STANDARD, &STANDARD_NO_PAD, &URL_SAFE, &URL_SAFE_NO_PAD] {
            let encoded = engine.encode(&text);
            for width in BASE64_LINES.into_iter().filter(|width| encoded.len() > *width) {
                // Only the last one may be shorter, and so short that it occurs by chance.
                let lines = encoded.as_bytes().chunks(width).filter(|line| line.len() > width / 4);
                lines.for_each(&mut *out);
            }
            add(&encoded, ENCODED_BYTES_MIN, out);
        }
    }
    for shift in 0..3 {
        let whole = value.as_bytes().get(shift..).unwrap_or_default();
        let whole = &whole[..whole.len() - whole.len() % 3];
        // One group alone is four characters, which occur by chance.
        if whole.len() > 3 {
            let encoded = STANDARD.encode(whole).into_bytes();
            if BROKEN_SECRET_BYTES.contains(&value.len()) {
                encoded.windows(BROKEN_PIECE).step_by(4).for_each(&mut *out);
            }
            out(&encoded);
            out(URL_SAFE.encode(whole).as_bytes());
        }
    }
}
