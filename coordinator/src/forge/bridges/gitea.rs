//! Client for the runner endpoints in the REST APIs of Gitea (1.25 and later) and Forgejo (15 and
//! later).

use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use steading_core::NewBridge;
use steading_model::Forge;
use steading_model::limits::truncate_utf8;
use steading_proto::forge::runner_v1::Runner;
use steading_proto::forge::{ForgeError, Method, request, send_json};
use tokio::sync::{Mutex, OnceCell};
use tokio::time::Instant;

use super::Removal;

/// Minimum time for which the list of waiting jobs is cached. The list only decides whether to
/// request a task, so it may be slightly stale.
const JOB_LIST_TTL: Duration = Duration::from_millis(500);

/// Page size for listing Forgejo's runners.
const PAGE_RUNNERS: usize = 50;
const PAGES_MAX: u32 = 200;

pub(super) struct Gitea {
    pub(super) forge: Forge,
    url: String,
    token: String,
    location: OnceCell<ApiLocation>,
    listed: Mutex<Option<(Instant, Arc<Vec<WaitingJob>>)>>,
}

#[derive(Debug)]
struct ApiLocation {
    server: String,
    /// The API path prefix: `admin`, `user`, `orgs/OWNER` or `repos/OWNER/REPO`.
    scope: String,
}

/// A job queued on the forge. Any runner that has all of its labels may take it.
#[derive(Debug, Deserialize)]
pub(super) struct WaitingJob {
    pub(super) id: u64,
    /// Gitea sends no labels for a job that calls a reusable workflow.
    #[serde(default, alias = "runs_on")]
    labels: Option<Vec<String>>,
    #[serde(default)]
    status: String,
}

impl WaitingJob {
    pub(super) fn has_no_labels(&self) -> bool {
        self.labels.as_ref().is_none_or(Vec::is_empty)
    }

    pub(super) fn fits(&self, label: &str) -> bool {
        self.labels.iter().flatten().all(|wanted| wanted == label)
    }

    /// Explains why the job cannot get a runner, if it requests `label` in a different case or
    /// together with other labels.
    pub(super) fn label_mismatch(&self, label: &str) -> Option<String> {
        let all = self.labels.as_deref().unwrap_or_default();
        (!self.fits(label) && all.iter().any(|wanted| wanted.eq_ignore_ascii_case(label))).then(
            || {
                let (id, all) = (self.id, all.join(", "));
                format!(
                    "forge job {id} requests the labels [{}], so the bridge cannot take it: use \
                     only `runs-on: {label}`",
                    truncate_utf8(&all, 200)
                )
            },
        )
    }
}

#[derive(Deserialize)]
struct ListedRunner {
    id: i64,
    name: String,
    #[serde(default)]
    status: String,
}

impl std::fmt::Debug for Gitea {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gitea").field("url", &self.url).finish_non_exhaustive()
    }
}

impl Gitea {
    pub(super) fn new(bridge: &NewBridge, token: String) -> Self {
        let (forge, url) = (bridge.forge, bridge.url.clone());
        Self { forge, url, token, location: OnceCell::new(), listed: Mutex::default() }
    }

    pub(super) async fn server(&self) -> Result<String, ForgeError> {
        Ok(self.location().await?.server.clone())
    }

    pub(super) async fn check(&self) -> Result<(), ForgeError> {
        self.jobs().await?;
        self.registration_token().await.map(drop)
    }

    /// Counts the waiting jobs that a runner with only this label could take. `takes_any` includes
    /// jobs without labels.
    pub(super) async fn waiting(&self, label: &str, takes_any: bool) -> Result<u32, ForgeError> {
        let jobs = self.jobs().await?;
        Ok(jobs.iter().filter(|it| it.fits(label) && (takes_any || !it.has_no_labels())).count()
            as u32)
    }

    /// Returns the waiting jobs, oldest first. The list is cached briefly so that one request
    /// serves all labels.
    pub(super) async fn cached_jobs(&self) -> Result<Arc<Vec<WaitingJob>>, ForgeError> {
        let mut listed = self.listed.lock().await;
        if let Some((_, jobs)) = listed.as_ref().filter(|(until, _)| Instant::now() < *until) {
            return Ok(Arc::clone(jobs));
        }
        let began = Instant::now();
        let jobs = Arc::new(self.jobs().await?);
        // Cache the list for longer if the forge is slow.
        *listed = Some((Instant::now() + JOB_LIST_TTL.max(4 * began.elapsed()), Arc::clone(&jobs)));
        Ok(jobs)
    }

    async fn jobs(&self) -> Result<Vec<WaitingJob>, ForgeError> {
        #[derive(Deserialize)]
        struct Jobs {
            jobs: Option<Vec<WaitingJob>>,
        }
        // Both forges return all jobs if the request specifies no page.
        let (jobs, waits) = match self.forge {
            Forge::Forgejo => (self.call(Method::GET, "runners/jobs").await?, "waiting"),
            _ => (self.call::<Jobs>(Method::GET, "jobs?status=queued").await?.jobs, "queued"),
        };
        let mut jobs: Vec<WaitingJob> = jobs.unwrap_or_default();
        jobs.retain(|job| job.status == waits);
        jobs.sort_by_key(|job| job.id);
        Ok(jobs)
    }

    /// Registers an ephemeral runner with this label.
    pub(super) async fn register(&self, name: &str, label: &str) -> Result<Runner, ForgeError> {
        let (server, token) = (self.server().await?, self.registration_token().await?);
        Runner::register(&server, &token, name, label).await
    }

    async fn registration_token(&self) -> Result<String, ForgeError> {
        #[derive(Deserialize)]
        struct Token {
            token: String,
        }
        let method = if self.forge == Forge::Forgejo { Method::GET } else { Method::POST };
        Ok(self.call::<Token>(method, "runners/registration-token").await?.token)
    }

    /// Deletes the runners with this name, unless one has a job. Neither forge makes that check
    /// itself.
    pub(super) async fn remove(&self, name: &str) -> Result<Removal, ForgeError> {
        let runners = self.runners(name).await?;
        if runners.is_empty() {
            return Ok(Removal::Gone);
        }
        let is_busy = match self.forge {
            Forge::Forgejo => runners.iter().any(|runner| runner.status == "active"),
            // In Gitea 1.25.5, `busy` only means that the runner reported recently. It is false
            // right after the runner takes a job.
            _ => {
                let jobs: Value = self.call(Method::GET, "jobs?status=in_progress").await?;
                jobs["jobs"].as_array().into_iter().flatten().any(|job| job["runner_name"] == name)
            }
        };
        if is_busy {
            return Ok(Removal::Busy);
        }
        for runner in runners {
            self.delete(runner.id).await?;
        }
        Ok(Removal::Gone)
    }

    pub(super) async fn delete(&self, runner: i64) -> Result<(), ForgeError> {
        match self.call::<Value>(Method::DELETE, &format!("runners/{runner}")).await {
            Err(error) if error.status() != Some(404) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Whether a runner with this name exists. The forge deletes an ephemeral runner when its job
    /// ends.
    pub(super) async fn has_runner(&self, name: &str) -> Result<bool, ForgeError> {
        Ok(!self.runners(name).await?.is_empty())
    }

    async fn runners(&self, name: &str) -> Result<Vec<ListedRunner>, ForgeError> {
        #[derive(Deserialize)]
        struct Runners {
            runners: Option<Vec<ListedRunner>>,
        }
        let mut all = Vec::new();
        if self.forge == Forge::Forgejo {
            for page in 1..=PAGES_MAX {
                let path = format!("runners?limit={PAGE_RUNNERS}&page={page}");
                let listed: Option<Vec<ListedRunner>> = self.call(Method::GET, &path).await?;
                let Some(listed) = listed.filter(|listed| !listed.is_empty()) else { break };
                all.extend(listed);
            }
        } else {
            all = self.call::<Runners>(Method::GET, "runners").await?.runners.unwrap_or(all);
        }
        all.retain(|runner| runner.name == name);
        Ok(all)
    }

    /// Calls an endpoint under `actions/` in the bridge's scope.
    async fn call<T: DeserializeOwned>(&self, method: Method, path: &str) -> Result<T, ForgeError> {
        let ApiLocation { server, scope } = self.location().await?;
        self.api(method, server, &format!("{scope}/actions/{path}")).await
    }

    async fn api<T: DeserializeOwned>(
        &self,
        method: Method,
        server: &str,
        path: &str,
    ) -> Result<T, ForgeError> {
        let is_post = method == Method::POST;
        let request = request(method, &format!("{server}/api/v1/{path}"))?;
        let request = request.header("authorization", format!("token {}", self.token));
        send_json(if is_post { request.json(&json!({})) } else { request }).await
    }

    /// Splits the bridge's URL into server and scope. A forge may be hosted under a subpath, so
    /// this probes successively shorter URLs for the API.
    async fn location(&self) -> Result<&ApiLocation, ForgeError> {
        let find = async || {
            let (mut server, mut names) = (self.url.as_str(), Vec::new());
            loop {
                let above = server.rsplit_once('/').filter(|(above, _)| !above.ends_with('/'));
                match (self.api::<Value>(Method::GET, server, "version").await, above) {
                    (Ok(_), _) => break,
                    (Err(error), Some((above, name)))
                        if names.len() < 2 && !error.is_transient() =>
                    {
                        names.insert(0, name);
                        server = above;
                    }
                    (Err(error), _) => return Err(error),
                }
            }
            let scope = match names[..] {
                [] => "admin".to_owned(),
                // If the token cannot read its own user, assume that the name is an organization.
                [name] => match self.api::<Value>(Method::GET, server, "user").await {
                    Err(error) if error.is_transient() => return Err(error),
                    Ok(user)
                        if user["login"]
                            .as_str()
                            .is_some_and(|it| it.eq_ignore_ascii_case(name)) =>
                    {
                        "user".to_owned()
                    }
                    Ok(_) | Err(_) => format!("orgs/{name}"),
                },
                _ => format!("repos/{}", names.join("/")),
            };
            Ok(ApiLocation { server: server.to_owned(), scope })
        };
        self.location.get_or_try_init(find).await
    }
}
