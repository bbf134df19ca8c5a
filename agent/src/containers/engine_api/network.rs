//! A job's network, in which its containers find each other by name.
//!
//! Networks are not kept for the next job. Keeping them would leave one network per project on the
//! engine, and Docker's default address pools allow only about thirty.

use std::collections::HashMap;
use std::path::Path;

use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{Ipam, IpamConfig, NetworkCreateRequest, NetworkDisconnectRequest};
use parking_lot::Mutex;
use steading_model::FailureClass;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::task::JoinSet;

use super::container_handle::{ContainerHandle, OPERATION_TIMEOUT};
use super::errors::{error_message, is_engine_response, is_missing};
use super::unix_socket::short_socket_path;
use crate::actions::fetch::PrepareError;

/// Maximum number of random subnets to try.
const NETWORKS_TRIED_MAX: u32 = 20;

/// Maximum number of network removals in the background. Beyond this limit, a job waits for the
/// removal of its network.
const REMOVALS_MAX: usize = 16;

/// The environment variables that configure HTTP proxies.
pub(crate) const PROXIES: [&str; 6] =
    ["http_proxy", "https_proxy", "no_proxy", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"];

/// Returns the agent's proxy variables to pass on to jobs. Values that contain credentials are
/// withheld unless jobs are trusted with the whole machine.
pub(crate) fn proxies(are_trusted: bool) -> impl Iterator<Item = (String, String)> {
    let known =
        PROXIES.iter().filter_map(|name| Some(((*name).to_owned(), std::env::var(name).ok()?)));
    known.filter(move |(_, value)| are_trusted || !value.contains('@'))
}

/// Network removals in progress.
///
/// Docker takes about 250 ms to remove a network, which is longer than all the rest of a short job,
/// so neither the job nor the agent waits. The engine finishes the removal even if the agent exits.
/// A later sweep removes any network that remains.
#[derive(Debug, Default)]
pub(crate) struct NetworkRemovals(Mutex<JoinSet<()>>);

/// Creates a network for one job, and returns its name.
///
/// # Errors
///
/// The engine is unreachable or rejected every attempt.
pub(crate) async fn create(
    engine: &Docker,
    labels: HashMap<String, String>,
) -> Result<String, PrepareError> {
    let mut tried = 0;
    loop {
        let number = steading_base::random().to_le_bytes();
        // The engine's default pools allow about thirty networks. If the first attempt fails,
        // specify a random subnet.
        let ipam = (tried > 0).then(|| {
            let subnet =
                format!("10.{}.{}.{}/28", 200 + number[0] % 50, number[1], number[2] & 0xf0);
            let config = IpamConfig { subnet: Some(subnet), ..IpamConfig::default() };
            Ipam { config: Some(vec![config]), ..Ipam::default() }
        });
        let name = format!("steading-{:016x}", u64::from_le_bytes(number));
        let wanted = NetworkCreateRequest {
            name: name.clone(),
            labels: Some(labels.clone()),
            ipam,
            ..NetworkCreateRequest::default()
        };
        match engine.create_network(wanted).await {
            // Return the name, which is how the engine refers to the network when it describes
            // containers.
            Ok(_) => return Ok(name),
            Err(error) if tried == NETWORKS_TRIED_MAX || !is_engine_response(&error) => {
                let message =
                    format!("cannot create the job's container network: {}", error_message(&error));
                return Err(PrepareError::new(FailureClass::AgentLost, message));
            }
            Err(_) => tried += 1,
        }
    }
}

/// Removes a network and the containers that were created in it. Returns false if the network may
/// still exist.
pub(crate) async fn remove(engine: &Docker, id: &str) -> bool {
    is_gone(id, async {
        remove_members(engine, id).await?;
        engine.remove_network(id).await
    })
    .await
}

impl NetworkRemovals {
    /// Like [`remove`], but returns once the request has been sent. `ended` is later called with
    /// true if the network is gone.
    pub(crate) async fn begin(
        &self,
        engine: &Docker,
        socket: &Path,
        id: String,
        ended: impl FnOnce(bool) + Send + 'static,
    ) {
        let asked = async {
            remove_members(engine, &id).await?;
            // Write the request directly, because bollard does not report when a request has been
            // sent.
            let (_folder, place) = short_socket_path(socket)?;
            let mut stream = UnixStream::connect(place).await?;
            let request = format!("DELETE /networks/{id} HTTP/1.1\r\nHost: engine\r\n\r\n");
            stream.write_all(request.as_bytes()).await?;
            Ok(stream)
        };
        let asked = tokio::time::timeout(2 * OPERATION_TIMEOUT, asked).await;
        let asked = asked.unwrap_or(Err(Error::RequestTimeoutError));
        let answered =
            async move { ended(is_gone(&id, async { read_status(asked?).await }).await) };
        {
            let mut all = self.0.lock();
            while all.try_join_next().is_some() {}
            if all.len() < REMOVALS_MAX {
                all.spawn(answered);
                return;
            }
        }
        answered.await;
    }
}

/// Reads the start of a response, such as `HTTP/1.1 204`, and fails unless the status indicates
/// success.
async fn read_status(mut stream: UnixStream) -> Result<(), Error> {
    let mut line = [0; 12];
    stream.read_exact(&mut line).await?;
    match String::from_utf8_lossy(&line[9..]).parse().unwrap_or(0) {
        200..300 => Ok(()),
        status_code => {
            Err(Error::DockerResponseServerError { status_code, message: String::new() })
        }
    }
}

/// Removes the containers that steps started in the network.
async fn remove_members(engine: &Docker, id: &str) -> Result<(), Error> {
    let about = engine.inspect_network(id, None).await?;
    for container in about.containers.into_iter().flatten().map(|(id, _)| id) {
        let inspected = engine.inspect_container(&container, None).await;
        let networks = inspected.ok().and_then(|about| about.network_settings?.networks);
        if networks.is_none_or(|networks| networks.len() < 2) {
            ContainerHandle { engine: engine.clone(), id: container }.remove().await;
            continue;
        }
        // The container is also in another network, so it does not belong to the job. Only
        // disconnect it.
        let wanted = NetworkDisconnectRequest { container, force: Some(true) };
        engine.disconnect_network(id, wanted).await?;
    }
    Ok(())
}

async fn is_gone(id: &str, removed: impl Future<Output = Result<(), Error>>) -> bool {
    match tokio::time::timeout(2 * OPERATION_TIMEOUT, removed).await {
        Ok(Err(error)) if !is_missing(&error) => {
            tracing::warn!(%error, id, "cannot remove the job's container network");
            false
        }
        Ok(_) => true,
        Err(_) => {
            tracing::error!(
                id,
                "cannot remove the job's container network: the container engine is not responding"
            );
            false
        }
    }
}
