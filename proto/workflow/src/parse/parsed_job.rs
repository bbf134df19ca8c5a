//! Intermediate forms of jobs and steps, used until the settings from `.steading/overlay.yml` (the
//! overlay) have been applied.

use super::yaml::SourcePosition;
use crate::expression::fold_case;
use crate::job::{StepKind, StepSpec};
use crate::workflow::Job;

/// A job, with the extra data needed to validate it after the overlay is applied.
#[derive(Debug)]
pub(super) struct ParsedJob {
    pub(super) job: Job,
    pub(super) steps: Vec<ParsedStep>,
}

/// A step, with the extra data needed to validate it after the overlay is applied.
#[derive(Debug)]
pub(super) struct ParsedStep {
    pub(super) spec: StepSpec,
    pub(super) place: SourcePosition,
    /// True if the step has `cache: false`.
    pub(super) opts_out_of_cache: bool,
    /// For the wait step that ends a `parallel` block, the number of preceding steps in the block.
    /// Otherwise 0.
    pub(super) parallel_count: usize,
}

impl ParsedStep {
    pub(super) fn new(spec: StepSpec, place: SourcePosition) -> Self {
        Self { spec, place, opts_out_of_cache: false, parallel_count: 0 }
    }

    /// The name under which the step is displayed, with its expressions as written.
    pub(super) fn display_name(&self) -> String {
        match (&self.spec.name, &self.spec.kind) {
            (Some(name), _) => name.value.clone(),
            (None, StepKind::Run { script, .. }) => {
                let first_line = script.value.trim().lines().next().unwrap_or_default();
                format!("Run {}", first_line.trim_end())
            }
            (None, StepKind::Uses { action, .. }) => format!("Run {action}"),
            (None, StepKind::Wait { .. } | StepKind::Cancel { .. }) => self.spec.id.clone(),
        }
    }
}

/// Finds the steps of a job that the overlay selects.
pub(super) struct StepSelector {
    /// The case-folded ID, the displayed name, and whether the name is explicit, for each step.
    steps: Vec<(String, String, bool)>,
}

impl StepSelector {
    pub(super) fn new(steps: &[ParsedStep]) -> Self {
        let names =
            |it: &ParsedStep| (fold_case(&it.spec.id), it.display_name(), it.spec.name.is_some());
        Self { steps: steps.iter().map(names).collect() }
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.steps.iter().map(|(_, name, _)| name.as_str())
    }

    /// Returns the indexes of the steps that `selector` matches: by ID, or else by `name`, or else
    /// by the displayed name of an unnamed step.
    pub(super) fn select(&self, selector: &str) -> Vec<usize> {
        let wanted = fold_case(selector);
        if let Some(at) = self.steps.iter().position(|(id, ..)| *id == wanted) {
            return vec![at];
        }
        let matching = (0..self.steps.len()).filter(|&at| self.steps[at].1 == selector);
        let (named, unnamed): (Vec<_>, Vec<_>) = matching.partition(|&at| self.steps[at].2);
        if named.is_empty() { unnamed } else { named }
    }
}
