//! The network of a job, in which its containers find each other by name.

use std::collections::HashMap;

use bollard::Docker;
use bollard::models::{Ipam, IpamConfig, NetworkCreateRequest, NetworkDisconnectRequest};
use steading_model::FailureClass;

use super::engine::{answers, is_missing, said};
use super::made::{ANSWER_MAX, Made};
use crate::uses::NotHad;

/// How many networks are tried that might be free.
const NETWORKS_TRIED_MAX: u32 = 20;

/// Makes a network for one job, whose containers find each other there by name.
///
/// # Errors
///
/// What the engine says.
pub(super) async fn create(
    engine: &Docker,
    labels: HashMap<String, String>,
) -> Result<String, NotHad> {
    let mut tried = 0;
    loop {
        let mut number = [0; 8];
        number.copy_from_slice(&crate::backoff::random().to_le_bytes());
        // The engine has some thirty of its own; beyond them it is told where to look.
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
            // By its name, as it stands in what the engine says of containers.
            Ok(_) => return Ok(name),
            Err(error) if tried == NETWORKS_TRIED_MAX || !answers(&error) => {
                let message = format!("the job's network cannot be made: {}", said(&error));
                return Err(NotHad { message, class: FailureClass::AgentLost });
            }
            Err(_) => tried += 1,
        }
    }
}

/// Removes a job's network with what was made there: steps may have started containers. False: the
/// engine may have it still.
pub(super) async fn remove(engine: &Docker, id: &str) -> bool {
    let removed = async {
        let about = engine.inspect_network(id, None).await?;
        for container in about.containers.into_iter().flatten().map(|(id, _)| id) {
            let inspected = engine.inspect_container(&container, None).await;
            let networks = inspected.ok().and_then(|about| about.network_settings?.networks);
            if networks.is_none_or(|networks| networks.len() < 2) {
                Made { engine: engine.clone(), id: container }.remove().await;
                continue;
            }
            // Somebody else's, which a step has let in.
            let force = Some(true);
            let wanted = NetworkDisconnectRequest { container, force };
            engine.disconnect_network(id, wanted).await?;
        }
        engine.remove_network(id).await
    };
    match tokio::time::timeout(2 * ANSWER_MAX, removed).await {
        Ok(Err(error)) if !is_missing(&error) => {
            tracing::warn!(%error, id, "a job's network stays");
            false
        }
        Ok(_) => true,
        Err(_) => {
            tracing::error!(id, "an engine does not answer: a job's network stays");
            false
        }
    }
}
