//! Scans file contents for a job's secrets.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::Arc;

use aho_corasick::{AhoCorasick, AhoCorasickKind};

use super::fingerprints::Fingerprints;
use super::secret_encodings::{SEARCHED_BYTES_MAX, SEARCHED_BYTES_MIN};

/// A DFA is used if the patterns total at most this many bytes. It is the fastest matcher, but
/// needs about 500 times the size of the patterns in memory.
const DFA_PATTERN_BYTES_MAX: usize = 64 << 10;

/// Read buffer size, in bytes.
const CHUNK_BYTES: usize = 64 << 10;

/// Scans data for the secrets that were known when the scanner was created. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct SecretScanner {
    shared: Arc<Shared>,
    /// Scanners whose results are interchangeable share this `Arc`, which is compared by pointer.
    identity: Arc<()>,
}

#[derive(Debug)]
struct Shared {
    /// Finds the small secrets, if there are any.
    spellings: Option<AhoCorasick>,
    large: Option<Arc<Fingerprints>>,
    /// Set if the set of secrets is incomplete. All data is then assumed to contain a secret.
    unknown: bool,
}

impl SecretScanner {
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
        let kind = (bytes <= DFA_PATTERN_BYTES_MAX).then_some(AhoCorasickKind::DFA);
        // With this many patterns, the prefilter slows the search down.
        let build = || AhoCorasick::builder().prefilter(false).kind(kind).build(&searched);
        let built = (!searched.is_empty()).then(build).transpose();
        // The build fails for several gigabytes of patterns. In that case, assume that all data
        // contains a secret.
        let unknown = unknown || built.is_err();
        let spellings = built.ok().flatten();
        Self { shared: Arc::new(Shared { spellings, large, unknown }), identity: Arc::default() }
    }

    /// Treats files that `before` found free of secrets as already scanned. Use this only if
    /// existing files cannot contain any secret that was added after `before` was built.
    pub(super) fn with_results_from(self, before: &Self) -> Self {
        Self { identity: Arc::clone(&before.identity), ..self }
    }

    /// Whether there are no secrets to scan for.
    pub(crate) fn has_no_secrets(&self) -> bool {
        !self.shared.unknown && self.shared.spellings.is_none() && self.shared.large.is_none()
    }

    /// Whether files that `other` found free of secrets are also free of this scanner's secrets,
    /// and vice versa. That stops being true when a secret is added that existing files could
    /// contain.
    pub(crate) fn shares_results_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.identity, &other.identity)
    }

    pub(crate) fn finds_in(&self, bytes: &[u8]) -> bool {
        let spellings = self.shared.spellings.as_ref();
        self.shared.unknown
            || spellings.is_some_and(|spellings| spellings.is_match(bytes))
            || self.shared.large.as_ref().is_some_and(|large| large.finds_secret(bytes))
    }

    /// Whether `file` contains a secret. Stops reading at the first match.
    pub(crate) fn finds_in_file(&self, mut file: impl Read) -> io::Result<bool> {
        if self.has_no_secrets() || self.shared.unknown {
            return Ok(self.shared.unknown);
        }
        // Overlap the windows to find secrets that span two reads.
        let overlap = SEARCHED_BYTES_MAX - 1;
        let (mut window, mut kept) = (vec![0; overlap + CHUNK_BYTES], 0);
        loop {
            let length = match file.read(&mut window[kept..]) {
                Ok(0) => return Ok(false),
                Ok(length) => kept + length,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            if self.finds_in(&window[..length]) {
                return Ok(true);
            }
            kept = length.min(overlap);
            window.copy_within(length - kept..length, 0);
        }
    }
}
