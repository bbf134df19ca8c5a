//! Where people keep their repositories, and the CI that comes with that.

use std::fmt;
use std::str::FromStr;

use crate::codec::variants;

/// A kind of server that has jobs for runners.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Forge {
    GitHub,
    Forgejo,
    Gitea,
}

variants! { Forge { 0 = GitHub, 1 = Forgejo, 2 = Gitea } }

impl Forge {
    /// Its word on the command line and in documents.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::GitHub => "github",
            Self::Forgejo => "forgejo",
            Self::Gitea => "gitea",
        }
    }
}

/// Its name in a sentence.
impl fmt::Display for Forge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The word names no [`Forge`].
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
