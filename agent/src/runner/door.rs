//! Decides when a job's cache proxy starts, and which steps may write to it.

use std::io;

use steading_pipeline::job::StepKind;

use super::given::{Work, environment};
use crate::tools::own_server;

/// Opens it, if the step looks as if it had use for it. Where that fails, tools do without. Not for a step that
/// goes through the cache, which is told of no door.
pub(super) async fn offer_door(Work { state, host, given, output, .. }: Work<'_, '_, '_>) {
    // The way out of a container would end with this step.
    let is_passing = host.is_beside && host.containers.steps.is_some();
    let Some(door) = host.cache.door.clone().filter(|_| !is_passing) else { return };
    let own = match &given.step.kind {
        StepKind::Run { script, .. } => script.value.as_str(),
        StepKind::Uses { action, .. } => action,
        StepKind::Wait { .. } | StepKind::Cancel { .. } => return,
    };
    let (said, workspace) = (given.env.values().map(String::as_str), state.workspace);
    // These ask the server that is there.
    let own = ["--show-", "-s", "--stop-"]
        .iter()
        .fold(own.to_owned(), |own, it| own.replace(&format!("sccache {it}"), ""));
    if !door.is_wanted(said.chain([&*own]), || workspace.open().ok()) {
        return;
    }
    let (secrets, container) = (&state.secrets, &mut host.containers.steps);
    let prepare = |address: std::net::SocketAddr, token: String| async move {
        secrets.add_new(&token).map_err(io::Error::other)?;
        match container {
            Some(container) => container.open_door(address.port(), workspace).await,
            None => Ok(()),
        }
    };
    match Box::pin(door.open(prepare)).await {
        // One that an earlier step has started knows of no door.
        Ok(_) => own_server(&mut host.environment, &workspace.seen().temp),
        Err(error) => output.line(&format!(
            "[steading] cannot start the cache proxy, so build tools run without a remote cache: \
             {error}"
        )),
    }
}

/// Makes the cache read-only if the step's environment or `script` holds the forge token.
pub(super) fn stop_writes_for_token(work: &Work<'_, '_, '_>, script: &str) {
    let Some(door) = &work.host.cache.door else { return };
    // The environment is built only if the job has a token.
    let values = std::iter::once_with(|| environment(work)).flatten().map(|(_, value)| value);
    door.stop_writes_for(values.chain([script.to_owned()]));
}
