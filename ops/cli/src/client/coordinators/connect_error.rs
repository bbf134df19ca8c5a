//! The error for a failure to connect to any coordinator.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Maps each error message to the endpoints that failed with that message.
pub(super) type EndpointsByCause = BTreeMap<String, BTreeSet<String>>;

/// Lists all failed endpoints, grouped by cause. The source is the most recent error.
#[derive(Debug, thiserror::Error)]
#[error("{all}")]
pub(super) struct AllEndpointsFailed {
    all: String,
    source: io::Error,
}

impl AllEndpointsFailed {
    pub(super) fn new(by_cause: &EndpointsByCause, source: io::Error) -> Self {
        let all = by_cause.iter().map(|(cause, endpoints)| {
            format!("{}: {cause}", Vec::from_iter(endpoints.iter().cloned()).join(", "))
        });
        Self { all: Vec::from_iter(all).join("; "), source }
    }
}
