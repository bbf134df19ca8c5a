//! Intermediate forms of jobs and steps, used until the settings from `.steading/overlay.yml` (the
//! overlay) have been applied.

use std::collections::BTreeSet;

use super::yaml::SourcePosition;
use crate::expression::fold_case;
use crate::job::StepSpec;
use crate::workflow::Job;

/// A job, with the extra data needed to validate it after the overlay is applied.
#[derive(Debug)]
pub(super) struct ParsedJob {
    pub(super) job: Job,
    pub(super) steps: Vec<ParsedStep>,
    /// The secrets that the job's `env` reads.
    pub(super) env_secrets: BTreeSet<String>,
}

/// A step, with the extra data needed to validate it after the overlay is applied.
#[derive(Debug)]
pub(super) struct ParsedStep {
    pub(super) spec: StepSpec,
    pub(super) place: SourcePosition,
    /// The secrets that the step's own expressions read.
    pub(super) secrets: BTreeSet<String>,
    /// For the wait step that ends a `parallel` block, the number of preceding steps in the block.
    /// Otherwise 0.
    pub(super) parallel_count: usize,
}

impl ParsedStep {
    pub(super) fn new(spec: StepSpec, place: SourcePosition) -> Self {
        Self { spec, place, secrets: BTreeSet::new(), parallel_count: 0 }
    }
}

/// Returns the indexes of the steps that an overlay selector matches, by ID or else by exact name.
pub(super) fn select(steps: &[ParsedStep], selector: &str) -> Vec<usize> {
    let wanted = fold_case(selector);
    let by = |test: &dyn Fn(&StepSpec) -> bool| {
        let found = steps.iter().enumerate().filter(|(_, step)| test(&step.spec));
        found.map(|(at, _)| at).collect::<Vec<_>>()
    };
    let ids = by(&|step| fold_case(&step.id) == wanted);
    if !ids.is_empty() {
        return ids;
    }
    by(&|step| step.name.as_ref().is_some_and(|name| name.value == selector))
}
