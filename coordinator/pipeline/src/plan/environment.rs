//! Environments: which one a job deploys to, and whether it may.

use super::leg::{Planner, place, verbatim};
use super::{Site, Verdict};
use crate::expression::{Contexts, Value, fold_case};
use crate::job::OWN_LABELS;
use crate::job::{EnvironmentSpec, Text};
use crate::pipeline::Job;

impl Planner<'_> {
    /// The environment that the job deploys to; an empty name is none.
    pub(super) fn environment(
        &self,
        job: &Job,
        contexts: &Contexts,
    ) -> Result<Option<EnvironmentSpec>, String> {
        let Some(wants) = &job.environment else { return Ok(None) };
        let value = self.value("environment", &wants.name, contexts)?;
        let (name, url) = match &value {
            Value::Object(object) => {
                let member = |name: &str| object.get(name).map(Value::to_text);
                // What an expression gave is a value: it is not evaluated again.
                let url = member("url")
                    .map(|value| Text { value: verbatim(&value), ..wants.name.clone() });
                (member("name").unwrap_or_default(), url)
            }
            other => (other.to_text(), wants.url.clone()),
        };
        Ok((!name.is_empty()).then_some(EnvironmentSpec { name, url }))
    }

    /// What to do with a job whose environment nobody knows here.
    pub(super) fn stranger(&self, job: &Job, name: &str) -> Option<Verdict> {
        let knows = |known: &[String]| known.iter().any(|one| fold_case(one) == fold_case(name));
        let at = job.environment.as_ref().map(|wants| wants.name.clone()).unwrap_or_default();
        let place = place(self.file(), &at);
        match self.submission.site {
            Site::Nowhere => None,
            Site::Farm(known) => (!knows(known)).then(|| {
                Verdict::Fail(format!(
                    "{place}: the environment `{name}` is not known here, nor what guards it; \
                     coordinators learn it by `--environment {name}`"
                ))
            }),
            Site::Alone(alone) => (!knows(&alone.environments)).then(|| {
                Verdict::LeaveOut(format!("it deploys to `{name}`: `--environment {name}` runs it"))
            }),
        }
    }

    /// What to do with a job that runs elsewhere than on a person's machine: no other one will come.
    pub(super) fn foreign(&self, wanted: &[String]) -> Option<Verdict> {
        let Site::Alone(alone) = self.submission.site else { return None };
        let has = |label: &str| alone.labels.iter().any(|one| one.eq_ignore_ascii_case(label));
        let missing = |label: &&String| !has(label) && !OWN_LABELS.contains(&label.as_str());
        let missing: Vec<&str> = wanted.iter().filter(missing).map(String::as_str).collect();
        if missing.is_empty() {
            return None;
        }
        let (named, given) = (missing.join("`, `"), missing.join(","));
        Some(Verdict::LeaveOut(format!(
            "it runs on `{named}`, which this machine is not: `--labels {given}` runs it all the same"
        )))
    }
}
