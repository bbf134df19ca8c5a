//! Cache defaults: `x-steading: {cache: …}` on a job or a workflow.
//!
//! The planner applies the defaults, because a called workflow is parsed once and each of its
//! callers can have a different default.

use crate::job::credentials::reads_secret;
use crate::job::{CacheSpec, StepKind, StepSpec};
use crate::workflow::{CacheDefault, Job, Pipeline};

impl Pipeline {
    /// Implements `--cache`: sets `cache: true`, unless the workflow has its own setting.
    pub fn cache_by_default(&mut self) {
        self.cache.get_or_insert_with(|| CacheDefault::On(Box::new(CacheSpec::whole_workspace())));
    }

    /// Returns the default for the steps of `job`, or for the workflow that `job` calls. `caller`
    /// is the default of the job that calls this workflow.
    ///
    /// The innermost setting decides whether steps are cached and how they may use the network.
    /// Entries of `ignore` and `env` accumulate. A job with an environment inherits nothing.
    pub fn cache_default(&self, job: &Job, caller: Option<&CacheSpec>) -> Option<CacheSpec> {
        let outer = resolve(self.cache.as_ref(), caller).filter(|_| job.environment.is_none());
        resolve(job.cache.as_ref(), outer.as_ref())
    }

    /// Returns the steps of `job` with `default` applied. `repeatable` is the job's effective
    /// setting of that name.
    pub fn steps_with_cache_default(
        &self,
        job: &Job,
        mut default: CacheSpec,
        repeatable: Option<bool>,
    ) -> Vec<StepSpec> {
        // Deployments and non-repeatable jobs exist for their external side effects. A hit must not
        // skip a step that contacts an outside host, unless the step itself sets `network`.
        if job.environment.is_some() || repeatable == Some(false) {
            default.network_max_age_s = None;
        }
        let shares_secret = self.gives_secret_to_every_step(job);
        let mut steps = job.steps.clone();
        for step in &mut steps {
            if let Some(own) = &mut step.cache {
                inherit(own, &default);
            } else if !shares_secret && !job.uncached_steps.contains(&step.id) && is_eligible(step)
            {
                step.cache = Some(default.clone());
            }
        }
        steps
    }

    /// Whether the `env` or `defaults` of this workflow or of `job` refer to a secret.
    pub(crate) fn gives_secret_to_every_step(&self, job: &Job) -> bool {
        let defaults = [&self.defaults, &job.defaults].map(|it| (&it.shell, &it.working_directory));
        reads_secret(&(&self.env, &job.env, defaults))
    }
}

fn resolve(own: Option<&CacheDefault>, outer: Option<&CacheSpec>) -> Option<CacheSpec> {
    let mut own = match own {
        None => return outer.cloned(),
        Some(CacheDefault::Off) => return None,
        Some(CacheDefault::On(own)) => CacheSpec::clone(own),
    };
    if let Some(outer) = outer {
        inherit(&mut own, outer);
    }
    Some(own)
}

fn inherit(own: &mut CacheSpec, outer: &CacheSpec) {
    for (own, outer) in [(&mut own.ignore, &outer.ignore), (&mut own.env, &outer.env)] {
        own.splice(..0, outer.iter().cloned());
    }
}

fn is_eligible(step: &StepSpec) -> bool {
    matches!(step.kind, StepKind::Run { .. })
        && !step.background
        && !reads_secret(&(&step.kind, &step.env))
}
