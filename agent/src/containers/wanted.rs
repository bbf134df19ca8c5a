//! What containers a job asks for.

use std::collections::BTreeMap;
use std::path::Path;

use super::options::Options;
use super::places::find_sources;
use super::ports;
use crate::uses::NotHad;
use crate::workspace::Workspace;

/// Name and password.
pub(crate) type Login = (String, String);

/// A container as a pipeline has it, evaluated.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wanted {
    pub(crate) image: String,
    pub(crate) env: BTreeMap<String, String>,
    /// Name and password for the image's registry.
    pub(crate) credentials: Option<Login>,
    /// Likewise, where this machine has none either.
    pub(crate) token: Option<Login>,
    pub(crate) options: String,
    pub(crate) ports: Vec<String>,
    pub(crate) volumes: Vec<String>,
    pub(crate) entrypoint: Option<String>,
    pub(crate) command: Option<String>,
}

/// What containers a job wants before its first step.
#[derive(Clone, Debug, Default)]
pub(crate) struct WantedByJob {
    /// What the job is called.
    pub(crate) name: String,
    /// `OWNER/REPO`; may be empty.
    pub(crate) repository: String,
    /// The steps run there.
    pub(crate) steps: Option<Wanted>,
    /// That stands for a machine: it has `sudo`, mostly `bash`, and its services at `localhost`.
    pub(crate) is_machine: bool,
    pub(crate) services: Vec<(String, Wanted)>,
}

impl WantedByJob {
    /// Those of the machine that its `ports` name, as far as these can be read.
    pub(super) fn ports_named(&self) -> Vec<u16> {
        let all = self.services.iter().flat_map(|(_, service)| &service.ports);
        all.flat_map(|port| ports::read(port)).flatten().filter_map(|port| port.host).collect()
    }
}

impl Wanted {
    /// `socket`: of the engine that the job has.
    pub(super) fn options(&self, workspace: &Workspace, socket: &Path) -> Result<Options, NotHad> {
        let mut options = Options::read(&self.options).map_err(NotHad::config)?;
        for port in &self.ports {
            let ports = ports::read(port).map_err(NotHad::config)?;
            ports.into_iter().for_each(|port| port.add_to(&mut options.body, true));
        }
        self.volumes.iter().for_each(|volume| options.volume(volume));
        find_sources(options.host(), workspace, socket);
        Ok(options)
    }
}
