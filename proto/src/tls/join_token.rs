//! The text format of join tokens.

use std::fmt;
use std::str::FromStr;

use super::certificate::SpkiHash;

/// Maximum length of a token's ID or secret.
const PART_BYTES_MAX: usize = 64;

/// The string is not a valid join token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected the form `ID.SECRET.PIN`, as printed by `stead token create`")]
pub struct ParseTokenError;

/// A join token of the form `ID.SECRET.PIN`.
///
/// `ID` identifies the token, and `SECRET` proves possession of it. `PIN` is the public key hash of
/// a CA in every coordinator's chain, which lets the joining member authenticate the farm.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    pub id: String,
    pub secret: String,
    pub pin: SpkiHash,
}

impl JoinToken {
    /// The number of random bytes in a newly generated secret. The secret is encoded in
    /// hexadecimal.
    pub const SECRET_BYTES: usize = 24;
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.id, self.secret, self.pin)
    }
}

/// Omits the secret.
impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken").field("id", &self.id).finish_non_exhaustive()
    }
}

impl FromStr for JoinToken {
    type Err = ParseTokenError;

    fn from_str(text: &str) -> Result<Self, ParseTokenError> {
        let mut parts = text.trim().split('.');
        let (Some(id), Some(secret), Some(pin), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(ParseTokenError);
        };
        let is_word = |part: &str| {
            (1..=PART_BYTES_MAX).contains(&part.len())
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric())
        };
        if !is_word(id) || !is_word(secret) {
            return Err(ParseTokenError);
        }
        let pin = pin.parse().map_err(|_| ParseTokenError)?;
        Ok(Self { id: id.to_owned(), secret: secret.to_owned(), pin })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_round_trips_and_debug_hides_its_secret() {
        let text = format!("7f3a.c0ffee.{}", "ab".repeat(32));
        let token: JoinToken = text.parse().unwrap();
        assert_eq!(token.to_string(), text);
        assert!(!format!("{token:?}").contains("c0ffee"));
        for broken in ["", "a.b", "a.b.c", &format!("{text}.x"), &text[..text.len() - 1]] {
            assert_eq!(broken.parse::<JoinToken>(), Err(ParseTokenError), "{broken}");
        }
    }
}
