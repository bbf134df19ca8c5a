//! Gets the reusable workflows of other repositories for a submission.
//!
//! An agent fetches them from its action sources, so a submitted run calls the same workflows as a
//! run that a forge's event started. This machine fetches a workflow itself only if `--actions`
//! matches it, or if the agents have no mirror for it.

use std::cell::{Cell, RefCell};

use steading_agent::{ActionSource, Commits, DefaultSources, fetch_workflow};
use steading_proto::v1;
use steading_proto::v1::fetched_workflow::Outcome;
use steading_workflow::action::RemoteAction;
use tokio::runtime::Handle;
use tonic::Code;

use crate::client::coordinators::Coordinators;
use crate::client::errors_and_retries::{FIRST_RESPONSE_TIMEOUT, rpc_failure};
use crate::client::services::Pipelines;
use crate::ui::exit::Failure;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::clean;

pub(super) struct RemoteWorkflows {
    coordinators: Coordinators,
    project: String,
    /// The sources from `--actions`.
    sources: Vec<ActionSource>,
    commits: Commits,
    /// The default sources of the project. Set once the farm has turned out to have no agent that
    /// could be asked.
    without_agents: RefCell<Option<DefaultSources>>,
    farm_failure: Cell<Option<Failure>>,
}

impl RemoteWorkflows {
    pub(super) fn new(
        coordinators: Coordinators,
        project: String,
        sources: Vec<ActionSource>,
    ) -> Self {
        let (commits, without_agents, farm_failure) = Default::default();
        Self { coordinators, project, sources, commits, without_agents, farm_failure }
    }

    /// Fetches the file `OWNER/REPO/PATH@REF`. Must be called on a thread that may block.
    pub(super) fn fetch(&self, name: &str) -> Result<String, String> {
        Handle::current().block_on(self.fetch_async(name))
    }

    /// The error of a failed call to the farm, which has its own exit code.
    pub(super) fn farm_failure(&self) -> Option<Failure> {
        self.farm_failure.take()
    }

    async fn fetch_async(&self, name: &str) -> Result<String, String> {
        let file: RemoteAction = name
            .parse()
            .map_err(|error| format!("invalid workflow reference `{name}`: {error}"))?;
        if self.sources.iter().any(|source| source.overrides(&file)) {
            return self.fetch_here(&self.sources, &DefaultSources::default(), name).await;
        }
        let default = [ActionSource::default()];
        let without_agents = self.without_agents.borrow().clone();
        if let Some(defaults) = without_agents {
            return self.fetch_here(&default, &defaults, name).await;
        }
        let response = self.ask_farm(name, &file).await?;
        let defaults = DefaultSources::of_project(&response.forge_owner_urls);
        match response.fetched {
            Some(v1::FetchedWorkflow { outcome: Some(Outcome::Text(text)), commit, .. }) => {
                self.commits.lock().insert(file.locked_name(), commit);
                return Ok(text);
            }
            Some(v1::FetchedWorkflow { outcome: Some(Outcome::Error(message)), .. }) => {
                return Err(format!("{} (on an agent)", clean(&message)));
            }
            Some(_) => (),
            None => {
                eprintln_wrapped!(
                    "note: no agent is available to fetch `{}`, so this machine fetches it without \
                     the agents' mirrors; pass `--actions` to use a mirror",
                    clean(name)
                );
                self.without_agents.replace(Some(defaults.clone()));
            }
        }
        self.fetch_here(&default, &defaults, name).await
    }

    async fn fetch_here(
        &self,
        sources: &[ActionSource],
        defaults: &DefaultSources,
        name: &str,
    ) -> Result<String, String> {
        fetch_workflow(sources, defaults, name, &self.commits).await
    }

    async fn ask_farm(
        &self,
        name: &str,
        file: &RemoteAction,
    ) -> Result<v1::FetchWorkflowResponse, String> {
        let request = v1::FetchWorkflowRequest {
            project: self.project.clone(),
            name: name.to_owned(),
            commit: self.commits.lock().get(&file.locked_name()).cloned().unwrap_or_default(),
        };
        let call =
            self.coordinators.call(FIRST_RESPONSE_TIMEOUT, &request, Pipelines::fetch_workflow);
        match call.await {
            Ok(response) => Ok(response),
            // Coordinators of release 0.2.0 lack this method.
            Err(status) if status.code() == Code::Unimplemented => {
                Ok(v1::FetchWorkflowResponse::default())
            }
            Err(status) => {
                let message = status.message().to_owned();
                self.farm_failure.set(Some(rpc_failure("fetch a reusable workflow", status)));
                Err(message)
            }
        }
    }
}
