//! Client for GitHub's runner scale sets. A bridge has one scale set per label.
//!
//! It sends the same requests as GitHub's own client, `actions/scaleset` 0.4, with API version
//! 6.0-preview.

mod credentials;
mod workflow_runs;

use std::collections::BTreeMap;

use anyhow::Context as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use steading_core::NewBridge;
use steading_proto::forge::{ForgeError, Method, RequestBuilder, Url, request, send_json};
use tokio::sync::{Mutex, OnceCell};

use super::Removal;
use crate::util::lru_cache::WeightedLru;
use credentials::Keys;
pub(crate) use credentials::check_key;
pub(super) use workflow_runs::Rerun;

pub(super) const SETS: &str = "_apis/runtime/runnerscalesets";
const RUNNERS: &str = "_apis/distributedtask/pools/0/agents";
const VERSION: &str = "api-version=6.0-preview";

/// ID of the default runner group, which every organization has.
const GROUP_DEFAULT: u64 = 1;

/// Maximum number of cached workflow runs. The cache lets one request serve all jobs of a run.
const CACHED_RUNS_MAX: usize = 1_000;

#[derive(Debug)]
pub(super) struct GitHub {
    url: Url,
    pub(super) keys: Keys,
    group_name: String,
    group: OnceCell<u64>,
    /// Scale set IDs by label.
    sets: Mutex<BTreeMap<String, u64>>,
    /// The latest statistics received on each label's session.
    session_statistics: parking_lot::Mutex<BTreeMap<String, Statistics>>,
    pub(super) runs: WeightedLru<(String, u64), workflow_runs::WorkflowRun>,
}

/// Identifies a scale set session, so that the next leader can resume or close it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct SessionName {
    pub(super) set: u64,
    pub(super) id: String,
}

#[derive(Deserialize)]
struct List<T> {
    value: Option<Vec<T>>,
}

#[derive(Deserialize)]
struct Named {
    id: u64,
    name: String,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Statistics {
    /// Includes the running jobs.
    #[serde(default)]
    total_assigned_jobs: u32,
    #[serde(default)]
    total_running_jobs: u32,
}

impl GitHub {
    pub(super) fn new(bridge: &NewBridge, key: String) -> anyhow::Result<Self> {
        let url: Url = bridge.url.parse().context("the bridge's URL is invalid")?;
        Ok(Self {
            keys: Keys::new(&url, &bridge.app, key)?,
            url,
            group_name: bridge.group.clone(),
            group: OnceCell::new(),
            sets: Mutex::default(),
            session_statistics: Default::default(),
            runs: WeightedLru::new(CACHED_RUNS_MAX),
        })
    }

    pub(super) fn server(&self) -> String {
        self.url.origin().ascii_serialization()
    }

    pub(super) async fn check(&self) -> Result<(), ForgeError> {
        self.keys.service().await?;
        self.group().await.map(drop)
    }

    /// Counts the jobs that are assigned to the label's scale set but have no runner yet.
    pub(super) async fn waiting(&self, label: &str) -> Result<u32, ForgeError> {
        #[derive(Deserialize)]
        struct Set {
            statistics: Option<Statistics>,
        }
        let Set { statistics } = self.call_scale_set(label, Method::GET, "", None).await?;
        let lacks = || {
            ForgeError::Unreadable(
                "GitHub's scale set response, which has no statistics,".to_owned(),
            )
        };
        // Fall back to the session's statistics. GitHub's own listener uses only those, so the
        // scale set response is not guaranteed to have any.
        let it = statistics
            .or_else(|| self.session_statistics.lock().get(label).copied())
            .ok_or_else(lacks)?;
        Ok(it.total_assigned_jobs.saturating_sub(it.total_running_jobs))
    }

    pub(super) fn record_statistics(&self, label: &str, statistics: Option<Statistics>) {
        self.session_statistics.lock().extend(statistics.map(|it| (label.to_owned(), it)));
    }

    /// Creates the just-in-time configuration for an ephemeral runner. Returns `None` if a runner
    /// with this name already has a job.
    pub(super) async fn register(
        &self,
        label: &str,
        name: &str,
    ) -> Result<Option<String>, ForgeError> {
        #[derive(Deserialize)]
        struct Made {
            #[serde(rename = "encodedJITConfig")]
            config: String,
        }
        let body = json!({"name": name, "workFolder": "_work"});
        let make =
            || self.call_scale_set::<Made>(label, Method::POST, "/generatejitconfig", Some(&body));
        let made = match make().await {
            Err(error)
                if error.status() == Some(409)
                    || error.message_contains("AgentExistsException") =>
            {
                if self.remove(name).await? == Removal::Busy {
                    return Ok(None);
                }
                make().await
            }
            made => made,
        };
        Ok(Some(made?.config))
    }

    pub(super) async fn remove(&self, name: &str) -> Result<Removal, ForgeError> {
        let Some(id) = self.runner(name).await? else { return Ok(Removal::Gone) };
        match self.call::<Value>(Method::DELETE, &format!("{RUNNERS}/{id}"), &[], None).await {
            Err(error) if error.message_contains("JobStillRunningException") => Ok(Removal::Busy),
            Err(error) if error.status() != Some(404) => Err(error),
            Ok(_) | Err(_) => Ok(Removal::Gone),
        }
    }

    /// Looks up a runner's ID by name. GitHub deletes a runner when its job ends.
    pub(super) async fn runner(&self, name: &str) -> Result<Option<u64>, ForgeError> {
        self.find(RUNNERS, &[("agentName", name)], name).await
    }

    /// Closes a session. With `delete_set`, also deletes its scale set.
    pub(super) async fn close(
        &self,
        name: &SessionName,
        delete_set: bool,
    ) -> Result<(), ForgeError> {
        let set = format!("{SETS}/{}", name.set);
        let session = format!("{set}/sessions/{}", name.id);
        for path in [Some(session), delete_set.then_some(set)].into_iter().flatten() {
            match self.call::<Value>(Method::DELETE, &path, &[], None).await {
                // Statuses 400 and 404 mean that the session or scale set is already gone.
                Err(error) if !matches!(error.status(), Some(400 | 404)) => return Err(error),
                Ok(_) | Err(_) => (),
            }
        }
        if delete_set {
            self.sets.lock().await.retain(|_, set| *set != name.set);
        }
        Ok(())
    }

    /// Calls an endpoint under the label's scale set, and recreates the scale set if it no longer
    /// exists.
    async fn call_scale_set<T: DeserializeOwned>(
        &self,
        label: &str,
        method: Method,
        below: &str,
        body: Option<&Value>,
    ) -> Result<T, ForgeError> {
        let set = self.scale_set_id(label).await?;
        match self.call(method.clone(), &format!("{SETS}/{set}{below}"), &[], body).await {
            Err(error) if error.status() == Some(404) => {
                self.forget_set(set).await;
                let set = self.scale_set_id(label).await?;
                self.call(method, &format!("{SETS}/{set}{below}"), &[], body).await
            }
            answer => answer,
        }
    }

    pub(super) async fn forget_set(&self, set: u64) {
        self.sets.lock().await.retain(|_, known| *known != set);
    }

    /// Returns the ID of the label's scale set, creating the scale set if necessary.
    pub(super) async fn scale_set_id(&self, label: &str) -> Result<u64, ForgeError> {
        let mut sets = self.sets.lock().await;
        if let Some(set) = sets.get(label) {
            return Ok(*set);
        }
        let group = self.group().await?;
        let query = [("runnerGroupId", &*group.to_string()), ("name", label)];
        let set = match self.find(SETS, &query, label).await? {
            Some(set) => set,
            None => {
                let body = json!({
                    "name": label, "runnerGroupId": group, "labels": [{"name": label, "type": "System"}],
                    // Disable the runner's self-update. Every job gets a fresh copy of the runner,
                    // so each job would download the update again.
                    "RunnerSetting": {"disableUpdate": true},
                });
                self.call::<Named>(Method::POST, SETS, &[], Some(&body)).await?.id
            }
        };
        sets.insert(label.to_owned(), set);
        Ok(set)
    }

    async fn group(&self) -> Result<u64, ForgeError> {
        let name = self.group_name.as_str();
        let find = async || match name {
            "" => Ok(GROUP_DEFAULT),
            _ => {
                let found =
                    self.find("_apis/runtime/runnergroups/", &[("groupName", name)], name).await?;
                found.ok_or_else(|| ForgeError::Refused {
                    call: format!("the lookup of runner group `{name}`"),
                    status: 404,
                    said: "runner group not found: create it in GitHub's settings".to_owned(),
                    retry_after: None,
                })
            }
        };
        self.group.get_or_try_init(find).await.copied()
    }

    async fn find(
        &self,
        path: &str,
        query: &[(&str, &str)],
        name: &str,
    ) -> Result<Option<u64>, ForgeError> {
        let all: List<Named> = self.call(Method::GET, path, query, None).await?;
        let mut all = all.value.into_iter().flatten();
        Ok(all.find(|it| it.name.eq_ignore_ascii_case(name)).map(|it| it.id))
    }

    /// Calls the Actions service. Retries once with a new token if the current token is rejected.
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        query: &[(&str, &str)],
        body: Option<&Value>,
    ) -> Result<T, ForgeError> {
        let mut is_again = false;
        loop {
            let service = self.keys.service().await?;
            let request = service_request(method.clone(), &service.url, path, query)?;
            let request = request.bearer_auth(&service.token);
            match send_json(if let Some(body) = body { request.json(body) } else { request }).await
            {
                Err(error) if error.status() == Some(401) && !is_again => {
                    self.keys.forget(&service.token).await;
                    is_again = true;
                }
                answer => return answer,
            }
        }
    }
}

pub(super) fn service_request(
    method: Method,
    service: &str,
    path: &str,
    query: &[(&str, &str)],
) -> Result<RequestBuilder, ForgeError> {
    let mut url = address(&format!("{}/{path}?{VERSION}", service.trim_end_matches('/')))?;
    url.query_pairs_mut().extend_pairs(query);
    request(method, url.as_str())
}

pub(super) fn address(text: &str) -> Result<Url, ForgeError> {
    text.parse().map_err(|_| ForgeError::Unreadable("a URL returned by GitHub".to_owned()))
}
