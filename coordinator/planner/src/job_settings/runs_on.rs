//! Evaluates `runs-on` into the labels that an agent must have to run a job.

use std::collections::BTreeSet;

use steading_model::limits::LABELS_MAX;

use crate::workflow_planner::Planner;
use steading_workflow::expression::{Contexts, Value};
use steading_workflow::job::{CAPABILITY_LABELS, StepSpec, Text};
use steading_workflow::{Job, RunsOn};

/// Prefix of the label that represents a runner group.
const GROUP_PREFIX: &str = "group:";

impl Planner<'_> {
    /// Returns the job's distinct lowercase `runs-on` labels, followed by the capability labels
    /// that its steps require.
    pub(crate) fn labels(&self, job: &Job, contexts: &Contexts) -> Result<Vec<String>, String> {
        let RunsOn { labels, group } = &job.runs_on;
        let mut found = Vec::new();
        if let Some(group) = group {
            let name = self.value("group", group, contexts)?.to_text();
            found.push(format!("{GROUP_PREFIX}{name}"));
            self.check_labels(group, &found)?;
        }
        for text in labels {
            collect_labels(&self.value("runs-on", text, contexts)?, &mut found);
            self.check_labels(text, &found)?;
        }
        let mut labels: Vec<String> = Vec::new();
        for label in found.iter().map(|label| label.trim().to_lowercase()) {
            if !labels.contains(&label) {
                labels.push(label);
            }
        }
        let at = job.runs_on.labels.first().or(group.as_ref()).cloned().unwrap_or_default();
        if labels.is_empty() {
            return Err(self.error_at(&at, "`runs-on` evaluates to no labels"));
        }
        let max = LABELS_MAX - CAPABILITY_LABELS.len();
        if labels.len() > max {
            let count = labels.len();
            return Err(self.error_at(
                &at,
                format!("`runs-on` has too many labels: {count}, the limit is {max}"),
            ));
        }
        let own: BTreeSet<&str> = job.steps.iter().filter_map(StepSpec::required_label).collect();
        labels.extend(own.into_iter().map(str::to_owned));
        Ok(labels)
    }

    /// Rejects an empty label, as GitHub's schema does. Ignoring the label would let the job run on
    /// the wrong machines.
    fn check_labels(&self, last: &Text, found: &[String]) -> Result<(), String> {
        if found.iter().any(|label| ["", GROUP_PREFIX].contains(&label.trim())) {
            let why = format!("`runs-on`: `{}` evaluates to an empty label", last.value);
            return Err(self.error_at(last, why));
        }
        Ok(())
    }
}

/// Collects the labels from a string, an array of strings, or an object with `group` and `labels`.
fn collect_labels(value: &Value, labels: &mut Vec<String>) {
    match value {
        Value::Array(items) => items.items().iter().for_each(|item| labels.push(item.to_text())),
        Value::Object(object) => {
            if let Some(group) = object.get("group") {
                labels.push(format!("{GROUP_PREFIX}{}", group.to_text()));
            }
            match object.get("labels") {
                Some(inner @ Value::Array(_)) => collect_labels(inner, labels),
                other => labels.extend(other.map(Value::to_text)),
            }
        }
        other => labels.push(other.to_text()),
    }
}
