//! Why nothing was heard from the coordinators.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// The endpoints, by what went wrong with them.
pub(super) type ByCause = BTreeMap<String, BTreeSet<String>>;

/// Names all, and each cause once. The source is the last one.
#[derive(Debug, thiserror::Error)]
#[error("{all}")]
pub(super) struct Unreached {
    all: String,
    source: io::Error,
}

impl Unreached {
    pub(super) fn new(by_cause: &ByCause, source: io::Error) -> Self {
        let all = by_cause.iter().map(|(cause, endpoints)| {
            format!("{}: {cause}", Vec::from_iter(endpoints.iter().cloned()).join(", "))
        });
        Self { all: Vec::from_iter(all).join("; "), source }
    }
}
