//! Looks for secrets in files.

use std::collections::{BTreeSet, HashSet};
use std::io::{self, Read};
use std::sync::Arc;

use aho_corasick::{AhoCorasick, AhoCorasickKind};
use parking_lot::Mutex;
use steading_model::Digest;

use super::fingerprints::Fingerprints;
use super::spellings::{SEARCHED_BYTES_MAX, SEARCHED_BYTES_MIN};

/// Up to so many bytes in all spellings the fastest automaton is used, which takes some five
/// hundred times as much.
const FAST_BYTES_MAX: usize = 64 << 10;

/// How much of a file is read at once, bytes.
const CHUNK_BYTES: usize = 64 << 10;

/// Most files that are remembered to hold nothing: as many as a large tree has.
const CLEAN_MAX: usize = 1 << 20;

/// Says whether something holds a secret, as of when it was made. Cloned freely.
#[derive(Clone, Debug)]
pub(crate) struct Search {
    shared: Arc<Shared>,
    /// Files that were searched and hold nothing.
    clean: Arc<Mutex<HashSet<Digest>>>,
}

#[derive(Debug)]
struct Shared {
    /// Finds the small secrets, if there are any.
    spellings: Option<AhoCorasick>,
    large: Option<Arc<Fingerprints>>,
    /// Something is secret that is not known.
    unknown: bool,
}

impl Search {
    pub(super) fn new<'a>(
        spellings: impl Iterator<Item = &'a Vec<u8>>,
        large: Option<Arc<Fingerprints>>,
        unknown: bool,
    ) -> Self {
        let long_enough = spellings.filter(|spelling| spelling.len() >= SEARCHED_BYTES_MIN);
        let searched: BTreeSet<&[u8]> = long_enough
            .map(|spelling| &spelling[..spelling.len().min(SEARCHED_BYTES_MAX)])
            .collect();
        let bytes: usize = searched.iter().map(|spelling| spelling.len()).sum();
        let kind = (bytes <= FAST_BYTES_MAX).then_some(AhoCorasickKind::DFA);
        // Its prefilter is slower than the search, for there are many spellings.
        let build = || AhoCorasick::builder().prefilter(false).kind(kind).build(&searched);
        let built = (!searched.is_empty()).then(build).transpose();
        // It refuses more than some gigabytes of texts. Then all is taken to be secret.
        let unknown = unknown || built.is_err();
        let spellings = built.ok().flatten();
        Self { shared: Arc::new(Shared { spellings, large, unknown }), clean: Arc::default() }
    }

    /// The same, where nothing that `before` looked at can hold what is secret since then.
    pub(super) fn with_clean_of(self, before: &Self) -> Self {
        Self { clean: Arc::clone(&before.clean), ..self }
    }

    /// Whether there is nothing to look for.
    pub(crate) fn is_idle(&self) -> bool {
        !self.shared.unknown && self.shared.spellings.is_none() && self.shared.large.is_none()
    }

    /// Whether what one of them found to be clean is so for the other: no value was masked between
    /// them that may have been there before.
    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.clean, &other.clean)
    }

    pub(crate) fn finds_in(&self, bytes: &[u8]) -> bool {
        let spellings = self.shared.spellings.as_ref();
        self.shared.unknown
            || spellings.is_some_and(|spellings| spellings.is_match(bytes))
            || self.shared.large.as_ref().is_some_and(|large| large.finds_secret(bytes))
    }

    /// Whether a file was searched that has this content, and holds nothing.
    pub(crate) fn knows_clean(&self, digest: &Digest) -> bool {
        self.clean.lock().contains(digest)
    }

    pub(crate) fn remember_clean(&self, digest: &Digest) {
        let mut clean = self.clean.lock();
        if clean.len() < CLEAN_MAX {
            clean.insert(*digest);
        }
    }

    /// Reads until a secret is found, else to the end.
    pub(crate) fn finds_in_file(&self, file: impl Read) -> io::Result<bool> {
        if self.is_idle() || self.shared.unknown {
            return Ok(self.shared.unknown);
        }
        // What may be the beginning of a secret goes on in what follows.
        in_windows(file, SEARCHED_BYTES_MAX - 1, |window| self.finds_in(window.bytes))
    }
}

/// A part of a file. The last bytes of each are the first ones of the next.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window<'a> {
    pub(crate) bytes: &'a [u8],
    /// The file begins with it.
    pub(crate) first: bool,
    /// Nothing follows.
    pub(crate) last: bool,
}

/// Looks at a file in parts that have `overlap` bytes in common, until `look` says yes.
pub(crate) fn in_windows(
    mut file: impl Read,
    overlap: usize,
    mut look: impl FnMut(Window<'_>) -> bool,
) -> io::Result<bool> {
    let mut window = vec![0; overlap + CHUNK_BYTES];
    let (mut kept, mut first) = (0, true);
    loop {
        let length = match file.read(&mut window[kept..]) {
            Ok(0) => return Ok(look(Window { bytes: &window[..kept], first, last: true })),
            Ok(length) => kept + length,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        if look(Window { bytes: &window[..length], first, last: false }) {
            return Ok(true);
        }
        kept = length.min(overlap);
        first &= kept == length;
        window.copy_within(length - kept..length, 0);
    }
}
