//! Evaluates a job's container and its service containers.

use crate::workflow_planner::{Planner, escape_expressions};
use steading_workflow::expression::{Contexts, Object, Value};
use steading_workflow::job::{ContainerSpec, Text};
use steading_workflow::{Container, Job};

/// The job container, and the service containers by name.
type Containers = (Option<ContainerSpec>, Vec<(String, ContainerSpec)>);

impl Planner<'_> {
    /// Evaluates the containers for one leg. A container whose image evaluates to an empty string
    /// is omitted.
    pub(crate) fn containers(&self, job: &Job, contexts: &Contexts) -> Result<Containers, String> {
        let own = job.container.as_ref().map(|own| self.container("container", own, contexts));
        let mut services = Vec::new();
        for (name, service) in &job.services {
            if name.is_empty() {
                services.extend(self.all_services(&service.image, contexts)?);
                continue;
            }
            let service = self.container(name, service, contexts)?;
            services.extend(service.map(|service| (name.clone(), service)));
        }
        Ok((own.transpose()?.flatten(), services))
    }

    /// Evaluates a `services:` that consists of a single expression.
    fn all_services(
        &self,
        given: &Text,
        contexts: &Contexts,
    ) -> Result<Vec<(String, ContainerSpec)>, String> {
        match self.value("services", given, contexts)? {
            Value::Object(all) => {
                let all =
                    all.entries().map(|(name, service)| (name.to_owned(), one(service, given)));
                Ok(all.filter_map(|(name, service)| Some((name, service?))).collect())
            }
            other if other.to_text().is_empty() => Ok(Vec::new()),
            other => {
                let other = other.to_text();
                Err(self.error_at(given, format!("`services` must be a mapping, found `{other}`")))
            }
        }
    }

    fn container(
        &self,
        what: &str,
        setting: &Container,
        contexts: &Contexts,
    ) -> Result<Option<ContainerSpec>, String> {
        Ok(match self.value(what, &setting.image, contexts)? {
            given @ Value::Object(_) => one(&given, &setting.image),
            image => {
                normalize_image(ContainerSpec { image: image.to_text(), ..setting.spec.clone() })
            }
        })
    }
}

/// Converts an expression's result, either an image or an object, into a container.
fn one(given: &Value, at: &Text) -> Option<ContainerSpec> {
    normalize_image(match given {
        Value::Object(given) => spec_from_object(given, at),
        image => ContainerSpec { image: image.to_text(), ..ContainerSpec::default() },
    })
}

/// Strips any `docker://` prefix from the image. Returns `None` if the image is empty.
fn normalize_image(mut spec: ContainerSpec) -> Option<ContainerSpec> {
    if let Some(name) = spec.image.strip_prefix("docker://") {
        spec.image = name.to_owned();
    }
    (!spec.image.is_empty()).then_some(spec)
}

/// Converts an object into a container. The strings are escaped, so that the agent does not
/// evaluate them again.
fn spec_from_object(object: &Object, at: &Text) -> ContainerSpec {
    let text = |value: &Value| Text { value: escape_expressions(&value.to_text()), ..at.clone() };
    let one = |name: &str| object.get(name).map(text);
    let many = |name: &str| match object.get(name) {
        Some(Value::Array(items)) => items.items().iter().map(text).collect(),
        _ => Vec::new(),
    };
    let env = match object.get("env") {
        Some(Value::Object(env)) => {
            env.entries().map(|(name, value)| (name.to_owned(), text(value))).collect()
        }
        _ => Vec::new(),
    };
    let credentials = match object.get("credentials") {
        Some(Value::Object(given)) => {
            given.get("username").map(text).zip(given.get("password").map(text))
        }
        _ => None,
    };
    ContainerSpec {
        image: object.get("image").map(Value::to_text).unwrap_or_default(),
        env,
        credentials,
        options: one("options"),
        ports: many("ports"),
        volumes: many("volumes"),
        entrypoint: one("entrypoint"),
        command: one("command"),
    }
}
