//! Commands that inspect runs and their logs, artifacts and test results.

pub(crate) mod artifacts;
pub(crate) mod explain;
pub(crate) mod logs;
pub(crate) mod runs;
pub(crate) mod search_and_tests;
pub(crate) mod summary;
pub(crate) mod watch;
pub(crate) mod web;
