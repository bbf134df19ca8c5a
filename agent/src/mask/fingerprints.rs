//! Finds large secrets by their hashes, using far less memory than an automaton.
//!
//! The spellings (encoded forms) of a key total about 45 times its size, and an automaton needs
//! about 20 bytes per pattern byte. This table stores 16 bytes per spelling, whatever its length:
//! its first bytes (the *anchor*), its length and its hash. A Bloom filter of the anchors rules out
//! most positions in a text, and rolling hashes test the rest (Karp and Rabin, 1987).
//!
//! A hash collision can only cause extra masking. A hash cannot be tested against a partial match,
//! so once a line of output contains a known anchor, the rest of the line is buffered until the
//! line ends.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::secret_encodings::{
    SEARCHED_BYTES_MAX, SEARCHED_BYTES_MIN, for_each_spelling, public_spellings,
};

/// Possible lengths in bytes of an anchor, the prefix by which a pattern is indexed. Each pattern
/// uses the longest anchor that fits.
const ANCHOR_BYTES: [usize; 3] = [8, 4, 2];

/// Size of the Bloom filter. About 1 in 200 positions of an unrelated text passes it.
const FILTER_BITS_PER_ENTRY: usize = 16;

/// Size of the cache of recent entries used while building the table. Most encodings leave a line
/// unchanged, and the cache drops these duplicates before they use memory.
const RECENT_SLOTS: usize = 1 << 10;

/// The base of the rolling hash, and the multiplier that spreads its bits: 2^64 divided by the
/// golden ratio.
const BASE: u64 = 0x9e37_79b9_7f4a_7c15;

/// Entry flag: matches are masked in logs.
const MASKED: u128 = 1;
/// Entry flag: a match in a file means that the file contains a secret.
const SECRET: u128 = 2;
const FLAGS: u128 = MASKED | SECRET;

/// The tables of running jobs, by a hash of their secrets. Matrix jobs share one table.
static IN_USE: Mutex<Vec<(blake3::Hash, Weak<Fingerprints>)>> = Mutex::new(Vec::new());

/// An immutable, hashed set of the encoded forms of large secrets.
pub(super) struct Fingerprints {
    /// Sorted entries. Layout from the highest bit: anchor (64 bits), length (30), hash (32), flags
    /// (2).
    entries: Vec<u128>,
    /// Sorted hashes of every pattern prefix that ends with a newline.
    line_prefixes: Vec<u64>,
    /// The distinct anchor lengths used in `entries`.
    anchor_bytes: Vec<usize>,
    /// Bloom filter of the anchors. Its length is a power of two.
    filter: Vec<u64>,
}

/// The progress of a search through a text that may still grow.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    /// Every match that starts before this position has been reported.
    pub(super) at: usize,
    /// Rolling hashes of the text up to `at`, `at + 1` and so on, computed on demand.
    hashes: VecDeque<u64>,
}

impl Fingerprints {
    /// Returns the table for these secrets, reusing the table of a running job that has the same
    /// secrets.
    pub(super) fn shared(values: &[&str]) -> Arc<Self> {
        let mut key = blake3::Hasher::new();
        for value in values {
            key.update(blake3::hash(value.as_bytes()).as_bytes());
        }
        let key = key.finalize();
        // Hold the lock while building, so that jobs that start together build the table only once.
        let mut in_use = IN_USE.lock();
        in_use.retain(|(_, table)| table.strong_count() > 0);
        let known = in_use.iter().filter(|it| it.0 == key).find_map(|it| it.1.upgrade());
        known.unwrap_or_else(|| {
            let table = Arc::new(Self::new(values));
            in_use.push((key, Arc::downgrade(&table)));
            table
        })
    }

    /// Whether this encoded form is both masked in logs and searched for in files.
    pub(super) fn has_secret(&self, spelling: &[u8]) -> bool {
        self.entries.binary_search(&(entry_of(spelling) | FLAGS)).is_ok()
    }

    /// Whether `text`, which must be complete, contains anything that must be masked.
    pub(super) fn masks_any(&self, text: &[u8]) -> bool {
        self.finds(text, |flags, _| flags & MASKED != 0)
    }

    /// Whether the content of a file contains a secret.
    pub(super) fn finds_secret(&self, text: &[u8]) -> bool {
        self.finds(text, |flags, length| flags & SECRET != 0 && length >= SEARCHED_BYTES_MIN)
    }

    /// Appends the ranges to mask to `masked`. If `is_complete` is false, the cursor stops at the
    /// first position where more input could complete a match.
    pub(super) fn scan(
        &self,
        text: &[u8],
        is_complete: bool,
        cursor: &mut Cursor,
        masked: &mut Vec<Range<usize>>,
    ) {
        self.visit(text, is_complete, cursor, &mut |flags, range| {
            if flags & MASKED != 0 {
                match masked.last_mut().filter(|it| (it.start..=it.end).contains(&range.start)) {
                    Some(last) => last.end = last.end.max(range.end),
                    None => masked.push(range),
                }
            }
        });
    }

    fn new(values: &[&str]) -> Self {
        let (mut entries, mut line_prefixes) = (Vec::new(), Vec::new());
        let mut recent = vec![0; RECENT_SLOTS];
        let mut insert = |entry: u128| {
            let is_new =
                std::mem::replace(&mut recent[entry as usize / 4 % RECENT_SLOTS], entry) != entry;
            if is_new {
                entries.push(entry);
            }
            is_new
        };
        for value in values {
            let mut public = BTreeSet::new();
            public_spellings(value, &mut public);
            for_each_spelling(value, &mut |spelling| {
                let is_secret = !public.contains(spelling);
                let is_new = insert(entry_of(spelling) | if is_secret { FLAGS } else { MASKED });
                if is_new && is_secret && spelling.len() > SEARCHED_BYTES_MAX {
                    insert(entry_of(&spelling[..SEARCHED_BYTES_MAX]) | SECRET);
                }
                if spelling.contains(&b'\n') {
                    let mut hash = 0;
                    for line in spelling.split_inclusive(|byte| *byte == b'\n') {
                        hash = extend_hash(hash, line);
                        line_prefixes.extend(line.ends_with(b"\n").then_some(hash));
                    }
                }
            });
        }
        entries.sort_unstable();
        entries.dedup_by(|later, kept| {
            let is_same = *later | FLAGS == *kept | FLAGS;
            if is_same {
                *kept |= *later;
            }
            is_same
        });
        entries.shrink_to_fit();
        line_prefixes.sort_unstable();
        line_prefixes.dedup();
        let mut filter = vec![0; (entries.len() * FILTER_BITS_PER_ENTRY / 64).next_power_of_two()];
        let mut anchor_bytes = Vec::new();
        for entry in &entries {
            let (word, bits) = filter_bits((entry >> 64) as u64, filter.len());
            filter[word] |= bits;
            let bytes = anchor_bytes_of(length_of(*entry));
            if !anchor_bytes.contains(&bytes) {
                anchor_bytes.push(bytes);
            }
        }
        Self { entries, line_prefixes, anchor_bytes, filter }
    }

    fn finds(&self, text: &[u8], is_wanted: fn(u128, usize) -> bool) -> bool {
        let mut is_found = false;
        self.visit(text, true, &mut Cursor::default(), &mut |flags, range| {
            is_found |= is_wanted(flags, range.len());
        });
        is_found
    }

    /// Reports the flags and the range of each match. The matches at the position where the cursor
    /// stops are reported again by the next call.
    fn visit(
        &self,
        text: &[u8],
        is_complete: bool,
        cursor: &mut Cursor,
        found: &mut dyn FnMut(u128, Range<usize>),
    ) {
        let last_line = std::cell::LazyCell::new(|| {
            text.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1)
        });
        loop {
            cursor.advance(self.skip(&text[cursor.at..]));
            let start = cursor.at;
            if start == text.len() {
                return;
            }
            let mut may_continue = false;
            for bytes in &self.anchor_bytes {
                may_continue |= self.test(text, *bytes, cursor, found);
            }
            if may_continue && !is_complete {
                let is_open = start >= *last_line || {
                    let lines = cursor.hash(text, *last_line - start);
                    self.line_prefixes.binary_search(&lines).is_ok()
                };
                if is_open {
                    return;
                }
            }
            cursor.advance(1);
        }
    }

    /// Returns the number of leading positions that the Bloom filter rules out. The last seven
    /// positions are never ruled out. This is the hot loop for log output, so it avoids iterators.
    fn skip(&self, text: &[u8]) -> usize {
        let (filter, anchor_bytes) = (&self.filter[..], &self.anchor_bytes[..]);
        let (mut head, mut end) = (anchor_of(text, 7) >> 8, 7);
        while end < text.len() {
            head = head << 8 | text[end] as u64;
            let mut left = anchor_bytes;
            while let [bytes, rest @ ..] = left {
                let (word, bits) = filter_bits(head & leading(*bytes), filter.len());
                if filter[word] & bits == bits {
                    return end - 7;
                }
                left = rest;
            }
            end += 1;
        }
        end - 7
    }

    /// Reports the matches at the cursor whose anchor is `bytes` bytes long. Returns true if a
    /// candidate match could extend beyond the end of the text.
    fn test(
        &self,
        text: &[u8],
        bytes: usize,
        cursor: &mut Cursor,
        found: &mut dyn FnMut(u128, Range<usize>),
    ) -> bool {
        let (start, available) = (cursor.at, text.len() - cursor.at);
        let anchor = anchor_of(&text[start..], bytes);
        let from = |entry: u128| self.entries.get(self.entries.partition_point(|it| *it < entry));
        if available < bytes {
            let next = from(entry(anchor, 0, 0));
            return next.is_some_and(|it| (it >> 64) as u64 & leading(available) == anchor);
        }
        let mut length = 0;
        while let Some(next) =
            from(entry(anchor, length + 1, 0)).filter(|it| (*it >> 64) as u64 == anchor)
        {
            length = length_of(*next);
            if length > available {
                return true;
            }
            let wanted = entry(anchor, length, cursor.hash(text, length));
            if let Some(known) = from(wanted).filter(|it| *it & !FLAGS == wanted) {
                found(known & FLAGS, start..start + length);
            }
        }
        false
    }
}

/// Omits the entries, which contain fragments of secrets.
impl fmt::Debug for Fingerprints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fingerprints").field("entries", &self.entries.len()).finish_non_exhaustive()
    }
}

impl Cursor {
    fn advance(&mut self, bytes: usize) {
        self.at += bytes;
        self.hashes.drain(..bytes.min(self.hashes.len()));
    }

    /// The hash of the `length` bytes at the cursor. Each byte of the text is hashed at most once.
    fn hash(&mut self, text: &[u8], length: usize) -> u64 {
        if self.hashes.is_empty() {
            self.hashes.push_back(0);
        }
        while self.hashes.len() <= length {
            let last = self.hashes.len() - 1;
            self.hashes.push_back(extend_hash(self.hashes[last], &[text[self.at + last]]));
        }
        let before = self.hashes[0].wrapping_mul(BASE.wrapping_pow(length as u32));
        self.hashes[length].wrapping_sub(before)
    }
}

fn entry_of(spelling: &[u8]) -> u128 {
    let anchor = anchor_of(spelling, anchor_bytes_of(spelling.len()));
    entry(anchor, spelling.len(), extend_hash(0, spelling))
}

/// Packs a table entry, with no flags set.
fn entry(anchor: u64, length: usize, hash: u64) -> u128 {
    u128::from(anchor) << 64 | (length as u128) << 34 | u128::from(hash >> 32) << 2
}

fn length_of(entry: u128) -> usize {
    (entry as u64 >> 34) as usize
}

fn anchor_bytes_of(length: usize) -> usize {
    ANCHOR_BYTES.into_iter().find(|bytes| *bytes <= length).unwrap_or(length)
}

/// The first `bytes` bytes of the text as a big-endian number, padded with zeros.
fn anchor_of(text: &[u8], bytes: usize) -> u64 {
    let (mut anchor, bytes) = ([0; 8], bytes.min(text.len()));
    anchor[..bytes].copy_from_slice(&text[..bytes]);
    u64::from_be_bytes(anchor)
}

/// The bit mask of an anchor's first 1 to 8 bytes.
const fn leading(bytes: usize) -> u64 {
    u64::MAX << (64 - 8 * bytes)
}

/// Returns the index of the Bloom filter word for `anchor`, and the bits that the anchor sets in
/// that word.
const fn filter_bits(anchor: u64, words: usize) -> (usize, u64) {
    let hash = (anchor ^ anchor >> 32).wrapping_mul(BASE);
    let bits = 1 << (hash >> 58) | 1 << (hash >> 52 & 63) | 1 << (hash >> 46 & 63);
    ((hash >> 24) as usize & (words - 1), bits)
}

const fn extend_hash(mut hash: u64, mut bytes: &[u8]) -> u64 {
    while let [byte, rest @ ..] = bytes {
        hash = hash.wrapping_add(*byte as u64 + 1).wrapping_mul(BASE);
        bytes = rest;
    }
    hash
}
