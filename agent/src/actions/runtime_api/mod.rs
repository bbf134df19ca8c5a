//! The Actions runtime API: the HTTP service through which third-party actions use caches,
//! artifacts and OIDC tokens, as they do on GitHub's runner.
//!
//! Each agent has one loopback listener, which starts when the first job needs it. Clients keep
//! only the origin of the service URL, so a job is identified by its token alone. The job's lease
//! determines its project and branch. The token is masked in logs and becomes invalid when the
//! job's last step ends.

mod artifacts;
mod blobs;
mod cache_messages;
mod cache_service;
mod caches;
mod caller;
mod forge_proxy;
mod http_helpers;
mod legacy_cache;
mod oidc_token;
mod router;
#[cfg(test)]
mod tests;
mod upload;
pub(crate) mod zip_archive;

use std::collections::{BTreeMap, HashMap};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use futures_util::FutureExt as _;
use futures_util::future::Shared;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use serde_json::json;
use steading_base::random_bytes;
use steading_base::since_epoch;
use steading_cas::{Blobs, Pin};
use steading_model::Digest;
use steading_proto::v1;
use steading_workflow::CacheMode;
use tokio::sync::{OnceCell, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tower::ServiceExt as _;

use crate::cluster::client::CoordinatorClient;
use crate::exec::workspace::Workspace;
use crate::network::listen_for_jobs;
pub(crate) use artifacts::{artifact_of, id_of};
use caches::FoundEntry;
use caller::ConnectionOwner;
pub(crate) use forge_proxy::FORGE_TOKEN;
use http_helpers::ApiError;
use upload::{Upload, UploadQuota};
pub(crate) use zip_archive::single_file_tree;

/// Maximum number of open connections. Each client uses eight.
const CONNECTIONS_MAX: usize = 512;

/// Timeout for reading the headers of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of open uploads per job, each of which holds a file descriptor. The oldest is
/// dropped when this limit or `DOWNLOADS_MAX` is exceeded.
const UPLOADS_MAX: usize = 256;
const DOWNLOADS_MAX: usize = 1_000;

/// Number of completed uploads remembered per job, so that a client can retry its finalize request.
const SAVED_MAX: usize = 1_000;

/// Maximum number of operations in progress per job.
const OPERATIONS_MAX: usize = 1_000;

/// Lifetime in the runtime token's `exp` claim, in seconds. The token actually expires when its job
/// ends.
const TOKEN_LIFETIME_S: u64 = 30 * 24 * 3_600;

/// Environment variables that hold the service URL. Their values can differ from job to job.
pub(crate) const URL_VARIABLES: [&str; 3] =
    ["ACTIONS_RESULTS_URL", "ACTIONS_CACHE_URL", "ACTIONS_RUNTIME_URL"];

/// The agent's Actions runtime API server. Clones share the same server.
#[derive(Clone, Debug)]
pub struct RuntimeApi(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    agents: CoordinatorClient,
    /// Directory for partial uploads and temporary archives.
    scratch: PathBuf,
    jobs: Mutex<Vec<Arc<RegisteredJob>>>,
    /// Ensures that only one artifact is zipped at a time.
    packing: tokio::sync::Mutex<()>,
    /// The listening address and the server task, once started.
    listener: OnceCell<(SocketAddr, JoinSet<()>)>,
}

/// Server state for a job that may call the API.
#[derive(Debug)]
struct RegisteredJob {
    lease: v1::Lease,
    /// Blob storage of the job's project.
    blobs: Blobs,
    /// Whether the job may read and write caches.
    mode: CacheMode,
    /// The number of components in the workspace's path, if the job does not see the fixed paths.
    workspace_depth: OnceLock<usize>,
    /// Hash of the job's runtime token. `secret` authenticates the job's signed blob URLs.
    token: blake3::Hash,
    secret: String,
    /// Set if the job may request OIDC tokens.
    oidc: OnceLock<oidc_token::OidcAccess>,
    /// Set if the job was dispatched by a Git forge's CI system, such as Forgejo Actions. The forge
    /// then stores the job's artifacts.
    forge: Mutex<Option<forge_proxy::Forge>>,
    forward_permits: tokio::sync::Semaphore,
    next_id: AtomicU64,
    uploads: Mutex<BTreeMap<u64, Arc<Upload>>>,
    /// Disk space used by the job's open uploads.
    upload_quota: UploadQuota,
    downloads: Mutex<BTreeMap<u64, (Digest, Arc<Pin>)>>,
    saved: Mutex<BTreeMap<u64, (String, String)>>,
    operations: Mutex<PendingOperations>,
}

type OperationResult = Result<Option<FoundEntry>, ApiError>;

/// A job's operations in progress, keyed by request so that a retry can join the original
/// operation.
#[derive(Debug, Default)]
struct PendingOperations {
    tasks: JoinSet<()>,
    answers: HashMap<String, Shared<oneshot::Receiver<OperationResult>>>,
}

/// An open connection. `token` identifies its job once a request has been authenticated.
#[derive(Debug)]
struct Connection {
    task: AbortHandle,
    token: ConnectionOwner,
}

/// A job's access to the runtime API. Dropping this value revokes the access.
#[derive(Debug)]
pub(crate) struct RuntimeApiAccess {
    api: RuntimeApi,
    job: Arc<RegisteredJob>,
    pub(crate) token: String,
    address: SocketAddr,
}

impl RuntimeApi {
    /// Creates the server without starting it. `scratch` must be private to the agent and on the
    /// same file system as the blob store.
    pub fn new(agents: CoordinatorClient, scratch: PathBuf) -> Self {
        let (jobs, listener) = (Mutex::default(), OnceCell::new());
        let packing = tokio::sync::Mutex::default();
        Self(Arc::new(Inner { agents, scratch, jobs, packing, listener }))
    }

    /// Registers the job that holds `lease` and issues its runtime token. `github` looks up a
    /// member of the job's `github` context.
    ///
    /// # Errors
    ///
    /// Fails if the server cannot bind a port.
    pub(crate) async fn register_job(
        &self,
        lease: v1::Lease,
        blobs: Blobs,
        mode: CacheMode,
        github: impl Fn(&str) -> Option<String>,
    ) -> std::io::Result<RuntimeApiAccess> {
        let (address, _) = self.0.listener.get_or_try_init(|| self.listen()).await?;
        let now = since_epoch().as_secs();
        let run = github("run_id").unwrap_or_else(|| "0".to_owned());
        let scope = json!([{"Scope": github("ref").unwrap_or_default(), "Permission": 3}]);
        let claims = json!({
            "scp": format!("Actions.Results:{run}:{}-{}", lease.job_id, lease.attempt),
            "ac": scope.to_string(),
            "nbf": now.saturating_sub(60),
            "exp": now + TOKEN_LIFETIME_S,
        });
        let text = |value: &serde_json::Value| BASE64_URL_SAFE_NO_PAD.encode(value.to_string());
        let header = text(&json!({"alg": "HS256", "typ": "JWT"}));
        let token = format!("{header}.{}.{}", text(&claims), secret()?);
        let job = Arc::new(RegisteredJob {
            lease,
            blobs,
            mode,
            workspace_depth: OnceLock::new(),
            token: blake3::hash(token.as_bytes()),
            secret: secret()?,
            oidc: OnceLock::new(),
            forge: Mutex::default(),
            forward_permits: tokio::sync::Semaphore::new(forge_proxy::CALLS_MAX),
            next_id: AtomicU64::new(1),
            uploads: Mutex::default(),
            upload_quota: UploadQuota::default(),
            downloads: Mutex::default(),
            saved: Mutex::default(),
            operations: Mutex::default(),
        });
        self.0.jobs.lock().push(Arc::clone(&job));
        Ok(RuntimeApiAccess { api: self.clone(), job, token, address: *address })
    }

    async fn listen(&self) -> std::io::Result<(SocketAddr, JoinSet<()>)> {
        let listener = listen_for_jobs().await?;
        let address = listener.local_addr()?;
        let router = router::router(Arc::downgrade(&self.0));
        let serve = async move {
            let (mut connections, mut open) = (JoinSet::new(), Vec::new());
            loop {
                while connections.try_join_next().is_some() {}
                let stream = match listener.accept().await {
                    Ok((stream, _)) => stream,
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection from an action");
                        tokio::time::sleep(Duration::from_secs(1)).await;
                        continue;
                    }
                };
                enforce_connection_limit(&mut open);
                let token = ConnectionOwner::default();
                let (router, owner) = (router.clone(), Arc::clone(&token));
                let answer = service_fn(move |mut request: Request<Incoming>| {
                    request.extensions_mut().insert(Arc::clone(&owner));
                    router.clone().oneshot(request)
                });
                let mut server = http1::Builder::new();
                server.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
                let connection = server.serve_connection(TokioIo::new(stream), answer);
                let task = connections.spawn(async move {
                    if let Err(error) = connection.await {
                        tracing::debug!(%error, "connection from an action to the cache and \
                            artifact service failed");
                    }
                });
                open.push(Connection { task, token });
            }
        };
        let mut serving = JoinSet::new();
        serving.spawn(serve);
        Ok((address, serving))
    }

    fn job(&self, predicate: impl Fn(&RegisteredJob) -> bool) -> Option<Arc<RegisteredJob>> {
        self.0.jobs.lock().iter().find(|job| predicate(job)).cloned()
    }

    /// Finds a job by its runtime token, or by the token that its Git forge issued for it.
    fn by_token(&self, token: &str) -> Option<Arc<RegisteredJob>> {
        let hash = blake3::hash(token.as_bytes());
        let by_forge =
            |job: &RegisteredJob| job.forge.lock().as_ref().is_some_and(|it| it.token == hash);
        self.job(|job| job.token == hash).or_else(|| self.job(by_forge))
    }

    /// Finds the job whose signed URLs contain this secret.
    fn by_secret(&self, secret: &str) -> Option<Arc<RegisteredJob>> {
        let hash = blake3::hash(secret.as_bytes());
        self.job(|job| blake3::hash(job.secret.as_bytes()) == hash)
    }
}

impl RuntimeApiAccess {
    /// Records where the job sees its directories, which limits the cache entries that it can
    /// share with other jobs. See [`caller::Caller::cache_version`].
    pub(crate) fn set_layout(&self, workspace: &Workspace) {
        if !workspace.has_constant_paths() {
            self.job.workspace_depth.get_or_init(|| workspace.dir().components().count());
        }
    }

    /// The server's port on the host's loopback interface.
    pub(crate) fn port(&self) -> u16 {
        self.address.port()
    }

    /// Environment variables through which actions locate the API. As on GitHub, `run` steps do not
    /// receive them.
    pub(crate) fn variables(&self) -> [(String, String); 6] {
        // Keep the trailing slash, because some clients append paths without a separator.
        let origin = format!("http://{}/", self.address);
        let [results, caches, runtime] = URL_VARIABLES.map(|name| (name, origin.clone()));
        [
            results,
            caches,
            runtime,
            ("ACTIONS_RUNTIME_TOKEN", self.token.clone()),
            // Clients treat any non-empty value as true.
            ("ACTIONS_CACHE_SERVICE_V2", "True".to_owned()),
            // Lets newer clients skip requests that would be denied.
            ("ACTIONS_CACHE_MODE", self.job.mode.to_string()),
        ]
        .map(|(name, value)| (name.to_owned(), value))
    }
}

/// Adds the loopback address to `NO_PROXY` if a proxy is configured. Otherwise some clients would
/// send their uploads to the proxy.
pub(crate) fn bypass_proxies(env: &mut Vec<(String, String)>) {
    if !env.iter().any(|(name, _)| name.to_ascii_lowercase().ends_with("_proxy")) {
        return;
    }
    let set = |name: &str| {
        let found = env.iter().find(|(known, value)| known == name && !value.is_empty());
        found.map(|(_, value)| value.clone())
    };
    let (upper, lower) = (set("NO_PROXY"), set("no_proxy"));
    env.retain(|(name, _)| name != "NO_PROXY" && name != "no_proxy");
    let upper_first = upper.clone().or(lower.clone());
    for (name, others) in [("NO_PROXY", upper_first), ("no_proxy", lower.or(upper))] {
        let hosts = match others.as_deref() {
            // `*` matches all hosts only when it is the entire value.
            Some("*") => "*".to_owned(),
            Some(all) if all.split(',').any(|host| host == "127.0.0.1") => all.to_owned(),
            Some(others) => format!("{others},{}", Ipv4Addr::LOCALHOST),
            None => Ipv4Addr::LOCALHOST.to_string(),
        };
        env.push((name.to_owned(), hosts));
    }
}

impl Drop for RuntimeApiAccess {
    fn drop(&mut self) {
        self.api.0.jobs.lock().retain(|job| !Arc::ptr_eq(job, &self.job));
        self.job.operations.lock().tasks.abort_all();
    }
}

impl RegisteredJob {
    /// Inserts `what` under a new ID and returns the ID. Evicts the oldest entry if the map already
    /// has `max` entries.
    fn insert_with_new_id<T>(&self, open: &Mutex<BTreeMap<u64, T>>, max: usize, what: T) -> u64 {
        let number = self.next_id.fetch_add(1, Ordering::Relaxed);
        note(open, max, number, what);
        number
    }

    fn register_upload(&self, upload: Upload) -> u64 {
        self.insert_with_new_id(&self.uploads, UPLOADS_MAX, Arc::new(upload))
    }

    /// Returns the ID of the newest open upload that matches the predicate.
    fn last_upload(&self, predicate: impl Fn(&Upload) -> bool) -> Option<u64> {
        self.uploads.lock().iter().rfind(|(_, upload)| predicate(upload)).map(|(number, _)| *number)
    }

    /// Closes an upload and remembers its name as saved.
    fn mark_saved(&self, number: u64, upload: &Upload) {
        note(&self.saved, SAVED_MAX, number, upload.name.clone());
        self.uploads.lock().remove(&number);
    }

    /// Returns the ID of a saved upload whose ID and name match the predicate.
    fn saved(&self, predicate: impl Fn(u64, &(String, String)) -> bool) -> Option<u64> {
        let saved = self.saved.lock();
        saved.iter().find(|(number, name)| predicate(**number, name)).map(|(number, _)| *number)
    }

    /// Runs `work`, or joins the operation already running under the key `what`.
    ///
    /// The operation continues if the client disconnects. GitHub's client times out after three
    /// minutes and then retries.
    async fn run_deduplicated(
        self: &Arc<Self>,
        what: String,
        work: impl Future<Output = OperationResult> + Send + 'static,
    ) -> OperationResult {
        let answer = {
            let PendingOperations { tasks, answers } = &mut *self.operations.lock();
            while tasks.try_join_next().is_some() {}
            match answers.get(&what) {
                Some(answer) => answer.clone(),
                None if tasks.len() >= OPERATIONS_MAX => {
                    return Err(ApiError::unavailable(
                        "this job has too many pending cache and artifact requests",
                    ));
                }
                None => {
                    let (sender, answer) = oneshot::channel();
                    let (job, asked) = (Arc::clone(self), what.clone());
                    tasks.spawn(async move {
                        let answer = work.await;
                        job.operations.lock().answers.remove(&asked);
                        let _ = sender.send(answer);
                    });
                    answers.entry(what).or_insert(answer.shared()).clone()
                }
            }
        };
        answer.await.unwrap_or_else(|_| Err(ApiError::unavailable("the job has finished")))
    }

    fn register_download(&self, blob: Digest, pin: Pin) -> u64 {
        self.insert_with_new_id(&self.downloads, DOWNLOADS_MAX, (blob, Arc::new(pin)))
    }
}

/// Closes a connection if the limit is reached: the oldest connection of the job with the most
/// connections. One job therefore cannot lock out the others. All unauthenticated connections count
/// as one job.
fn enforce_connection_limit(open: &mut Vec<Connection>) {
    open.retain(|connection| !connection.task.is_finished());
    if open.len() < CONNECTIONS_MAX {
        return;
    }
    let mut by_job: HashMap<_, Vec<usize>> = HashMap::new();
    for (place, connection) in open.iter().enumerate() {
        by_job.entry(connection.token.get()).or_default().push(place);
    }
    let most = by_job.into_values().max_by_key(Vec::len);
    if let Some(oldest) = most.and_then(|places| places.first().copied()) {
        open.remove(oldest).task.abort();
    }
}

fn note<T>(open: &Mutex<BTreeMap<u64, T>>, max: usize, number: u64, what: T) {
    let mut open = open.lock();
    while open.len() >= max {
        open.pop_first();
    }
    open.insert(number, what);
}

/// Generates a random, URL-safe secret.
fn secret() -> std::io::Result<String> {
    Ok(BASE64_URL_SAFE_NO_PAD.encode(random_bytes::<32>()?))
}
