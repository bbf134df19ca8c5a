//! Reports that a job produces besides its log: JUnit test results and step summaries.

pub(crate) mod junit;
pub(crate) mod step_summary;
