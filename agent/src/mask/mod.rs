//! Masks secrets in job output, even when they are encoded or split across writes.
//!
//! A *spelling* is one form in which a secret can appear, such as plain text, base64 or URL
//! encoding. Every range that matches a spelling becomes `***`, including overlapping ranges. Bytes
//! that could be the start of a secret are buffered, so the result does not depend on how the
//! output is chunked.
//!
//! Small secrets and the values that a job masks at run time go into Aho-Corasick automata, which
//! buffer only the bytes that may match. Large secrets go into the much more compact `Fingerprints`
//! table.

mod automaton;
mod fingerprints;
mod incremental_automata;
mod scanner;
mod secret_encodings;
mod stream;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

use fingerprints::Fingerprints;
use incremental_automata::{Automata, IncrementalAutomata};
pub(crate) use scanner::SecretScanner;
use secret_encodings::{collect_spellings, public_spellings};
pub(crate) use stream::MaskStream;

/// Maximum total size in bytes of the secrets that are matched with automata, which take the job's
/// smallest secrets first. The automata need about 900 bytes of memory per byte of secret.
const SMALL_SECRETS_BYTES_MAX: usize = 2 << 10;

/// Maximum number of values that a job may mask at run time, in addition to its secrets.
const ADDED_VALUES_MAX: usize = 1_000;

/// Maximum total size in bytes of all encoded forms of the values that a job masks at run time. The
/// encoded forms of a key are about 50 times its size, and the automata need about 30 bytes of
/// memory per encoded byte.
const ADDED_BYTES_MAX: usize = 2 << 20;

/// The job has exceeded its limit on masked values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "too many masked values, so the rest of the log is withheld (limit per job: {ADDED_VALUES_MAX} \
     values, or {} KiB across all encodings, which is about 35 KiB of keys)",
    ADDED_BYTES_MAX >> 10
)]
pub(crate) struct TooManyMasks;

/// The secrets of one job. Clones share the same set.
#[derive(Clone, Debug, Default)]
pub struct Secrets {
    shared: Arc<Mutex<Shared>>,
    /// The secrets that did not fit within [`SMALL_SECRETS_BYTES_MAX`].
    large: Option<Arc<Fingerprints>>,
}

#[derive(Default)]
struct Shared {
    /// The secrets that the job was given, by name.
    named: BTreeMap<String, String>,
    spellings: BTreeSet<Vec<u8>>,
    /// The entries of `spellings` that are not confidential, such as PEM header lines. They are
    /// masked in logs, but a file that contains one is not treated as containing a secret.
    public: BTreeSet<Vec<u8>>,
    /// Matcher for `spellings`.
    automata: IncrementalAutomata,
    search: Option<SecretScanner>,
    /// The number of values that the job has masked at run time, and the total size in bytes of
    /// their encoded forms.
    added: (usize, usize),
    /// Set when a value could not be added because of the limits. All later output is withheld.
    withheld: bool,
}

impl Shared {
    /// Marks `all`, the encoded forms of `value`, as confidential, even if they were previously
    /// masked only in displayed output. PEM header and footer lines stay non-confidential.
    fn mark_confidential(&mut self, value: &str, all: &BTreeSet<Vec<u8>>) {
        let shown: Vec<_> = all.iter().filter(|it| self.public.remove(*it)).collect();
        public_spellings(value, &mut self.public);
        if shown.into_iter().any(|spelling| !self.public.contains(spelling)) {
            self.search = None;
        }
    }

    /// Adds the encoded forms of one value, counting them against the job's limits.
    fn add(&mut self, mut new: BTreeSet<Vec<u8>>) -> Result<(), TooManyMasks> {
        if self.withheld {
            return Err(TooManyMasks);
        }
        new.retain(|spelling| !self.spellings.contains(spelling));
        if new.is_empty() {
            return Ok(());
        }
        let bytes = self.added.1 + new.iter().map(Vec::len).sum::<usize>();
        if self.added.0 >= ADDED_VALUES_MAX || bytes > ADDED_BYTES_MAX {
            self.withheld = true;
            self.search = None;
            return Err(TooManyMasks);
        }
        self.added = (self.added.0 + 1, bytes);
        self.extend(new);
        Ok(())
    }

    fn extend(&mut self, spellings: BTreeSet<Vec<u8>>) {
        for spelling in spellings {
            if self.spellings.insert(spelling.clone()) {
                self.automata.add(spelling);
            }
        }
        self.search = None;
    }
}

/// Omits the secret values.
impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("spellings", &self.spellings.len()).finish_non_exhaustive()
    }
}

impl Secrets {
    /// Creates the set from a job's secrets, given as a map from name to value.
    pub fn of(values: &BTreeMap<String, String>) -> Self {
        let secrets = Self::split_at(SMALL_SECRETS_BYTES_MAX, values.values().map(String::as_str));
        secrets.shared.lock().named.clone_from(values);
        secrets
    }

    /// Looks up one of the job's secrets by name, ignoring ASCII case.
    pub(crate) fn named(&self, name: &str) -> Option<String> {
        let shared = self.shared.lock();
        let found = shared.named.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.clone())
    }

    /// Masks a secret that the job obtained at run time.
    ///
    /// # Errors
    ///
    /// [`TooManyMasks`] if a limit is exceeded. The value is not masked, so no further output may
    /// be shown.
    pub(crate) fn add(&self, value: &str) -> Result<(), TooManyMasks> {
        let mut shared = self.shared.lock();
        let all = self.spellings_to_add(value);
        shared.mark_confidential(value, &all);
        shared.add(all)
    }

    /// Masks a value in displayed output without treating it as a secret, so files that contain the
    /// value can still be stored.
    pub(crate) fn add_display_only(&self, value: &str) -> Result<(), TooManyMasks> {
        let is_known = self.occur_in(value);
        let mut shared = self.shared.lock();
        let all = self.spellings_to_add(value);
        if !is_known {
            // An encoded form may already be registered as a secret, and must stay one.
            let new = all.iter().filter(|spelling| !shared.spellings.contains(*spelling));
            let new: Vec<_> = new.cloned().collect();
            shared.public.extend(new);
        }
        shared.add(all)
    }

    /// Like [`Self::add`], for a newly generated value. Existing files cannot contain the value, so
    /// files that were already scanned are not scanned again.
    pub(crate) fn add_generated(&self, value: &str) -> Result<(), TooManyMasks> {
        let before = self.search();
        self.add(value)?;
        let after = self.search().with_results_from(&before);
        self.shared.lock().search = Some(after);
        Ok(())
    }

    /// Masks each value as a whole, line by line, and in common encodings.
    pub fn add_all<'a>(&self, values: impl IntoIterator<Item = &'a str>) {
        let mut shared = self.shared.lock();
        for value in values {
            let mut all = BTreeSet::new();
            collect_spellings(value, &mut all);
            shared.mark_confidential(value, &all);
            shared.extend(all);
        }
    }

    /// Whether masking would replace all of `text`, however short the text is.
    pub(crate) fn masks_entirely(&self, text: &str) -> bool {
        let is_mask = |text: &str| text.as_bytes() == stream::MASK;
        is_mask(text) || self.occur_in(text) && is_mask(&self.mask(text))
    }

    /// Whether all further output must be withheld because the job masked too many values.
    pub(crate) fn is_withholding_output(&self) -> bool {
        self.shared.lock().withheld
    }

    /// Returns `text` with all secrets masked. If the job has masked too many values, returns a
    /// message that explains why the text is withheld.
    pub fn mask(&self, text: &str) -> String {
        if self.is_withholding_output() {
            return TooManyMasks.to_string();
        }
        let mut out = Vec::with_capacity(text.len());
        let mut stream = MaskStream::new(self.clone());
        stream.push(text.as_bytes(), &mut out);
        stream.finish(&mut out);
        String::from_utf8_lossy(&out).into_owned()
    }

    /// Whether `text` may contain a secret.
    pub fn occur_in(&self, text: &str) -> bool {
        let automata = self.automata(text.len());
        self.is_withholding_output()
            || automata.find(&mut automata.start(), text.as_bytes()).is_some()
            || self.large.as_ref().is_some_and(|large| large.masks_any(text.as_bytes()))
    }

    /// Returns a scanner for the current set of secrets, suitable for large files.
    pub(crate) fn search(&self) -> SecretScanner {
        let mut shared = self.shared.lock();
        let Shared { spellings, public, search, withheld, .. } = &mut *shared;
        search
            .get_or_insert_with(|| {
                SecretScanner::new(spellings.difference(public), self.large.clone(), *withheld)
            })
            .clone()
    }

    /// Puts the smallest values into automata, up to `small_bytes` in total, and the remaining
    /// values into a fingerprint table.
    fn split_at<'a>(small_bytes: usize, values: impl IntoIterator<Item = &'a str>) -> Self {
        let mut values = Vec::from_iter(values);
        values.sort_by_key(|value| value.len());
        let mut total = 0;
        let small = values.iter().take_while(|value| {
            total += value.len();
            total <= small_bytes
        });
        let (small, large) = values.split_at(small.count());
        let large = (!large.is_empty()).then(|| Fingerprints::shared(large));
        let secrets = Self { large, ..Self::default() };
        secrets.add_all(small.iter().copied());
        secrets
    }

    /// Returns the encoded forms of `value`, omitting those already in the table of large secrets.
    /// A step that masks one of the job's large secrets again therefore uses none of the job's mask
    /// limit.
    fn spellings_to_add(&self, value: &str) -> BTreeSet<Vec<u8>> {
        let mut all = BTreeSet::new();
        collect_spellings(value, &mut all);
        if let Some(large) = &self.large {
            all.retain(|spelling| !large.has_secret(spelling));
        }
        all
    }

    /// Returns the automata to use for searching `length` bytes.
    fn automata(&self, length: usize) -> Arc<Automata> {
        self.shared.lock().automata.for_search_of(length)
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn secrets_are_masked_in_every_spelling() {
        let secret = "p@ss \"word\"<1>";
        let secrets = secrets(&[secret]);
        for (spelling, want) in [
            (secret.to_owned(), "a *** z"),
            (STANDARD.encode(secret), "a *** z"),
            ("p%40ss%20%22word%22%3C1%3E".to_owned(), "a *** z"),
            ("p@ss \\\"word\\\"<1>".to_owned(), "a *** z"),
            ("p@ss &quot;word&quot;&lt;1&gt;".to_owned(), "a *** z"),
        ] {
            assert_eq!(secrets.mask(&format!("a {spelling} z")), want);
        }
    }

    #[test]
    fn a_secret_inside_a_longer_base64_text_is_masked_at_any_shift() {
        let secrets = secrets(&["correct horse battery"]);
        for prefix in ["", "x", "xy", "user:"] {
            let text = STANDARD.encode(format!("{prefix}correct horse battery staple"));
            let masked = secrets.mask(&text);
            assert!(masked.contains("***") && masked.len() < text.len() - 10, "{masked}");
        }
    }

    #[test]
    fn every_line_is_masked_in_every_spelling() {
        let key = "-----BEGIN KEY-----\nMIIE+a/b==\nsecond\"line'&<c>é\n-----END KEY-----\n";
        let json = serde_json::json!({ "key": key }).to_string();
        for (secret, line) in
            [(key, "second\"line'&<c>é"), (&json, "MIIE+a/b=="), (&json, "second\"line'&<c>é")]
        {
            let secrets = secrets(&[secret]);
            let url = |kept: &str| -> String {
                let encode = |byte: u8| match char::from(byte) {
                    c if c.is_ascii_alphanumeric() || kept.contains(c) => c.to_string(),
                    _ => format!("%{byte:02X}"),
                };
                line.bytes().map(encode).collect()
            };
            for spelling in [
                line.to_owned(),
                STANDARD.encode(line),
                STANDARD.encode(format!("{line}\n")),
                url(""),
                url("/"),
                url("'"),
                serde_json::to_string(line).unwrap().trim_matches('"').to_owned(),
                line.replace('"', "\\\"").replace('é', "\\u00e9"),
                line.replace('&', "\\u0026")
                    .replace('<', "\\u003c")
                    .replace('>', "\\u003e")
                    .replace('"', "\\\""),
                line.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"),
                line.replace('\'', "'\\''"),
                hex::encode(line),
                line.bytes().map(|byte| format!("{byte:02X}")).collect(),
            ] {
                assert_eq!(secrets.mask(&format!("a {spelling} z")), "a *** z", "{spelling}");
            }
        }
    }

    #[test]
    fn a_long_secret_is_masked_in_the_lines_of_base64() {
        let secret: String = (0..40).map(|number| format!("{number:03}-")).collect();
        let secrets = secrets(&[&secret]);
        for width in [64, 76] {
            let encoded = STANDARD.encode(format!("{secret}\n"));
            for line in encoded.as_bytes().chunks(width) {
                let line = std::str::from_utf8(line).unwrap();
                assert_eq!(secrets.mask(line), "***", "{line}");
            }
        }
    }

    #[test]
    fn generated_secret_does_not_invalidate_earlier_scans() {
        let secrets = secrets(&["hunter22"]);
        let before = secrets.search();
        secrets.add_generated("made-up-now").unwrap();
        assert!(
            secrets.search().shares_results_with(&before)
                && secrets.search().finds_in(b"made-up-now")
        );
        secrets.add("masked-later").unwrap();
        assert!(!secrets.search().shares_results_with(&before));
    }

    #[test]
    fn display_only_mask_can_be_upgraded_to_a_secret() {
        let secrets = secrets(&["hunter22"]);
        secrets.add_display_only("until-then").unwrap();
        secrets.add_display_only("until-then").unwrap();
        assert_eq!(secrets.mask("until-then"), "***");
        assert!(!secrets.search().finds_in(b"until-then"));
        secrets.add("until-then").unwrap();
        assert!(secrets.search().finds_in(b"until-then"));
    }

    #[test]
    fn file_scan_uses_the_secrets_known_at_its_creation() {
        let secrets = secrets(&["hunter22"]);
        let old = secrets.search();
        let mut text = vec![b'x'; (64 << 10) - 3];
        text.extend_from_slice(b"hunter22");
        assert!(old.finds_in(&text) && old.finds_in_file(&text[..]).unwrap());
        assert!(!old.finds_in_file(&b"hunter2"[..]).unwrap() && !old.finds_in(b"masked-later"));
        secrets.add("masked-later").unwrap();
        assert!(secrets.search().finds_in(b"masked-later"));
        assert!(!Secrets::default().search().finds_in_file(&text[..]).unwrap());

        let key = |body: &str| format!("-----BEGIN KEY-----\n{body}\n-----END KEY-----\n");
        secrets.add(&key("MIIE+a/b==")).unwrap();
        assert!(secrets.search().finds_in(key("MIIE+a/b==").as_bytes()));
        assert!(!secrets.search().finds_in(key("of somebody else").as_bytes()));
    }

    /// An action that fetches keys from a vault masks them in this way.
    #[test]
    fn a_job_may_mask_ten_private_keys() {
        let secrets = Secrets::default();
        let line = |key: u8, line: u8| blake3::hash(&[key, line]).to_hex().to_string();
        for key in 0..10 {
            secrets.add(&String::from_iter((0..50).map(|at| line(key, at) + "\n"))).unwrap();
        }
        assert_eq!(secrets.mask(&format!("{} {}", line(0, 0), line(9, 49))), "*** ***");
    }

    #[test]
    fn overlapping_short_and_multiline_secrets_are_masked_correctly() {
        for (values, text, want) in [
            (&["abc", "abcdef"][..], "abcdef", "***"),
            (&["abc", "abcdef"], "abcde", "***de"),
            (&["abcX", "Xyz"], "abcXyz!", "***!"),
            (&["secret"], "secretsecret", "***"),
            (&["secret"], "sec secret ret", "sec *** ret"),
            (&["x"], "xxx", "xxx"),
            (&["", "  ", "\n"], "a  b\n", "a  b\n"),
            (&["line one\nline two\n"], "say line two", "say ***"),
            (&["bob\r\n917\r\n", " a1b "], "bob 917 a1b", "*** *** ***"),
            (&["{\n  a: [\n  ],\n  b\n}"], "f(x[1], b) {}", "f(x[1], b) {}"),
            (&["corp\\nancy"], "corp.example corp\\nancy", "corp.example ***"),
            (&["bob\\nhunter2", "four\\nand-a-much-longer-line"], "hunter2 four", "*** ***"),
            (&[], "anything", "anything"),
        ] {
            assert_eq!(secrets(values).mask(text), want, "{values:?} in {text:?}");
        }
    }

    #[test]
    fn secret_added_mid_stream_is_masked_in_later_output() {
        let secrets = secrets(&["first"]);
        let mut stream = MaskStream::new(secrets.clone());
        let mut out = Vec::new();
        stream.push(b"second fir", &mut out);
        secrets.add("second").unwrap();
        stream.push(b"st second", &mut out);
        stream.finish(&mut out);
        assert_eq!(String::from_utf8(out).unwrap(), "second *** ***");
    }

    #[test]
    fn every_spelling_of_a_large_secret_is_masked_and_other_lines_are_not_held_back() {
        let lines = (0..40_u8).map(|at| STANDARD.encode(blake3::hash(&[at]).as_bytes()) + "\"é\n");
        let key = format!("-----BEGIN KEY-----\n{}-----END KEY-----\n", String::from_iter(lines));
        let (large, small) = (Secrets::split_at(0, [&*key]), secrets(&[&key]));
        let mut all = BTreeSet::new();
        collect_spellings(&key, &mut all);
        let searches = [large.search(), small.search()];
        for spelling in all {
            let text = format!("a {} z", str::from_utf8(&spelling).unwrap());
            assert_eq!(large.mask(&text), "a *** z", "{text}");
            let start =
                &text.as_bytes()[..text.len().min(2 + secret_encodings::SEARCHED_BYTES_MAX)];
            assert_eq!(searches[0].finds_in(start), searches[1].finds_in(start), "{text}");
        }
        let (mut out, mut stream) = (Vec::new(), MaskStream::new(large.clone()));
        stream.push(b"-----BEGIN something else\n", &mut out);
        assert_eq!(out, b"-----BEGIN something else\n");

        large.add(&key).unwrap();
        assert!(large.shared.lock().added.1 < key.len() * 2, "only its public lines are new");
    }

    proptest! {
        #[test]
        fn the_table_masks_the_same_as_the_automata(
            values in proptest::collection::vec("[aab\n}]{2,24}", 1..5),
            parts in proptest::collection::vec((0_usize..5, 0_usize..40, "[abc\n]{0,4}"), 0..8),
            small_bytes in 0_usize..20,
            cut in 1_usize..30,
        ) {
            let values = Vec::from_iter(values.iter().map(String::as_str));
            let text = String::from_iter(parts.iter().flat_map(|(value, length, filler)| {
                let value = values[value % values.len()];
                [&value[..value.len().min(*length)], filler]
            }));
            let (exact, mixed) = (secrets(&values), Secrets::split_at(small_bytes, values.clone()));
            prop_assert_eq!(mixed.occur_in(&text), exact.occur_in(&text));
            let finds = |secrets: &Secrets| secrets.search().finds_in(text.as_bytes());
            prop_assert_eq!(finds(&mixed), finds(&exact));
            let (mut out, mut stream) = (Vec::new(), MaskStream::new(mixed));
            text.as_bytes().chunks(cut).for_each(|bytes| stream.push(bytes, &mut out));
            stream.finish(&mut out);
            prop_assert_eq!(String::from_utf8(out).unwrap(), exact.mask(&text));
        }

        #[test]
        fn masking_does_not_depend_on_how_bytes_arrive(
            values in proptest::collection::vec("[ab]{2,5}", 1..4),
            text in "[abc]{0,60}",
            cuts in proptest::collection::vec(1_usize..7, 1..40),
        ) {
            let secrets = secrets(&values.iter().map(String::as_str).collect::<Vec<_>>());
            let whole = secrets.mask(&text);
            // The result must also be independent of when values were added. Adding them one at a
            // time spreads them over several automata.
            let secrets = Secrets::of(&[(String::new(), "z".repeat(40))].into());
            for value in &values {
                prop_assert!(!secrets.occur_in(""));
                secrets.add(value).unwrap();
            }
            let (mut out, mut stream) = (Vec::new(), MaskStream::new(secrets));
            let (mut rest, mut cuts) = (text.as_bytes(), cuts.iter().cycle());
            while !rest.is_empty() {
                let cut = (*cuts.next().unwrap()).min(rest.len());
                stream.push(&rest[..cut], &mut out);
                rest = &rest[cut..];
            }
            stream.finish(&mut out);
            prop_assert_eq!(&String::from_utf8(out).unwrap(), &whole);
            for value in &values {
                prop_assert!(!whole.contains(value.as_str()), "{} in {}", value, whole);
            }
        }
    }

    fn secrets(values: &[&str]) -> Secrets {
        let secrets = Secrets::default();
        secrets.add_all(values.iter().copied());
        secrets
    }
}
