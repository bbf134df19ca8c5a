//! Computes blob digests with BLAKE3 or SHA-256.

use sha2::Digest as _;
use steading_model::{Digest, DigestFunction};

/// The digest function that Steading's own components use.
pub(crate) const FUNCTION: DigestFunction = DigestFunction::Blake3;

/// An incremental hasher for one blob.
#[derive(Debug)]
pub struct Hasher {
    state: State,
    size: u64,
}

#[derive(Debug)]
enum State {
    // Boxed, because the BLAKE3 state is two kilobytes and hashers are often moved.
    Blake3(Box<blake3::Hasher>),
    Sha256(sha2::Sha256),
}

impl Hasher {
    pub fn new(function: DigestFunction) -> Self {
        let state = match function {
            DigestFunction::Blake3 => State::Blake3(Box::default()),
            DigestFunction::Sha256 => State::Sha256(sha2::Sha256::new()),
        };
        Self { state, size: 0 }
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.size += bytes.len() as u64;
        match &mut self.state {
            State::Blake3(hasher) => {
                hasher.update(bytes);
            }
            State::Sha256(hasher) => hasher.update(bytes),
        }
    }

    /// Returns the digest of all bytes passed to `update`.
    pub fn finish(self) -> Digest {
        let hash = match self.state {
            State::Blake3(hasher) => *hasher.finalize().as_bytes(),
            State::Sha256(hasher) => hasher.finalize().into(),
        };
        Digest { hash, size: self.size }
    }
}

/// Hashes `blobs`. Returns the digests in input order, and the same digests paired with their
/// blobs.
pub(crate) fn hashed<B: AsRef<[u8]>>(
    function: DigestFunction,
    blobs: impl IntoIterator<Item = B>,
) -> (Vec<Digest>, Vec<(Digest, B)>) {
    let all = Vec::from_iter(blobs.into_iter().map(|it| (digest_of(function, it.as_ref()), it)));
    (all.iter().map(|(digest, _)| *digest).collect(), all)
}

/// Computes the digest of `bytes`.
pub fn digest_of(function: DigestFunction, bytes: &[u8]) -> Digest {
    let hash = match function {
        DigestFunction::Blake3 => *blake3::hash(bytes).as_bytes(),
        DigestFunction::Sha256 => sha2::Sha256::digest(bytes).into(),
    };
    Digest { hash, size: bytes.len() as u64 }
}
