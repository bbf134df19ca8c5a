//! When a job's door for build tools opens.

use std::io;

use steading_pipeline::job::StepKind;

use super::step::Given;
use super::turn::Place;
use super::{Host, Job};

impl Job<'_> {
    /// Opens it, if the step looks as if it had use for it. Where that fails, tools do without.
    pub(super) async fn offer_door(
        &mut self,
        place: &Place,
        given: &Given<'_>,
        host: &mut Host<'_>,
    ) {
        // The way out of a container would end with this step.
        let is_passing = host.is_beside && host.containers.steps.is_some();
        let Some(door) = host.cache.door.clone().filter(|_| !is_passing) else { return };
        let own = match &given.step.kind {
            StepKind::Run { script, .. } => script.value.as_str(),
            StepKind::Uses { action, .. } => action,
            StepKind::Wait { .. } | StepKind::Cancel { .. } => return,
        };
        let (said, workspace) = (given.env.values().map(String::as_str), self.state.workspace);
        if !door.is_wanted(said.chain([own]), || workspace.open().ok()) {
            return;
        }
        let (secrets, container) = (&self.state.secrets, &mut host.containers.steps);
        let prepare = |address: std::net::SocketAddr, token: String| async move {
            secrets.add_new(&token).map_err(io::Error::other)?;
            match container {
                Some(container) => container.open_door(address.port(), workspace).await,
                None => Ok(()),
            }
        };
        if let Err(error) = Box::pin(door.open(prepare)).await {
            self.say(place, &format!("[steading] build tools find no cache here: {error}"));
        }
    }
}
