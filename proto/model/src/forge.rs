//! The kinds of Git hosting server (forge) that Steading integrates with.

use std::fmt;
use std::str::FromStr;

use crate::codec::variants;

/// A kind of Git hosting server with its own CI system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Forge {
    GitHub,
    Forgejo,
    Gitea,
}

variants! { Forge { 0 = GitHub, 1 = Forgejo, 2 = Gitea } }

impl Forge {
    /// The lowercase name used on the command line and in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::GitHub => "github",
            Self::Forgejo => "forgejo",
            Self::Gitea => "gitea",
        }
    }
}

/// Formats the product name, such as `GitHub`.
impl fmt::Display for Forge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The string is not the name of a [`Forge`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown forge `{0}`: expected github, forgejo or gitea")]
pub struct ParseForgeError(String);

impl FromStr for Forge {
    type Err = ParseForgeError;

    fn from_str(text: &str) -> Result<Self, ParseForgeError> {
        let all = [Self::GitHub, Self::Forgejo, Self::Gitea];
        all.into_iter().find(|it| it.as_str() == text).ok_or_else(|| ParseForgeError(text.into()))
    }
}
