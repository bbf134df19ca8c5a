//! Decides when to start a job's cache proxy, the local server through which build tools use the
//! farm's cache, and which steps may write to it.

use std::io;

use steading_workflow::job::StepKind;

use crate::cache_proxy::isolate_sccache_server;
use crate::runner::step_context::{StepContext, environment};

/// Starts the cache proxy if the step appears to use a build tool that supports it. If the proxy
/// fails to start, tools run without a remote cache.
pub(crate) async fn start_cache_proxy_if_needed(
    StepContext { state, host, resolved, output, .. }: StepContext<'_, '_, '_>,
) {
    // Do not start the proxy in a job container while steps run concurrently. The port forwarding
    // into the container would end with the step that set it up.
    let is_temporary = host.has_concurrent_steps && host.executor().is_isolated();
    let Some(door) = host.cache.cache_proxy.clone().filter(|_| !is_temporary) else { return };
    let own = match &resolved.step.kind {
        StepKind::Run { script, .. } => script.value.as_str(),
        StepKind::Uses { action, .. } => action,
        StepKind::Wait { .. } | StepKind::Cancel { .. } => return,
    };
    let (env_values, workspace) = (resolved.env.values().map(String::as_str), state.workspace);
    // These sccache commands only talk to a running server, so they do not need the proxy.
    let own = ["--show-", "-s", "--stop-"]
        .iter()
        .fold(own.to_owned(), |own, it| own.replace(&format!("sccache {it}"), ""));
    if !door.is_wanted(env_values.chain([&*own]), || workspace.open().ok()) {
        return;
    }
    let (secrets, executor) = (&state.secrets, host.executor_mut());
    let prepare = |address: std::net::SocketAddr, token: String| async move {
        secrets.add_generated(&token).map_err(io::Error::other)?;
        executor.expose_port(address.port(), workspace).await
    };
    let opened = Box::pin(door.open(prepare)).await;
    match opened {
        // Use a new sccache server, because one started by an earlier step is not configured for
        // the proxy.
        Ok(_) => {
            isolate_sccache_server(&mut host.machine.environment, &workspace.step_paths().temp)
        }
        Err(error) => output.line(&format!(
            "[steading] cannot start the cache proxy, so build tools run without a remote cache: \
             {error}"
        )),
    }
}

/// Makes the cache proxy read-only if the step's environment or `script` contains the job's
/// `GITHUB_TOKEN`.
pub(crate) fn stop_writes_for_token(work: &StepContext<'_, '_, '_>, script: &str) {
    let Some(door) = &work.host.cache.cache_proxy else { return };
    // Build the environment lazily, because it is needed only if the job has a token.
    let values = std::iter::once_with(|| environment(work)).flatten().map(|(_, value)| value);
    door.stop_writes_for(values.chain([script.to_owned()]));
}
