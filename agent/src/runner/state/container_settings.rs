//! Evaluates the expressions in a job's `container` and `services` settings.

use std::collections::BTreeMap;

use steading_workflow::expression::{Contexts, Value};
use steading_workflow::job::{ContainerSpec, JobSpec, Text};

use super::{JobState, TextError, is_expression};
use crate::actions::fetch::PrepareError;
use crate::containers::{ContainerRequest, JobContainerRequests};
use crate::exec::workspace::Workspace;
use crate::mask::Secrets;

/// Evaluates the job's container and service settings, before its first step.
///
/// # Errors
///
/// Fails if an expression cannot be evaluated.
pub(crate) async fn evaluate_containers(
    spec: &JobSpec,
    secrets: &BTreeMap<String, String>,
    workspace: &Workspace,
    runner: &BTreeMap<String, String>,
) -> Result<JobContainerRequests, PrepareError> {
    let failed = |error: TextError| PrepareError::config(error.to_string());
    let mut state = JobState::new(spec, workspace, Secrets::of(secrets), secrets, runner);
    state.env = state.evaluate(JobState::job_env).await.map_err(failed)?;
    let wanted = |state: &JobState<'_>| {
        let contexts = state.contexts(&state.env, "");
        let steps = spec.container.as_ref().map(|own| evaluated(state, own, &contexts));
        let services = spec
            .services
            .iter()
            .map(|(name, service)| Ok((name.clone(), evaluated(state, service, &contexts)?)));
        Ok(JobContainerRequests {
            name: spec.name.clone(),
            repository: state.github_member("repository").unwrap_or_default(),
            steps: steps.transpose()?,
            is_machine: false,
            services: services.collect::<Result<_, TextError>>()?,
        })
    };
    state.evaluate(wanted).await.map_err(failed)
}

fn evaluated(
    state: &JobState<'_>,
    spec: &ContainerSpec,
    contexts: &Contexts,
) -> Result<ContainerRequest, TextError> {
    let text = |text: &Text| state.text(text, contexts);
    // An expression may evaluate to a list of any length.
    let all = |given: &[Text]| -> Result<Vec<String>, TextError> {
        let mut all = Vec::new();
        for one in given {
            match is_expression(&one.value).then(|| state.value(one, contexts)).transpose()? {
                Some(Value::Array(items)) => all.extend(items.items().iter().map(Value::to_text)),
                _ => all.push(text(one)?),
            }
        }
        all.retain(|one| !one.is_empty());
        Ok(all)
    };
    let optional = |given: &Option<Text>| given.as_ref().map(text).transpose();
    let mut env = BTreeMap::new();
    for (name, value) in &spec.env {
        env.extend(state.entries(name, value, contexts)?);
    }
    let credentials = match &spec.credentials {
        Some((name, password)) => Some((text(name)?, text(password)?)),
        None => None,
    };
    // Like GitHub's runner, use the job's token to log in to ghcr.io.
    let token = state.github_member("actor").zip(state.github_member("token"));
    Ok(ContainerRequest {
        image: spec.image.clone(),
        env,
        credentials,
        token: token.filter(|_| spec.image.starts_with("ghcr.io/")),
        options: optional(&spec.options)?.unwrap_or_default(),
        ports: all(&spec.ports)?,
        volumes: all(&spec.volumes)?,
        entrypoint: optional(&spec.entrypoint)?,
        command: optional(&spec.command)?,
    })
}
