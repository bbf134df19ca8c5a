//! The containers that a job requests, after expression evaluation.

use std::collections::BTreeMap;
use std::path::Path;

use super::mounts::resolve_mount_sources;
use super::options::Options;
use super::ports;
use crate::actions::fetch::PrepareError;
use crate::exec::workspace::Workspace;

/// A registry user name and password.
pub(crate) type Login = (String, String);

/// A `container` or `services` entry of a workflow, with its expressions evaluated.
#[derive(Clone, Debug, Default)]
pub(crate) struct ContainerRequest {
    pub(crate) image: String,
    pub(crate) env: BTreeMap<String, String>,
    /// Credentials for the image's registry.
    pub(crate) credentials: Option<Login>,
    /// Fallback credentials, used if neither the workflow nor this machine provides any.
    pub(crate) token: Option<Login>,
    pub(crate) options: String,
    pub(crate) ports: Vec<String>,
    pub(crate) volumes: Vec<String>,
    pub(crate) entrypoint: Option<String>,
    pub(crate) command: Option<String>,
}

/// The containers that must be running before a job's first step.
#[derive(Clone, Debug, Default)]
pub(crate) struct JobContainerRequests {
    /// The job's name.
    pub(crate) name: String,
    /// `OWNER/REPO`, or an empty string.
    pub(crate) repository: String,
    /// The job container, in which the steps run.
    pub(crate) steps: Option<ContainerRequest>,
    /// Whether the job container emulates a runner machine. It then provides `sudo`, uses `bash` if
    /// present, and reaches services on `localhost`.
    pub(crate) is_machine: bool,
    pub(crate) services: Vec<(String, ContainerRequest)>,
}

impl JobContainerRequests {
    /// Returns the fixed host ports in the services' `ports` keys, skipping invalid entries.
    pub(crate) fn ports_named(&self) -> Vec<u16> {
        let all = self.services.iter().flat_map(|(_, service)| &service.ports);
        all.flat_map(|port| ports::read(port)).flatten().filter_map(|port| port.host).collect()
    }
}

impl ContainerRequest {
    /// Converts the request to engine options. `socket` is the socket of the job's engine.
    pub(crate) fn options(
        &self,
        workspace: &Workspace,
        socket: &Path,
    ) -> Result<Options, PrepareError> {
        let mut options = Options::parse(&self.options).map_err(PrepareError::config)?;
        for port in &self.ports {
            let ports = ports::read(port).map_err(PrepareError::config)?;
            ports.into_iter().for_each(|port| port.add_to(&mut options.body, true));
        }
        self.volumes.iter().for_each(|volume| options.volume(volume));
        resolve_mount_sources(options.host(), workspace, socket);
        Ok(options)
    }
}
