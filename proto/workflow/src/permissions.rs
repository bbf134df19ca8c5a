//! A job's token permissions (`permissions:`) and its access to the `actions/cache` store
//! (`cache-mode:`).

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The access level for one permission scope.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    #[default]
    None,
    Read,
    Write,
}

use Level::{None as No, Read, Write};

impl Level {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Read => "read",
            Self::Write => "write",
        }
    }
}

/// The scope for OIDC identity tokens, which is granted only if a workflow requests it.
pub const ID_TOKEN: &str = "id-token";

/// Every permission scope, with the levels that it supports.
pub(crate) const SCOPES: &[(&str, &[Level])] = &[
    ("actions", ANY),
    ("artifact-metadata", ANY),
    ("attestations", ANY),
    ("checks", ANY),
    ("code-quality", ANY),
    ("contents", ANY),
    ("copilot-requests", &[Write, No]),
    ("deployments", ANY),
    ("discussions", ANY),
    ("drives", ANY),
    (ID_TOKEN, &[Write, No]),
    ("issues", ANY),
    ("models", &[Read, No]),
    ("packages", ANY),
    ("pages", ANY),
    ("pull-requests", ANY),
    ("repository-projects", ANY),
    ("security-events", ANY),
    ("statuses", ANY),
    ("vulnerability-alerts", &[Read, No]),
];

const ANY: &[Level] = &[Read, Write, No];

/// The `permissions:` of a workflow or job. Unlisted scopes get no access.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    levels: BTreeMap<&'static str, Level>,
}

impl Permissions {
    /// Implements `read-all` and `write-all`. Each scope gets its highest supported level up to
    /// `level`.
    pub(crate) fn all(level: Level) -> Self {
        let levels = SCOPES.iter().map(|(scope, known)| {
            let most = known.iter().copied().filter(|known| *known <= level).max();
            (*scope, most.unwrap_or_default())
        });
        Self { levels: levels.collect() }
    }

    pub fn set(&mut self, scope: &'static str, level: Level) {
        self.levels.insert(scope, level);
    }

    pub fn level(&self, scope: &str) -> Level {
        self.levels.get(scope).copied().unwrap_or_default()
    }

    /// Iterates over the scopes that have any access.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, Level)> {
        let given = self.levels.iter().filter(|(_, level)| **level > Level::None);
        given.map(|(scope, level)| (*scope, *level))
    }

    /// Lists the scopes in which `self` exceeds `allowed`, as `(scope, requested, allowed)`.
    pub(crate) fn exceeding(&self, allowed: &Self) -> Vec<(&'static str, Level, Level)> {
        let wanted = self.iter().map(|(scope, level)| (scope, level, allowed.level(scope)));
        wanted.filter(|(_, wanted, given)| wanted > given).collect()
    }
}

/// A job's access to the `actions/cache` store, from `cache-mode:`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CacheMode {
    None,
    Read,
    WriteOnly,
    /// Both read and write access.
    Write,
}

impl CacheMode {
    pub const ALL: [Self; 4] = [Self::Read, Self::Write, Self::WriteOnly, Self::None];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Read => "read",
            Self::WriteOnly => "write-only",
            Self::Write => "write",
        }
    }

    pub const fn reads(self) -> bool {
        matches!(self, Self::Read | Self::Write)
    }

    pub const fn writes(self) -> bool {
        matches!(self, Self::Write | Self::WriteOnly)
    }

    /// The access that both modes allow.
    #[must_use]
    pub const fn intersect(self, other: Self) -> Self {
        match (self.reads() && other.reads(), self.writes() && other.writes()) {
            (true, true) => Self::Write,
            (true, false) => Self::Read,
            (false, true) => Self::WriteOnly,
            (false, false) => Self::None,
        }
    }
}

impl fmt::Display for CacheMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_called_workflow_gets_no_more_cache_access_than_its_caller() {
        use CacheMode::{None, Read, Write, WriteOnly};
        for (caller, called, both) in [
            (Write, Write, Write),
            (Write, Read, Read),
            (Read, Write, Read),
            (Read, WriteOnly, None),
            (WriteOnly, Write, WriteOnly),
            (None, Write, None),
        ] {
            assert_eq!(caller.intersect(called), both, "{caller} and {called}");
        }
    }

    #[test]
    fn read_all_and_write_all_use_each_scopes_highest_level() {
        let (read, write) = (Permissions::all(Read), Permissions::all(Write));
        assert_eq!((read.level("contents"), read.level("id-token")), (Read, Level::None));
        assert_eq!((write.level("models"), write.level("id-token")), (Read, Write));
        assert_eq!(read.exceeding(&write), []);
        assert_eq!(Permissions::default().iter().count(), 0);
    }
}
