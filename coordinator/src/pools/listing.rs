//! The templates and pods of the namespace, at one moment.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use serde::Deserialize;
use serde_json::Value;
use steading_core::pools::{Phase, Pod, Pool};

use super::kubernetes::Kubernetes;
use super::template::{POOL_LABEL, REVISION_LABEL, Template, is_pool};

/// Most pools: each has its series of metrics.
pub(super) const POOLS_MAX: usize = 64;

/// Longest that is told of what Kubernetes says of a pod, characters.
const SAID_CHARS_MAX: usize = 400;

#[derive(Debug, Default)]
pub(super) struct Listing {
    /// By name; or what is wrong with one.
    pub(super) templates: BTreeMap<String, Result<Template, String>>,
    pub(super) pods: Vec<Pod>,
    /// By the pods' names.
    pub(super) details: BTreeMap<String, Details>,
}

/// What the rules need not know of a pod.
#[derive(Debug)]
pub(super) struct Details {
    /// Another one with each change of the pod.
    pub(super) version: String,
    /// Why it does not run; may be empty.
    pub(super) said: String,
}

impl Listing {
    /// `namespace`: its path. `farm`: this cluster's id.
    ///
    /// # Errors
    ///
    /// Kubernetes does not tell.
    pub(super) async fn take(
        kubernetes: &Kubernetes,
        namespace: &str,
        farm: &str,
    ) -> anyhow::Result<Self> {
        let templates = kubernetes.list::<Value>(&format!("{namespace}/podtemplates?")).await;
        let mut listing = Self::default();
        for object in templates.context("cannot list PodTemplates")?.iter().filter(|it| is_pool(it))
        {
            let name = object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
            listing
                .templates
                .insert(name, Template::read(object, farm).map_err(|it| format!("{it:#}")));
        }
        ensure!(listing.templates.len() <= POOLS_MAX, "too many pools: the limit is {POOLS_MAX}");
        let path = format!("{namespace}/pods?labelSelector={POOL_LABEL}&");
        for object in kubernetes.list::<Object>(&path).await.context("cannot list pods")? {
            let (pod, details) = object.read();
            listing.details.insert(pod.name.clone(), details);
            listing.pods.push(pod);
        }
        Ok(listing)
    }

    pub(super) fn template(&self, pool: &str) -> Option<&Template> {
        self.templates.get(pool)?.as_ref().ok()
    }

    pub(super) fn pools(&self) -> Vec<Pool> {
        self.templates.values().flatten().map(|template| template.pool.clone()).collect()
    }

    pub(super) fn unreadable(&self) -> BTreeSet<String> {
        self.templates.iter().filter(|(_, it)| it.is_err()).map(|(name, _)| name.clone()).collect()
    }
}

/// What is read of a pod. Most of it is passed over.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    metadata: Metadata,
    spec: Spec,
    status: Value,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    resource_version: String,
    deletion_timestamp: Option<String>,
    labels: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    node_name: String,
}

impl Object {
    fn read(self) -> (Pod, Details) {
        let Self { mut metadata, spec, status } = self;
        let phase = match status["phase"].as_str() {
            _ if metadata.deletion_timestamp.is_some() => Phase::Terminating,
            Some("Failed" | "Succeeded") => Phase::Ended,
            _ if spec.node_name.is_empty() => Phase::Unscheduled,
            _ => Phase::Scheduled,
        };
        let mut label = |name| metadata.labels.remove(name).unwrap_or_default();
        let (pool, revision) = (label(POOL_LABEL), label(REVISION_LABEL));
        let details = Details { version: metadata.resource_version, said: said(&status) };
        (Pod { name: metadata.name, pool, revision, phase }, details)
    }
}

/// The most telling line of a pod's status.
fn said(status: &Value) -> String {
    let each = |list: &str| status[list].as_array().into_iter().flatten();
    let containers = each("initContainerStatuses").chain(each("containerStatuses"));
    let of_containers = containers.filter(|it| it["ready"] != true).flat_map(|it| {
        let waiting = &it["state"]["waiting"];
        [&it["lastState"]["terminated"]["message"], &waiting["message"], &waiting["reason"]]
    });
    let of_conditions = each("conditions").map(|it| &it["message"]);
    let all = [&status["message"]].into_iter().chain(of_containers).chain(of_conditions);
    // Below an error may stand its hint, or how the program is used.
    let line = all.filter_map(Value::as_str).find_map(|text| {
        let mut lines = text.trim().lines();
        lines.clone().rfind(|line| line.starts_with("error")).or(lines.next_back())
    });
    line.unwrap_or_default().chars().take(SAID_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_says_where_it_is_and_why() {
        let full = json!({"conditions": [{"message": "0/3 nodes are available"}]});
        let pulls =
            json!({"containerStatuses": [{"state": {"waiting": {"reason": "ErrImagePull"}}}]});
        let crashed = json!({"containerStatuses": [{
            "state": {"waiting": {"message": "back-off"}},
            "lastState": {"terminated": {"message": "starting\nerror: join the farm\n\nUsage: stead\n"}},
        }]});
        for (node, deleted, status, phase, said) in [
            ("", None, full, Phase::Unscheduled, "0/3 nodes are available"),
            ("n", None, pulls, Phase::Scheduled, "ErrImagePull"),
            ("n", None, crashed, Phase::Scheduled, "error: join the farm"),
            ("n", None, json!({"phase": "Failed", "message": "evicted"}), Phase::Ended, "evicted"),
            ("n", None, json!({"phase": "Succeeded"}), Phase::Ended, ""),
            ("n", Some("now"), json!({"phase": "Failed"}), Phase::Terminating, ""),
        ] {
            let metadata = json!({"deletionTimestamp": deleted});
            let object =
                json!({"metadata": metadata, "spec": {"nodeName": node}, "status": status});
            let (pod, details) = serde_json::from_value::<Object>(object).unwrap().read();
            assert_eq!((pod.phase, details.said.as_str()), (phase, said));
        }
    }
}
