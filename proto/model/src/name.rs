//! Names that clients choose. Parsed at the edge; inside, the type is the proof.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::codec::{Decode, DecodeError, Encode, Reader};
use crate::ids::ProjectId;
use crate::limits::{NAME_BYTES_MAX, head};
use crate::tenancy::Trust;

/// Why a string is not a name. Always the sender's mistake.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseNameError {
    #[error("the {what} is empty")]
    Empty { what: &'static str },
    #[error("the {what} is too long: {len} bytes, the limit is {NAME_BYTES_MAX}")]
    TooLong { what: &'static str, len: usize },
    #[error(
        "invalid character `{character}` in {what}: only letters, digits, `-`, `_`, `.`, `:`, `/` \
         and `@` are allowed"
    )]
    Character { what: &'static str, character: char },
}

macro_rules! names {
    ($($(#[$doc:meta])* $name:ident = $what:literal;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// The name as it was given.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = ParseNameError;

            fn from_str(text: &str) -> Result<Self, ParseNameError> {
                check_name($what, text)?;
                Ok(Self(text.into()))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl Encode for $name {
            fn encode(&self, out: &mut Vec<u8>) {
                self.as_str().encode(out);
            }
        }

        impl Decode for $name {
            fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                String::decode(reader)?.parse().map_err(|_| DecodeError::Invalid($what))
            }
        }
    )*};
}

names! {
    /// The unit of tenancy.
    ProjectName = "project name";
    /// Who asks, from the authenticated identity.
    Principal = "principal";
    /// Makes a client's mutation idempotent: the same id with the same body has
    /// one effect and one answer.
    RequestId = "request id";
}

impl ProjectName {
    /// Names a scope of the cache, which stands where a project's name did: `@7`, or one below it
    /// for a branch, of whose name letters and digits count.
    pub fn scope(project: ProjectId, below: Option<(Trust, &str)>) -> Self {
        let mut name = format!("@{}", project.counter());
        if let Some((trust, branch)) = below {
            name.push_str(&format!("/{trust}-"));
            name.extend(head(branch, 64).chars().filter(char::is_ascii_alphanumeric));
        }
        Self(name.into())
    }

    /// Whether it begins as scopes do, and so is no name of a project.
    pub fn is_scope(&self) -> bool {
        self.0.starts_with('@')
    }
}

impl Principal {
    /// Who did what the farm does by itself. No certificate has this name.
    pub fn farm() -> Self {
        Self("farm:itself".into())
    }

    /// Whose the runs are that bridges hire. No certificate has this name.
    pub fn bridge() -> Self {
        Self("farm:bridge".into())
    }

    /// Whose the runs are that events of forges start. No certificate has this name.
    pub fn event() -> Self {
        Self("farm:event".into())
    }

    /// Whether grants say what it may do: it is neither an admin's name, nor that of who reaches a
    /// coordinator on its own machine.
    pub fn is_client(&self) -> bool {
        !self.0.contains(':') && self.as_str() != "local"
    }
}

fn check_name(what: &'static str, text: &str) -> Result<(), ParseNameError> {
    if text.is_empty() {
        return Err(ParseNameError::Empty { what });
    }
    if text.len() > NAME_BYTES_MAX {
        return Err(ParseNameError::TooLong { what, len: text.len() });
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:/@".contains(c);
    match text.chars().find(|&c| !allowed(c)) {
        None => Ok(()),
        Some(character) => Err(ParseNameError::Character { what, character }),
    }
}
