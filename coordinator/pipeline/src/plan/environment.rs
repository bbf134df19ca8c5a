//! Environments: which one a job deploys to, and whether it may.

use steading_model::Spot;
use steading_model::limits::head;

use super::planner::{Planner, verbatim};
use super::{Deploys, PlannedJob, Site, Verdict};
use crate::expression::{Contexts, Value, fold_case};
use crate::job::{EnvironmentSpec, NATIVES_LABEL, OWN_LABELS, StepKind, Text};
use crate::parse::meant_by;
use crate::pipeline::Job;
use crate::uses::{ActionReference, NativeAction};

/// Longest way to name an environment or a release, bytes.
const NAMED_BYTES_MAX: usize = 400;

impl PlannedJob {
    /// Never on a machine that may be taken away, nor by an agent that knows no variables of environments.
    pub(super) fn deploying(mut self, deploys: Deploys) -> Self {
        if !self.labels.iter().any(|it| it == NATIVES_LABEL) {
            self.labels.push(NATIVES_LABEL.to_owned());
        }
        Self { spot: Some(Spot::Never), deploys: Some(deploys), ..self }
    }
}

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
            Value::Object(object) if object.get("name").is_some() => {
                let member = |name: &str| object.get(name).map(Value::to_text);
                // What an expression gave is a value: it is not evaluated again.
                let url = member("url")
                    .map(|value| Text { value: verbatim(&value), ..wants.name.clone() });
                (member("name").unwrap_or_default(), url)
            }
            // Without its environment it would run unasked.
            Value::Object(_) | Value::Array(_) => {
                let why = "`environment` comes to a list, or a mapping without `name`";
                return Err(self.wrong(&wants.name, why));
            }
            other => (other.to_text(), wants.url.clone()),
        };
        if let Some(text) = job.release.as_ref().filter(|_| name.is_empty()) {
            let why = "the job deploys a release, and its `environment` comes to no name";
            return Err(self.wrong(text, why));
        }
        let vars =
            self.submission.environment_vars.get(&name.to_lowercase()).cloned().unwrap_or_default();
        Ok((!name.is_empty()).then_some(EnvironmentSpec { name, url, vars }))
    }

    /// What the job asks of its environment.
    pub(super) fn deploys(
        &self,
        job: &Job,
        environment: &EnvironmentSpec,
        contexts: &Contexts,
    ) -> Result<Deploys, String> {
        let mut release = String::new();
        if let Some(text) = &job.release {
            release = self.value("release", text, contexts)?.to_text().trim().to_owned();
            // Else a mistyped output would make it a job that is approved for its commit.
            if release.is_empty() || release.len() > NAMED_BYTES_MAX {
                let bytes = release.len();
                let why = format!("`release` comes to {bytes} bytes, want a name or a digest");
                return Err(self.wrong(text, why));
            }
        }
        let rollouts = job.steps.iter().filter_map(|step| match &step.kind {
            StepKind::Uses { action, with }
                if matches!(
                    action.parse(),
                    Ok(ActionReference::Native { action: NativeAction::Rollout, .. })
                ) =>
            {
                Some(with)
            }
            _ => None,
        });
        let rollouts = Vec::from_iter(rollouts);
        let one_way = rollouts.iter().flat_map(|with| *with).any(|(name, it)| {
            name.eq_ignore_ascii_case("returns") && it.value.trim().eq_ignore_ascii_case("false")
        });
        let environment = head(&environment.name, NAMED_BYTES_MAX).to_lowercase();
        let deployment = job.environment.as_ref().and_then(|it| it.deployment.as_ref());
        let deployment =
            deployment.map(|text| self.value("deployment", text, contexts)).transpose()?;
        let is_beside = deployment.is_some_and(|it| it.to_text().eq_ignore_ascii_case("false"));
        Ok(Deploys { environment, release, rolls_out: !rollouts.is_empty(), one_way, is_beside })
    }

    /// What to do on a person's machine with a job whose environment they have not named.
    pub(super) fn stranger(&self, name: &str) -> Option<Verdict> {
        let Site::Alone(alone) = self.submission.site else { return None };
        let is_named = alone.environments.iter().any(|one| fold_case(one) == fold_case(name));
        (!is_named).then(|| {
            Verdict::LeaveOut(format!("it deploys to `{name}`: `--environment {name}` runs it"))
        })
    }

    /// What to do with a job that runs elsewhere than on a person's machine: no other one will come.
    ///
    /// # Errors
    ///
    /// A label is mistyped: left out, its job would let the run succeed.
    pub(super) fn foreign(&self, wanted: &[String]) -> Result<Option<Verdict>, String> {
        let Site::Alone(alone) = self.submission.site else { return Ok(None) };
        let has = |label: &str| alone.labels.iter().any(|one| one.eq_ignore_ascii_case(label));
        let missing = |label: &&String| !has(label) && !OWN_LABELS.contains(&label.as_str());
        let missing: Vec<&str> = wanted.iter().filter(missing).map(String::as_str).collect();
        if missing.is_empty() {
            return Ok(None);
        }
        if let Some((label, meant)) = missing.iter().find_map(|it| Some((it, meant_by(it)?))) {
            return Err(format!(
                "it runs on `{label}`: did you mean `{meant}`? If not, `--labels {label}` runs it here"
            ));
        }
        let (named, given) = (missing.join("`, `"), missing.join(","));
        Ok(Some(Verdict::LeaveOut(format!(
            "it runs on `{named}`, which this machine is not: `--labels {given}` runs it all the same"
        ))))
    }
}
