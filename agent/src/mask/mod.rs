//! Masks secrets, however they are encoded or split across writes.
//!
//! Every range that some spelling of a secret covers becomes `***`, including overlapping ranges.
//! Bytes that could still become a secret are held back, so the result does not depend on how the
//! bytes arrive.
//!
//! Small secrets and the values that a job masks itself go into automata, which hold back exactly
//! the bytes that may match. Large secrets go into the much smaller table of `fingerprints.rs`.

mod automata;
mod automaton;
mod fingerprints;
mod search;
mod spellings;
mod stream;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

use automata::{Automata, Growing};
use fingerprints::Fingerprints;
pub(crate) use search::{Search, Window, in_windows};
pub(crate) use spellings::SEARCHED_BYTES_MAX;
use spellings::{public_spellings, spellings};
pub(crate) use stream::MaskStream;

/// Total size of the job's secrets that go into automata, smallest first, in bytes. The automata
/// take about 900 times as much.
const SMALL_SECRETS_BYTES_MAX: usize = 2 << 10;

/// Most values that a job may mask besides its secrets.
const ADDED_MAX: usize = 1_000;

/// Above this, bytes in all spellings, a job may mask no more values. A key's spellings have some fifty
/// times its bytes, and the automata thirty times theirs.
const ADDED_TO_BYTES_MAX: usize = 2 << 20;

/// A job masks more than it may.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "too many masked values, so the rest of the log is withheld (limit per job: {ADDED_MAX} \
     values, or {} KiB across all encodings, which is about 35 KiB of keys)",
    ADDED_TO_BYTES_MAX >> 10
)]
pub(crate) struct TooManyMasks;

/// The secrets of one job. Cloned freely; all clones are the same set.
#[derive(Clone, Debug, Default)]
pub struct Secrets {
    shared: Arc<Mutex<Shared>>,
    /// The job's secrets beyond [`SMALL_SECRETS_BYTES_MAX`].
    large: Option<Arc<Fingerprints>>,
}

#[derive(Default)]
struct Shared {
    /// The job's own, by name.
    named: BTreeMap<String, String>,
    spellings: BTreeSet<Vec<u8>>,
    /// Those of lines that every key has: masked, but no sign of a secret where they are found.
    public: BTreeSet<Vec<u8>>,
    /// Finds the `spellings`.
    automata: Growing,
    search: Option<Search>,
    /// By the job itself: values, and bytes of their spellings.
    added: (usize, usize),
    /// Something is to be masked that is not known here.
    withheld: bool,
}

impl Shared {
    /// Of these spellings of a secret, those are public that every key has, and no others: what was
    /// only hidden from view so far is secret from now on.
    fn keep_secret(&mut self, value: &str, all: &BTreeSet<Vec<u8>>) {
        let shown: Vec<_> = all.iter().filter(|it| self.public.remove(*it)).collect();
        public_spellings(value, &mut self.public);
        if shown.into_iter().any(|spelling| !self.public.contains(spelling)) {
            self.search = None;
        }
    }

    /// Masks these spellings of one more value.
    fn add(&mut self, mut new: BTreeSet<Vec<u8>>) -> Result<(), TooManyMasks> {
        if self.withheld {
            return Err(TooManyMasks);
        }
        new.retain(|spelling| !self.spellings.contains(spelling));
        if new.is_empty() {
            return Ok(());
        }
        let bytes = self.added.1 + new.iter().map(Vec::len).sum::<usize>();
        if self.added.0 >= ADDED_MAX || bytes > ADDED_TO_BYTES_MAX {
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

/// Of what it holds, nothing is told.
impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("spellings", &self.spellings.len()).finish_non_exhaustive()
    }
}

impl Secrets {
    /// The secrets that a job is given, by their names.
    pub fn of(values: &BTreeMap<String, String>) -> Self {
        let secrets = Self::split_at(SMALL_SECRETS_BYTES_MAX, values.values().map(String::as_str));
        secrets.shared.lock().named.clone_from(values);
        secrets
    }

    /// The value of one of those that the job was given, by its name in any case.
    pub(crate) fn named(&self, name: &str) -> Option<String> {
        let shared = self.shared.lock();
        let found = shared.named.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.clone())
    }

    /// Masks a value that the job itself found out.
    ///
    /// # Errors
    ///
    /// [`TooManyMasks`]: the value is not masked, so nothing more may be shown.
    pub(crate) fn add(&self, value: &str) -> Result<(), TooManyMasks> {
        let mut shared = self.shared.lock();
        let all = self.spellings_to_add(value);
        shared.keep_secret(value, &all);
        shared.add(all)
    }

    /// Masks a value in what is shown, though it is no secret: whoever has it kept tells nobody
    /// anything.
    pub(crate) fn add_shown(&self, value: &str) -> Result<(), TooManyMasks> {
        let is_known = self.occur_in(value);
        let mut shared = self.shared.lock();
        let all = self.spellings_to_add(value);
        if !is_known {
            // One of its spellings may be a secret that is known by itself.
            let new = all.iter().filter(|spelling| !shared.spellings.contains(*spelling));
            let new: Vec<_> = new.cloned().collect();
            shared.public.extend(new);
        }
        shared.add(all)
    }

    /// [`Self::add`] for a value that was just made up: what was there before cannot hold it, and is
    /// not searched again.
    pub(crate) fn add_new(&self, value: &str) -> Result<(), TooManyMasks> {
        let before = self.search();
        self.add(value)?;
        let after = self.search().with_clean_of(&before);
        self.shared.lock().search = Some(after);
        Ok(())
    }

    /// Masks all these values from now on: as a whole, line by line, and in the encodings
    /// that they usually travel in.
    pub fn add_all<'a>(&self, values: impl IntoIterator<Item = &'a str>) {
        let mut shared = self.shared.lock();
        for value in values {
            let mut all = BTreeSet::new();
            spellings(value, &mut all);
            shared.keep_secret(value, &all);
            shared.extend(all);
        }
    }

    /// Whether all of this is secret, however short it is.
    pub(crate) fn cover(&self, text: &str) -> bool {
        let is_mask = |text: &str| text.as_bytes() == stream::MASK;
        is_mask(text) || self.occur_in(text) && is_mask(&self.mask(text))
    }

    /// Whether nothing more of the job may be shown, because it masked too many values.
    pub(crate) fn withhold(&self) -> bool {
        self.shared.lock().withheld
    }

    /// The text with all secrets masked. Where the job masked more than is known here, it is
    /// the reason why nothing is shown.
    pub fn mask(&self, text: &str) -> String {
        if self.withhold() {
            return TooManyMasks.to_string();
        }
        let mut out = Vec::with_capacity(text.len());
        let mut stream = MaskStream::new(self.clone());
        stream.push(text.as_bytes(), &mut out);
        stream.finish(&mut out);
        String::from_utf8_lossy(&out).into_owned()
    }

    /// Whether the text may hold a secret.
    pub fn occur_in(&self, text: &str) -> bool {
        let automata = self.automata(text.len());
        self.withhold()
            || automata.find(&mut automata.start(), text.as_bytes()).is_some()
            || self.large.as_ref().is_some_and(|large| large.masks_any(text.as_bytes()))
    }

    /// To look for what is secret by now, in large files too.
    pub(crate) fn search(&self) -> Search {
        let mut shared = self.shared.lock();
        let Shared { spellings, public, search, withheld, .. } = &mut *shared;
        search
            .get_or_insert_with(|| {
                Search::new(spellings.difference(public), self.large.clone(), *withheld)
            })
            .clone()
    }

    /// Puts the smallest values into automata, up to `small_bytes` in total, and the rest into a table.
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

    /// The spellings of a value, without those that the large secrets cover already. Masking one of
    /// the job's own secrets again therefore does not count against the job's limit.
    fn spellings_to_add(&self, value: &str) -> BTreeSet<Vec<u8>> {
        let mut all = BTreeSet::new();
        spellings(value, &mut all);
        if let Some(large) = &self.large {
            all.retain(|spelling| !large.has_secret(spelling));
        }
        all
    }

    /// For a search of so many bytes.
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
    fn what_was_searched_need_not_be_for_a_value_that_is_new() {
        let secrets = secrets(&["hunter22"]);
        let before = secrets.search();
        secrets.add_new("made-up-now").unwrap();
        assert!(secrets.search().is(&before) && secrets.search().finds_in(b"made-up-now"));
        secrets.add("masked-later").unwrap();
        assert!(!secrets.search().is(&before));
    }

    #[test]
    fn what_was_only_hidden_from_view_is_a_secret_once_it_is_masked() {
        let secrets = secrets(&["hunter22"]);
        secrets.add_shown("until-then").unwrap();
        secrets.add_shown("until-then").unwrap();
        assert_eq!(secrets.mask("until-then"), "***");
        assert!(!secrets.search().finds_in(b"until-then"));
        secrets.add("until-then").unwrap();
        assert!(secrets.search().finds_in(b"until-then"));
    }

    #[test]
    fn files_are_searched_for_what_is_secret_by_now() {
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

    /// As an action does that fetches them from a vault.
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
    fn masks_follow_a_table() {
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
    fn a_secret_added_on_the_way_is_masked_from_there_on() {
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
        spellings(&key, &mut all);
        let searches = [large.search(), small.search()];
        for spelling in all {
            let text = format!("a {} z", str::from_utf8(&spelling).unwrap());
            assert_eq!(large.mask(&text), "a *** z", "{text}");
            let start = &text.as_bytes()[..text.len().min(2 + SEARCHED_BYTES_MAX)];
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
            // Nor on when the values came: these are in several automata.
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
