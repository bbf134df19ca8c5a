//! Discovers the current endpoints of a farm's coordinators and saves them in the context file.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use steading_proto::v1;
use steading_proto::v1::cluster_client::ClusterClient;
use steading_proto::v1::cluster_member::Role;

use super::Coordinators;

/// Timeout for fetching the cluster's members. The timeout is short because callers can continue
/// without the list.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether the coordinator is currently a voter or a learner.
pub fn is_active_member(member: &v1::ClusterMember) -> bool {
    matches!(member.role(), Role::Voter | Role::Learner)
}

/// Returns the HTTPS endpoints of all coordinators.
///
/// The list is empty if the request times out or any coordinator has no HTTPS endpoint. With
/// `outside_cluster`, the list is also empty if any endpoint is an internal Kubernetes name.
pub(crate) async fn discover_endpoints(
    coordinators: &Coordinators,
    outside_cluster: bool,
) -> Vec<String> {
    present(&members(coordinators).await, outside_cluster)
}

pub(super) async fn members(coordinators: &Coordinators) -> Vec<v1::ClusterMember> {
    let request = v1::GetClusterStatusRequest {};
    let asked = coordinators.call(DISCOVERY_TIMEOUT, &request, ClusterClient::get_cluster_status);
    let group = tokio::time::timeout(DISCOVERY_TIMEOUT, asked).await;
    group.ok().and_then(Result::ok).unwrap_or_default().members
}

fn present(members: &[v1::ClusterMember], outside_cluster: bool) -> Vec<String> {
    let all = Vec::from_iter(
        members.iter().filter(|it| is_active_member(it)).map(|it| it.endpoint.clone()),
    );
    let serves = |it: &String| {
        steading_proto::tls::authority(it).is_ok() && !(outside_cluster && it.contains(".svc"))
    };
    if all.iter().all(serves) { all } else { Vec::new() }
}

/// Adds new coordinators to a context file and removes those that have left the cluster. Endpoints
/// that the farm does not list are kept, because they may point to a load balancer.
pub(super) fn save_endpoints(context: &Path, members: &[v1::ClusterMember]) {
    if let Err(error) = update(context, members) {
        tracing::debug!(%error, "cannot update the addresses in the context file");
    }
}

fn update(context: &Path, members: &[v1::ClusterMember]) -> anyhow::Result<()> {
    let (present, path) = (present(members, true), context.canonicalize()?);
    let mut file: Value = serde_json::from_str(&steading_base::read_text_file(&path)?)?;
    let Some(Value::Array(listed)) = file.get_mut("coordinators") else { return Ok(()) };
    let has_left = |it: &Value| members.iter().any(|member| *it == *member.endpoint);
    let is_present = |it: &Value| present.iter().any(|endpoint| it == endpoint);
    let before = listed.clone();
    listed.retain(|it| is_present(it) || !has_left(it));
    listed.extend(
        present.iter().map(|it| Value::from(it.as_str())).filter(|it| !before.contains(it)),
    );
    if !present.is_empty() && *listed != before {
        let was = std::fs::metadata(&path)?;
        let is_own = was.uid() == nix::unistd::geteuid().as_raw() && !was.permissions().readonly();
        anyhow::ensure!(is_own, "the file is read-only or owned by another user");
        steading_base::replace(&path, &serde_json::to_vec_pretty(&file)?)?;
        std::fs::set_permissions(&path, was.permissions())?;
    }
    Ok(())
}
