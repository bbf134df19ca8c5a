//! Follows a run and displays its progress and final summary.

pub(crate) mod follow;
pub(crate) mod run_summary;
pub(crate) mod screen;
