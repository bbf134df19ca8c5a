//! Splits logs and queries into words, and builds the Bloom filters that let a search skip text
//! without a given word.

use aho_corasick::AhoCorasick;

/// Maximum length of a query, in bytes. Only the first `WORDS_MAX` words are checked against
/// filters.
const QUERY_BYTES_MAX: usize = 500;
const WORDS_MAX: usize = 16;

/// Block size of the split block Bloom filter, as specified by Parquet. A word sets one bit in each
/// of a block's eight 32-bit integers, so a lookup takes one read.
pub(super) const BLOCK_BYTES: usize = 32;
const SALTS: [u32; 8] = [
    0x47b6_137b,
    0x4497_4d91,
    0x8824_ad5b,
    0xa2b7_289d,
    0x7054_95c7,
    0x2df1_424b,
    0x9efc_4947,
    0x5c6b_fb31,
];
/// Maximum size of a filter, in bytes.
const FILTER_BYTES_MAX: usize = 64 << 10;

/// Splits text into words: runs of letters, digits, `_` and non-ASCII characters.
///
/// ANSI escape sequences, emoji, Chinese and Japanese punctuation, and the symbols in U+0080 to
/// U+00BF and U+2000 to U+2BFF count as separators.
pub(super) fn words(mut text: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        while let len @ 1.. = separator_len(text) {
            text = text.get(len..)?;
        }
        let word;
        (word, text) = text.split_at(
            (0..text.len()).find(|at| separator_len(&text[*at..]) > 0).unwrap_or(text.len()),
        );
        Some(word).filter(|it| !it.is_empty())
    })
}

/// The length in bytes of the word separator at the start of `text`, or 0.
fn separator_len(text: &[u8]) -> usize {
    match text {
        [] | [b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_', ..] => 0,
        // ECMA-48 5.4: parameters, then one final byte.
        [0x1b, b'[', rest @ ..] => {
            3 + rest.iter().take_while(|byte| (0x20..0x40).contains(*byte)).count()
        }
        // A character set selection, which starts the output of `tput sgr0`.
        [0x1b, b'(' | b')', _, ..] => 3,
        [0xc2, 0x80..=0xbf, ..] => 2,
        [0xe3, 0x80, 0x80..=0x84 | 0x88..=0x91, ..]
        | [0xef, 0xb8, 0x80..=0x8f, ..]
        | [0xef, 0xbc, 0x81..=0x8f | 0x9a..=0xa0, ..] => 3,
        [0xf0, 0x9f, 0x80..=0xaf, 0x80..=0xbf, ..] => 4,
        [0xe2, 0x80..=0xaf, 0x80..=0xbf, ..] => 3,
        [first, ..] => usize::from(first.is_ascii()),
    }
}

/// The FNV-1a hash of the word in ASCII lower case. Changing it invalidates the indexes on disk.
fn hash(word: &[u8]) -> u64 {
    word.iter().fold(0xcbf2_9ce4_8422_2325_u64, |it, byte| {
        (it ^ u64::from(byte.to_ascii_lowercase())).wrapping_mul(0x100_0000_01b3)
    })
}

/// Mixes a word's hash with a log's `seed`, using the SplitMix64 finalizer. Without a seed, a false
/// positive would repeat in every run with the same output.
pub(super) fn mixed(hash: u64, seed: u64) -> u64 {
    let it = hash ^ seed;
    let it = (it ^ it >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let it = (it ^ it >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    it ^ it >> 31
}

/// The offset of a hash's block in a filter of `len` bytes. `len` must be a power of two.
pub(super) fn block_of(hash: u64, len: usize) -> usize {
    ((hash >> 32) as usize).wrapping_mul(BLOCK_BYTES) & (len - 1)
}

/// The byte index and mask of each of a hash's bits within its block.
fn bits(hash: u64) -> impl Iterator<Item = (usize, u8)> {
    SALTS.iter().enumerate().map(move |(at, salt)| {
        let bit = (hash as u32).wrapping_mul(*salt) >> 27;
        (4 * at + bit as usize / 8, 1 << (bit % 8))
    })
}

pub(super) fn may_have(block: &[u8; BLOCK_BYTES], hash: u64) -> bool {
    bits(hash).all(|(at, mask)| block[at] & mask != 0)
}

/// Builds a filter for all words of `text`.
///
/// The filter is repeatedly folded in half as long as at most a third of its bits end up set. This
/// gives a false positive rate of about 0.1% without counting distinct words.
pub(super) fn filter(text: &[u8], seed: u64) -> Vec<u8> {
    let mut filter = vec![0; text.len().next_power_of_two().clamp(BLOCK_BYTES, FILTER_BYTES_MAX)];
    for hash in words(text).map(|word| mixed(hash(word), seed)) {
        let block = block_of(hash, filter.len());
        bits(hash).for_each(|(at, mask)| filter[block + at] |= mask);
    }
    while filter.len() > BLOCK_BYTES {
        let (low, high) = filter.split_at(filter.len() / 2);
        let half: Vec<u8> = low.iter().zip(high).map(|(low, high)| low | high).collect();
        if 3 * half.iter().map(|it| it.count_ones() as usize).sum::<usize>() > 8 * half.len() {
            break;
        }
        filter = half;
    }
    filter
}

/// A parsed search query: phrases that a line must or must not contain.
#[derive(Debug)]
pub(super) struct Query {
    /// Each phrase's words, and whether the phrase is required (true) or excluded.
    phrases: Vec<(Vec<Vec<u8>>, bool)>,
    /// Hashes of the required words.
    pub(super) hashes: Vec<u64>,
    /// Finds the longest required word, to locate candidate lines.
    pub(super) longest: AhoCorasick,
}

impl Query {
    /// Parses a query. Returns `None` if it is too long or requires no word.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if text.len() > QUERY_BYTES_MAX {
            return None;
        }
        let (mut quoted, mut phrases) = (false, Vec::new());
        let ends = |c: char| {
            quoted ^= c == '"';
            c.is_whitespace() && !quoted
        };
        for part in text.split(ends) {
            let phrase = Vec::from_iter(words(part.as_bytes()).map(<[u8]>::to_vec));
            // A leading `-` excludes a phrase, but `--force` is a command-line option to search
            // for.
            phrases.extend(
                (!phrase.is_empty())
                    .then(|| (phrase, !part.starts_with('-') || part.starts_with("--"))),
            );
        }
        let wanted = || phrases.iter().filter(|it| it.1).flat_map(|it| &it.0);
        let longest = AhoCorasick::builder()
            .ascii_case_insensitive(true)
            .build([wanted().max_by_key(|it| it.len())?])
            .ok()?;
        let hashes = wanted().take(WORDS_MAX).map(|it| hash(it)).collect();
        Some(Self { phrases, hashes, longest })
    }

    pub(super) fn matches(&self, line: &[u8]) -> bool {
        let all = Vec::from_iter(words(line));
        self.phrases.iter().all(|(phrase, is_wanted)| {
            all.windows(phrase.len())
                .any(|it| it.iter().zip(phrase).all(|(one, other)| one.eq_ignore_ascii_case(other)))
                == *is_wanted
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_matches_by_its_words_whatever_their_colour() {
        let line = b"\x1b[1;31mError\x1b[0m: cart::total is 20, git push --force \xe2\x80\x98named\xe2\x80\x99";
        for (query, want) in [
            ("error", true),
            ("named", true),
            ("TOTAL cart", true),
            ("cart::total", true),
            ("\"total is\" -warning", true),
            ("--force", true),
            ("\"total cart\"", false),
            ("err", false),
            ("31merror", false),
            ("cart -\"is 20\"", false),
        ] {
            assert_eq!(Query::parse(query).unwrap().matches(line), want, "{query}");
        }
        let line = "🎉one ❌\u{fe0f}two 错误：three。\x1b(Bfour";
        assert!(Query::parse("one two 错误 three four").unwrap().matches(line.as_bytes()));
        assert!(["", "-a", "::"].iter().all(|it| Query::parse(it).is_none()));
    }

    #[test]
    fn a_filter_passes_every_word_that_is_there_and_few_others() {
        for count in [1, 100, 20_000] {
            let filter =
                filter((0..count).map(|it| format!("Word{it} ")).collect::<String>().as_bytes(), 7);
            let passes = |number: u32| {
                let hash = mixed(hash(format!("word{number}").as_bytes()), 7);
                may_have(filter[block_of(hash, filter.len())..].first_chunk().unwrap(), hash)
            };
            assert!(
                (0..count).all(passes)
                    && (count..count + 10_000).filter(|it| passes(*it)).count() < 30,
                "{count}"
            );
        }
    }
}
