//! Random values: secure bytes for secrets, and cheap numbers for names and jitter.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::io;
use std::time::Duration;

/// Returns cryptographically secure random bytes from the kernel, for keys and secrets.
///
/// # Errors
///
/// Fails if the kernel's generator is unavailable.
pub fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|why| {
        io::Error::other(format!("cannot get random bytes from the kernel: {why}"))
    })?;
    Ok(bytes)
}

/// Returns a random number for names and jitter, derived from the keys of a new `RandomState`. Not
/// suitable for secrets.
pub fn random() -> u64 {
    RandomState::new().build_hasher().finish()
}

/// Returns a random duration between half of `pause` and `pause`, so that clients that failed
/// together do not retry together.
pub fn jittered(pause: Duration) -> Duration {
    pause * (256 + u32::from(random() as u8)) / 512
}

/// A random (version 4) UUID. Not for secrets.
pub fn uuid() -> String {
    let mut bytes = [random().to_le_bytes(), random().to_le_bytes()].concat();
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    let hex = hex::encode(bytes);
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uuid_is_random_and_has_version_four() {
        let (one, other) = (uuid(), uuid());
        assert_ne!(one, other);
        assert_eq!(one.len(), 36);
        assert_eq!(one.as_bytes()[14], b'4');
        assert!(matches!(one.as_bytes()[19], b'8' | b'9' | b'a' | b'b'));
    }
}
