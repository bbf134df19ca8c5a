//! Content digests, which identify blobs.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use crate::codec::{Decode, DecodeError, Encode, Reader};

/// The hash functions that the store supports. Both produce 32 bytes, so the function cannot be
/// inferred from a digest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DigestFunction {
    /// The function that Steading uses for all of its own data.
    #[default]
    Blake3,
    /// For Remote Execution API clients that support only SHA-256.
    Sha256,
}

impl DigestFunction {
    /// The function's name in REAPI resource names and in the store's directory names.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Blake3 => "blake3",
            Self::Sha256 => "sha256",
        }
    }
}

const DIGITS: &[u8; 16] = b"0123456789abcdef";

/// Identifies a blob by its 32-byte hash and its size. Including the size lets a reader enforce
/// limits before reading any data.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest {
    /// A BLAKE3 hash, unless the context specifies another function.
    pub hash: [u8; 32],
    /// The blob's size in bytes.
    pub size: u64,
}

/// The reason why a string is not a valid [`Digest`]. This is always a client error, so retrying
/// cannot help.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseDigestError {
    #[error("no `/` between hash and size")]
    NoSeparator,
    #[error("hash is not 64 hexadecimal digits")]
    Hash,
    #[error("size is not a valid number of bytes")]
    Size(#[source] ParseIntError),
    #[error("not in canonical form: expected `{0}`")]
    NotCanonical(Digest),
}

impl Digest {
    /// The total size of the blobs in bytes. The sum saturates, because a client can claim any
    /// size.
    pub fn total_size(all: &[Self]) -> u64 {
        all.iter().fold(0, |sum, it| sum.saturating_add(it.size))
    }

    /// Formats the hash as 64 lowercase hexadecimal digits.
    pub fn hash_hex(&self) -> String {
        let digit = |half: u8| char::from(DIGITS[usize::from(half)]);
        let mut text = String::with_capacity(64);
        for byte in self.hash {
            text.push(digit(byte >> 4));
            text.push(digit(byte & 15));
        }
        text
    }

    /// Parses a hash of 64 lowercase hexadecimal digits.
    ///
    /// # Errors
    ///
    /// Returns [`ParseDigestError::Hash`] for any other input.
    pub fn from_hex(hash: &str, size: u64) -> Result<Self, ParseDigestError> {
        let bytes = hash.as_bytes();
        if bytes.len() != 64 {
            return Err(ParseDigestError::Hash);
        }
        let mut out = [0; 32];
        for (byte, &[high, low]) in out.iter_mut().zip(bytes.as_chunks().0) {
            *byte = nibble(high)? << 4 | nibble(low)?;
        }
        Ok(Self { hash: out, size })
    }
}

/// Decodes one hexadecimal digit. A lookup table avoids a branch that the CPU could not predict for
/// random hashes.
fn nibble(digit: u8) -> Result<u8, ParseDigestError> {
    const VALUES: [Option<u8>; 256] = {
        let (mut values, mut value) = ([None; 256], 0);
        while value < DIGITS.len() {
            values[DIGITS[value] as usize] = Some(value as u8);
            value += 1;
        }
        values
    };
    VALUES[usize::from(digit)].ok_or(ParseDigestError::Hash)
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.hash_hex(), self.size)
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Digest {
    type Err = ParseDigestError;

    fn from_str(text: &str) -> Result<Self, ParseDigestError> {
        let (hash, size) = text.split_once('/').ok_or(ParseDigestError::NoSeparator)?;
        let is_padded = size.len() > 1 && size.starts_with(['0', '+']);
        let size = size.parse().map_err(ParseDigestError::Size)?;
        let digest = Self::from_hex(&hash.to_ascii_lowercase(), size)?;
        // Reject non-canonical forms such as `AB…/+7` for `ab…/7`, which would give one blob two
        // cache entries.
        if is_padded || hash.bytes().any(|byte| byte.is_ascii_uppercase()) {
            return Err(ParseDigestError::NotCanonical(digest));
        }
        Ok(digest)
    }
}

impl Encode for Digest {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.hash);
        self.size.encode(out);
    }
}

impl Decode for Digest {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let hash = reader.array::<32>()?;
        Ok(Self { hash, size: u64::decode(reader)? })
    }
}

/// Whether `text` is a full SHA-1 or SHA-256 commit ID, in uppercase or lowercase.
pub fn is_commit(text: &str) -> bool {
    [40, 64].contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_canonical_form_parses() {
        let digest = Digest { hash: [0xab; 32], size: 7 };
        let text = digest.to_string();
        assert_eq!(text.parse(), Ok(digest));
        assert_eq!(
            text.to_uppercase().parse::<Digest>(),
            Err(ParseDigestError::NotCanonical(digest))
        );
        assert_eq!(
            text.replace("/7", "/+7").parse::<Digest>(),
            Err(ParseDigestError::NotCanonical(digest))
        );
        assert_eq!("ab".parse::<Digest>(), Err(ParseDigestError::NoSeparator));
        assert_eq!("ab/7".parse::<Digest>(), Err(ParseDigestError::Hash));
    }
}
