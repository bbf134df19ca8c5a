//! Builds the part of a job specification that all jobs (legs) of a matrix share, which is nearly
//! all of it.

use std::collections::BTreeSet;

use crate::workflow_planner::{Planner, escape_expressions};
use steading_workflow::Job;
use steading_workflow::SharedValue;
use steading_workflow::StoredSpec;
use steading_workflow::expression::Value;
use steading_workflow::job::credentials::SecretNames;
use steading_workflow::job::{EnvLayer, JobSpec, SecretScope, Text};

/// The spec fields that are identical for all legs of a job.
pub(crate) struct SharedSpec {
    /// Each shared value, with the JSON pointer to its location in the spec.
    members: Vec<(String, SharedValue)>,
    env_layers: usize,
    reads_secrets: Option<BTreeSet<String>>,
    /// The secrets that reach a step which can have side effects.
    pub(crate) secrets_given: SecretNames,
}

impl SharedSpec {
    /// Whether any shared value is stored as a separate blob.
    pub(crate) fn has_parts(&self) -> bool {
        self.members.iter().any(|(_, shared)| matches!(shared, SharedValue::Part(_)))
    }

    /// Serializes a leg's spec by combining its own fields with the shared fields.
    pub(crate) fn write(&self, own: JobSpec) -> Result<Vec<u8>, String> {
        let env = vec![EnvLayer::new(); self.env_layers];
        let own = JobSpec { env, reads_secrets: self.reads_secrets.clone(), ..own };
        StoredSpec::write(&own, &self.members).map_err(|error| error.to_string())
    }
}

impl<'a> Planner<'a> {
    pub(crate) fn shared_spec(
        &self,
        job: &'a Job,
        needs: &Value,
        legs: usize,
    ) -> Result<SharedSpec, String> {
        let (ledger, submission) = (&self.budget, self.submission);
        // The `env` of the workflow, the submission and the job, in that order. Later layers
        // override earlier layers.
        let mut env = Vec::new();
        if !self.pipeline.env.is_empty() {
            env.push(ledger.share(&self.pipeline.env, legs)?);
        }
        if !submission.env.is_empty() {
            let given = submission.env.iter().map(|(name, value)| {
                let text = Text { value: escape_expressions(value), ..Text::default() };
                (name.clone(), text)
            });
            env.push(ledger.share_computed(&given.collect::<EnvLayer>(), legs)?);
        }
        if !job.env.is_empty() {
            env.push(ledger.share(&job.env, legs)?);
        }
        let env_layers = env.len();
        let github = ledger.share(submission.github, legs)?.with_job_key(&job.key);
        let mut members = vec![
            ("/contexts/github".to_owned(), github.map_err(|error| error.to_string())?),
            ("/contexts/vars".to_owned(), ledger.share(submission.vars, legs)?),
            ("/contexts/inputs".to_owned(), ledger.share_computed(&self.inputs.to_json(), legs)?),
            ("/contexts/needs".to_owned(), ledger.share_computed(&needs.to_json(), legs)?),
            ("/steps".to_owned(), self.share_steps(job, legs)?),
            ("/outputs".to_owned(), ledger.share(&job.outputs, legs)?),
        ];
        let env = env.into_iter().enumerate();
        members.extend(env.map(|(layer, shared)| (format!("/env/{layer}"), shared)));
        if !self.scope.secrets.is_empty() {
            let scopes: Vec<&SecretScope> = self.scope.secrets.iter().map(|one| &**one).collect();
            members.push(("/secrets".to_owned(), ledger.share_computed(&scopes, legs)?));
        }
        if let Some(locked) = &self.pipeline.locked {
            members.push(("/locked".to_owned(), ledger.share(locked, legs)?));
        }
        let reads_secrets = self.reads_secrets(job);
        let steps = Vec::from_iter(job.steps.iter().filter(|step| step.can_have_side_effects()));
        let container = job.container.as_ref().map(|it| &it.spec.env);
        let secrets_given = SecretNames::read_by(&(&self.pipeline.env, &job.env, container, steps));
        Ok(SharedSpec { members, env_layers, reads_secrets, secrets_given })
    }

    /// Serializes the job's steps, with the cache default applied.
    fn share_steps(&self, job: &'a Job, legs: usize) -> Result<SharedValue, String> {
        let Some(default) = self.pipeline.cache_default(job, self.scope.cache.as_deref()) else {
            return self.budget.share(&job.steps, legs);
        };
        // Every step gets a copy of the default's entries. Charge the copies to the size budget
        // before allocating them.
        self.budget.add_bytes(default.inherited_bytes() * job.steps.len())?;
        let repeatable = job.repeatable.or(self.scope.repeatable);
        let steps = self.pipeline.steps_with_cache_default(job, default, repeatable);
        self.budget.share_computed(&steps, legs)
    }

    /// Lowercase names of the secrets that the job reads, or `None` if they cannot be determined
    /// statically.
    fn reads_secrets(&self, job: &Job) -> Option<BTreeSet<String>> {
        let url = job.environment.as_ref().and_then(|environment| environment.url.as_ref());
        let defaults = [&job.defaults, &self.pipeline.defaults];
        let defaults = defaults.map(|defaults| (&defaults.shell, &defaults.working_directory));
        // Scan everything that an agent evaluates. Serializing whole steps also covers fields added
        // in later versions.
        let services = job.services.iter().map(|(_, service)| service);
        let containers: Vec<_> =
            job.container.iter().chain(services).map(|one| &one.spec).collect();
        let texts =
            (&self.pipeline.env, &job.env, containers, &job.steps, &job.outputs, url, defaults);
        let mut names = SecretNames::read_by(&texts).names?;
        let caches = job.steps.iter().filter_map(|step| step.cache.as_ref());
        names.extend(caches.flat_map(|cache| &cache.secrets).map(|name| name.to_lowercase()));
        Some(names)
    }
}
