//! Joins a coordinator with an empty data directory to a cluster.
//!
//! The order of the steps makes a crash at any point safe:
//!
//! 1. Generate and store the storage ID, so that a repeated request gets the same replica ID.
//! 2. Ask the cluster for admission.
//! 3. Store the secret-encryption key.
//! 4. Create the replica's files, with `node.json` last.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use steading_base::if_exists;
use steading_cas::DurableStore;
use steading_proto::v1::cluster_client::ClusterClient;
use steading_proto::{leader_hint, v1};
use steading_raft::ReplicaIds;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::cluster::peers::Dialler;
use crate::config::Config;
use crate::runs::intake::secrets::store_key;

/// How long to keep requesting admission before startup fails. It allows for an election in
/// progress.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for one request to one replica.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause between rounds over all endpoints.
const PAUSE: Duration = Duration::from_millis(200);

/// Maximum number of leader hints followed from one endpoint before the next endpoint is tried.
const HINTS_MAX: usize = 3;

const FILE: &str = "joining.json";

#[derive(Debug, Serialize, Deserialize)]
struct Joining {
    storage_id: String,
}

/// Requests admission to the cluster, retrying until it succeeds. A temporary marker in the object
/// store lets the leader verify that both coordinators use the same store.
///
/// # Errors
///
/// The cluster rejects the request, or no coordinator responds within `JOIN_TIMEOUT`.
pub(crate) async fn join(
    config: &Config,
    advertise: &str,
    dialler: &Dialler,
    origin: Option<&DurableStore>,
) -> anyhow::Result<ReplicaIds> {
    let Config { data_dir, join: endpoints, .. } = config;
    let storage_id = storage_id(data_dir).context("cannot assign an id to the data directory")?;
    let request = v1::AdmitReplicaRequest {
        storage_id: storage_id.clone(),
        endpoint: advertise.to_owned(),
        feature_level: config.feature_level,
        cluster_id: String::new(),
        own_origin: !config.has_object_store(),
        incarnation: 0,
    };
    if let Some(origin) = origin {
        origin.write_probe(&storage_id).await.context("cannot write to the object store")?;
    }
    let answer = request_until_admitted(endpoints, &request, dialler).await;
    if let Some(origin) = origin
        && let Err(error) = origin.remove_probe(&storage_id).await
    {
        // A leftover marker is harmless, because storage IDs are never reused.
        tracing::warn!(%error, "cannot remove the join marker from the object store");
    }
    let answer = answer?;
    store_key(&data_dir.join("seal.key"), &answer.seal_key)
        .context("cannot store the cluster's secrets encryption key")?;
    tracing::info!(replica = answer.replica_id, cluster_id = answer.cluster_id, "replica.joined");
    Ok(ReplicaIds { cluster_id: answer.cluster_id, replica_id: answer.replica_id, storage_id })
}

/// Returns the storage ID under which this data directory joins, generating and storing the ID on
/// first use.
///
/// # Errors
///
/// The ID cannot be read or stored.
pub(crate) fn storage_id(data_dir: &Path) -> io::Result<String> {
    let path = data_dir.join(FILE);
    if let Some(bytes) = if_exists(std::fs::read(&path))? {
        let joining: Joining = serde_json::from_slice(&bytes)?;
        return Ok(joining.storage_id);
    }
    let storage_id = hex::encode(steading_base::random_bytes::<16>()?);
    let text = serde_json::to_vec(&Joining { storage_id: storage_id.clone() })?;
    std::fs::create_dir_all(data_dir)?;
    steading_base::replace_durably(&path, &text, 0o666)?;
    Ok(storage_id)
}

async fn request_until_admitted(
    endpoints: &[String],
    request: &v1::AdmitReplicaRequest,
    dialler: &Dialler,
) -> anyhow::Result<v1::AdmitReplicaResponse> {
    let started = Instant::now();
    loop {
        let mut failed = Status::unavailable("no coordinator address is known");
        for endpoint in endpoints {
            match request_admission(endpoint, request, dialler).await {
                Ok(answer) => return Ok(answer),
                Err(status) if is_final(&status) => {
                    bail!("the cluster rejected this coordinator: {}", status.message())
                }
                Err(status) => failed = status,
            }
        }
        if started.elapsed() >= JOIN_TIMEOUT {
            bail!(
                "cannot reach any coordinator of the cluster at {}: {}",
                endpoints.join(", "),
                failed.message()
            );
        }
        tracing::debug!(why = failed.message(), "not admitted to the cluster yet");
        tokio::time::sleep(PAUSE).await;
    }
}

/// Requests admission from one replica, following its leader hints.
async fn request_admission(
    endpoint: &str,
    request: &v1::AdmitReplicaRequest,
    dialler: &Dialler,
) -> Result<v1::AdmitReplicaResponse, Status> {
    let mut endpoint = endpoint.to_owned();
    let mut hints = 0;
    loop {
        let channel = dialler.channel(&endpoint)?;
        let mut client = ClusterClient::new(channel);
        let asked = timeout(ATTEMPT_TIMEOUT, client.admit_replica(request.clone()));
        let status = match asked.await {
            Ok(Ok(answer)) => return Ok(answer.into_inner()),
            Ok(Err(status)) => status,
            Err(_) => return Err(Status::deadline_exceeded("the request timed out")),
        };
        match leader_hint::leader_of(&status) {
            Some(hint) if hints < HINTS_MAX => {
                hints += 1;
                endpoint = hint.to_owned();
            }
            _ => return Err(status),
        }
    }
}

fn is_final(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::FailedPrecondition
            | Code::InvalidArgument
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::Unimplemented
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_id_is_stable_for_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let first = storage_id(&data).unwrap();
        assert_eq!(first.len(), 32);
        assert_eq!(storage_id(&data).unwrap(), first);
        assert_ne!(storage_id(&dir.path().join("other")).unwrap(), first);
    }
}
