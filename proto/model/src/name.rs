//! Validated names that clients choose. A name is validated once when parsed, and the type
//! guarantees validity from then on.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::codec::{Decode, DecodeError, Encode, Reader};
use crate::ids::ProjectId;
use crate::limits::{NAME_BYTES_MAX, truncate_utf8};
use crate::tenancy::Trust;

/// The reason why a string is not a valid name. This is always a client error.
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
    /// The name of a project, which is the unit of tenancy.
    ProjectName = "project name";
    /// The name of an authenticated caller.
    Principal = "principal";
    /// A client-chosen ID that makes a mutation idempotent. Repeating a request with the same ID
    /// and body returns the same response and has no further effect.
    RequestId = "request id";
}

impl ProjectName {
    /// Builds the name of a cache scope (a partition of the cache), for a field that otherwise
    /// holds a project name.
    ///
    /// The scope of project 7 is `@7`. A branch's scope is `@7/TRUST-BRANCH`, with only the letters
    /// and digits of the branch name.
    pub fn scope(project: ProjectId, below: Option<(Trust, &str)>) -> Self {
        let mut name = format!("@{}", project.counter());
        if let Some((trust, branch)) = below {
            name.push_str(&format!("/{trust}-"));
            name.extend(truncate_utf8(branch, 64).chars().filter(char::is_ascii_alphanumeric));
        }
        Self(name.into())
    }

    /// Whether this is the name of a cache scope rather than of a project.
    pub fn is_scope(&self) -> bool {
        self.0.starts_with('@')
    }
}

impl Principal {
    /// The principal for actions that the farm takes by itself. No certificate can have this name.
    pub fn farm() -> Self {
        Self("farm:itself".into())
    }

    /// The principal that owns the runs created by bridges, which provide ephemeral runners to a
    /// forge's CI system. No certificate can have this name.
    pub fn bridge() -> Self {
        Self("farm:bridge".into())
    }

    /// The principal that owns the runs started by forge events. No certificate can have this name.
    pub fn event() -> Self {
        Self("farm:event".into())
    }

    /// Whether this is an ordinary client, whose permissions come from grants. False for admins and
    /// for local callers on a coordinator's machine.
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
