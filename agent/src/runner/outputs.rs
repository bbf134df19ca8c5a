//! Evaluates a job's outputs and its deployment URL.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use steading_model::limits::OUTPUT_BYTES_MAX;
use steading_model::{Conclusion, FailureClass};
use steading_pipeline::expression::Status;
use steading_pipeline::job::{Annotation, Text};

use super::state::JobState;
use super::{Job, written};

/// Maximum total size in bytes of a job's outputs. They are sent in one message.
const JOB_OUTPUTS_BYTES_MAX: usize = 20 << 20;

/// Maximum length of `environment.url`, in bytes.
const URL_BYTES_MAX: usize = 4 << 10;

impl Job<'_> {
    /// Evaluates the job's outputs. As on GitHub, an evaluation error fails the job and discards
    /// all outputs, and an output that may contain a secret is skipped.
    pub(super) async fn collect_outputs(&mut self) {
        let values = match self.state.evaluate(values).await {
            Ok(values) => values,
            Err(error) => {
                let message = format!("cannot evaluate the job's outputs: {error}");
                self.annotate("error", &message);
                if self.state.scope.status == Status::Success {
                    self.state.scope.status = Status::Failure;
                    self.failed_class = Some(FailureClass::Config);
                    self.end.message = message;
                }
                return;
            }
        };
        let mut bytes = 0;
        // As on GitHub, an empty output is omitted.
        for (name, value) in values.into_iter().filter(|(_, value)| !value.is_empty()) {
            bytes += written(&value);
            let why = if self.state.secrets.occur_in(&value) {
                "it may contain a secret".to_owned()
            } else if value.len() > OUTPUT_BYTES_MAX {
                format!("it is too large ({} bytes)", value.len())
            } else if bytes > JOB_OUTPUTS_BYTES_MAX {
                format!("the job's outputs exceed the total limit of {JOB_OUTPUTS_BYTES_MAX} bytes")
            } else {
                self.end.result.outputs.insert(name, value);
                continue;
            };
            self.annotate("warning", &format!("skipped output `{name}`: {why}"));
        }
    }

    /// Evaluates `environment.url`. Unlike on GitHub, an evaluation error does not fail the job,
    /// because the farm would then lose track of what is deployed.
    pub(super) async fn collect_environment_url(&mut self) {
        if self.end.conclusion != Conclusion::Success
            || environment_url_expression(&self.state).is_none()
        {
            return;
        }
        let why = match self.state.evaluate(url).await {
            Err(error) => error.to_string(),
            Ok(url) if self.state.secrets.occur_in(&url) => "it may contain a secret".to_owned(),
            Ok(url) if url.len() > URL_BYTES_MAX => {
                format!("it is too large ({} bytes)", url.len())
            }
            Ok(url) => return url.trim().clone_into(&mut self.end.result.environment_url),
        };
        self.annotate("warning", &format!("skipped `environment.url`: {why}"));
    }

    /// Adds a job-level annotation and writes it to the job's log.
    pub(super) fn annotate(&mut self, level: &str, message: &str) {
        self.log(level, message);
        let (level, message) = (level.to_owned(), message.to_owned());
        self.end.result.annotations.push(Annotation { level, message, ..Annotation::default() });
    }
}

fn values(state: &JobState<'_>) -> Result<BTreeMap<String, String>, String> {
    let contexts = LazyCell::new(|| state.contexts(&state.env, ""));
    let value = |text| state.text(text, &contexts).map_err(|error| error.to_string());
    state.spec.outputs.iter().map(|(name, text)| Ok((name.clone(), value(text)?))).collect()
}

fn environment_url_expression<'a>(state: &'a JobState<'_>) -> Option<&'a Text> {
    state.spec.environment.as_ref()?.url.as_ref()
}

fn url(state: &JobState<'_>) -> Result<String, String> {
    let contexts = LazyCell::new(|| state.contexts(&state.env, ""));
    let value =
        environment_url_expression(state).map(|text| state.text(text, &contexts)).transpose();
    value.map(Option::unwrap_or_default).map_err(|error| error.to_string())
}
