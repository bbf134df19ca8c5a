//! Evaluates the environment that a job deploys to, and the release that it deploys.

use steading_model::Spot;
use steading_model::limits::truncate_utf8;

use crate::workflow_planner::{Planner, escape_expressions};
use crate::{PlannedDeployment, PlannedJob};
use steading_workflow::Job;
use steading_workflow::action::{ActionReference, NativeAction};
use steading_workflow::expression::{Contexts, Value};
use steading_workflow::job::{EnvironmentSpec, StepKind, Text};

/// Maximum length in bytes of an environment name or a release reference.
const NAMED_BYTES_MAX: usize = 400;

impl PlannedJob {
    /// Marks the job as a deployment, which never runs on a spot machine.
    pub(crate) fn with_deployment(self, deploys: PlannedDeployment) -> Self {
        Self { spot: Some(Spot::Never), deploys: Some(deploys), ..self }
    }
}

impl Planner<'_> {
    /// Evaluates the job's `environment`. Returns `None` if the name is empty.
    pub(crate) fn environment(
        &self,
        job: &Job,
        contexts: &Contexts,
    ) -> Result<Option<EnvironmentSpec>, String> {
        let Some(setting) = &job.environment else { return Ok(None) };
        let value = self.value("environment", &setting.name, contexts)?;
        let (name, url) = match &value {
            Value::Object(object) if object.get("name").is_some() => {
                let member = |name: &str| object.get(name).map(Value::to_text);
                // Escape the URL, so that the agent does not evaluate the expression's result
                // again.
                let url = member("url").map(|value| Text {
                    value: escape_expressions(&value),
                    ..setting.name.clone()
                });
                (member("name").unwrap_or_default(), url)
            }
            // Ignoring the invalid value would run the job without the environment's approval
            // rules.
            Value::Object(_) | Value::Array(_) => {
                let why = "`environment` evaluates to an array or a mapping without `name`";
                return Err(self.error_at(&setting.name, why));
            }
            other => (other.to_text(), setting.url.clone()),
        };
        if let Some(text) = job.release.as_ref().filter(|_| name.is_empty()) {
            let why = "the job deploys a release, but its `environment` evaluates to an empty name";
            return Err(self.error_at(text, why));
        }
        let vars =
            self.submission.environment_vars.get(&name.to_lowercase()).cloned().unwrap_or_default();
        Ok((!name.is_empty()).then_some(EnvironmentSpec { name, url, vars }))
    }

    /// Evaluates the deployment that the job requests.
    pub(crate) fn deploys(
        &self,
        job: &Job,
        environment: &EnvironmentSpec,
        contexts: &Contexts,
    ) -> Result<PlannedDeployment, String> {
        let release = self.release(job, contexts)?;
        let one_way = rollout_steps(job).flatten().any(|(name, it)| {
            name.eq_ignore_ascii_case("returns") && it.value.trim().eq_ignore_ascii_case("false")
        });
        let environment = truncate_utf8(&environment.name, NAMED_BYTES_MAX).to_lowercase();
        let deployment = job.environment.as_ref().and_then(|it| it.deployment.as_ref());
        let deployment =
            deployment.map(|text| self.value("deployment", text, contexts)).transpose()?;
        let deployment = deployment.and_then(|it| it.to_text().to_lowercase().parse().ok());
        let rolls_out = rollout_steps(job).next().is_some();
        Ok(PlannedDeployment { environment, release, rolls_out, one_way, deployment })
    }

    /// The release that the job names in `x-steading`, or an empty string if it names none.
    pub(crate) fn release(&self, job: &Job, contexts: &Contexts) -> Result<String, String> {
        let Some(text) = &job.release else { return Ok(String::new()) };
        let release = self.value("release", text, contexts)?.to_text().trim().to_owned();
        // Reject an empty release name. Otherwise a mistyped output would silently make this a
        // deployment without a release, and approvers would approve the commit instead.
        if release.is_empty() || release.len() > NAMED_BYTES_MAX {
            let bytes = release.len();
            let why = format!(
                "`release` must be a name or a digest of 1 to {NAMED_BYTES_MAX} bytes, \
                 found {bytes} bytes"
            );
            return Err(self.error_at(text, why));
        }
        Ok(release)
    }
}

/// The inputs of each of the job's own `steading/rollout` steps.
pub(crate) fn rollout_steps(job: &Job) -> impl Iterator<Item = &[(String, Text)]> {
    job.steps.iter().filter_map(|step| match &step.kind {
        StepKind::Uses { action, with }
            if matches!(
                action.parse(),
                Ok(ActionReference::Native { action: NativeAction::Rollout, .. })
            ) =>
        {
            Some(&with[..])
        }
        _ => None,
    })
}
