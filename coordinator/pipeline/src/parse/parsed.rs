//! Jobs and steps as they were read, until the overlay is known.

use std::collections::BTreeSet;

use super::yaml::Place;
use crate::expression::fold_case;
use crate::job::StepSpec;
use crate::pipeline::Job;

/// A job, and what is checked of it once the overlay is known.
#[derive(Debug)]
pub(super) struct ParsedJob {
    pub(super) job: Job,
    pub(super) steps: Vec<ParsedStep>,
    /// Secrets that its `env` uses.
    pub(super) env_secrets: BTreeSet<String>,
}

/// A step, and what is checked of it once the overlay is known.
#[derive(Debug)]
pub(super) struct ParsedStep {
    pub(super) spec: StepSpec,
    pub(super) place: Place,
    /// Secrets that its own expressions use.
    pub(super) secrets: BTreeSet<String>,
    /// How many steps before it are its group: those of a `parallel`.
    pub(super) beside: usize,
}

impl ParsedStep {
    pub(super) fn new(spec: StepSpec, place: Place) -> Self {
        Self { spec, place, secrets: BTreeSet::new(), beside: 0 }
    }
}

/// The step that a selector of the overlay means: by id, or by exact name.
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
