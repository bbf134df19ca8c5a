//! Tracks which jobs of a workflow have finished, their results, and which jobs are ready to be
//! planned.

mod frontier;
pub(crate) mod job_results;
pub(crate) mod traversal;
