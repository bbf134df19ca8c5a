use std::path::Path;

use futures_util::future::join_all;
use steading_pipeline::expression::{Object, Value};

use super::JobContainers;
use super::container::Container;
use super::services::Service;
use crate::uses::PrepareError;

impl JobContainers {
    /// Returns the engine's address in the format of `DOCKER_HOST`.
    pub(crate) async fn address(&mut self) -> Result<String, PrepareError> {
        self.engine().await?;
        Ok(format!("unix://{}", self.socket.display()))
    }

    /// Whether the job has a private engine.
    pub(crate) fn has_private_engine(&self) -> bool {
        self.private_engine.is_some()
    }

    /// Makes the machine's `node` binary available in containers, and returns its path there.
    pub(crate) async fn node(&self, node: &Path) -> Result<String, PrepareError> {
        self.containers()?.copy_binary(node, "node").await
    }

    /// Makes the binary `name` from the machine's `path` available in containers, and returns its
    /// path there. Returns `None` if that is not possible.
    pub(crate) async fn tool(&self, name: &'static str, path: &str) -> Option<String> {
        let program = std::env::split_paths(path).map(|dir| dir.join(name)).find(|it| it.is_file());
        self.containers().ok()?.copy_binary(&program?, name).await.ok()
    }

    /// Returns the host UID and GID that must own the steps' files, or `None` for the agent's user.
    pub(crate) fn user(&self) -> Option<(u32, u32)> {
        if let (Some(own), Some(steps)) = (&self.private_engine, &self.steps) {
            return Some(own.host_user(steps.user));
        }
        self.steps.as_ref().and_then(Container::runs_as)
    }

    /// Returns the `container` and `services` properties of the `job` expression context.
    pub(crate) fn context(&self) -> Object {
        let mut job = Object::new();
        let Some(network) = &self.network else { return job };
        let mut own = Object::new();
        if let Some(steps) = &self.steps {
            own.insert("id", Value::string(steps.id()));
        }
        own.insert("network", Value::string(network.as_str()));
        job.insert("container", Value::object(own));
        let mut services = Object::new();
        for service in &self.services {
            let mut one = Object::new();
            one.insert("id", Value::string(service.id()));
            one.insert("network", Value::string(network.as_str()));
            one.insert("ports", Value::strings(&service.ports));
            services.insert(&service.name, Value::object(one));
        }
        job.insert("services", Value::object(services));
        job
    }

    /// Returns the end of each service's log, formatted for the job's log.
    pub(crate) async fn service_logs(&self) -> Vec<String> {
        join_all(self.services.iter().map(Service::log_group)).await
    }
}
