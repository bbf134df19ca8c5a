//! What actions of others lean on: the service that GitHub's runner gives them for caches, artifacts
//! and identity tokens.
//!
//! One listener for an agent, on loopback, from the first action that may ask for it. Clients keep
//! nothing of an address but its origin, so a job is known by its token alone; which project and
//! branch it belongs to its lease says. The token is masked, and worth nothing once the job's last
//! step has ended.

mod answer;
mod artifacts;
mod caches;
mod forge;
mod id_token;
mod legacy;
mod messages;
mod route;
#[cfg(test)]
mod tests;
mod upload;
pub(crate) mod zipped;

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
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use serde_json::json;
use steading_base::random_bytes;
use steading_base::since_epoch;
use steading_cas::{Blobs, Pin};
use steading_model::Digest;
use steading_pipeline::CacheMode;
use steading_proto::v1;
use tokio::net::TcpListener;
use tokio::sync::{OnceCell, oneshot};
use tokio::task::{AbortHandle, JoinSet};

use crate::agents::Agents;
use answer::Refusal;
pub(crate) use artifacts::{artifact_of, id_of};
use caches::Found;
pub(crate) use forge::FORGE_TOKEN;
use upload::{Room, Upload};
pub(crate) use zipped::one_file;

/// Connections at once. Clients use eight each.
const CONNECTIONS_MAX: usize = 512;

/// How long a request's head may take.
const HEAD_MAX: Duration = Duration::from_secs(30);

/// What a job may have under way at once; beyond it the oldest goes. An upload is an open file.
const UPLOADS_MAX: usize = 256;
const DOWNLOADS_MAX: usize = 1_000;

/// Uploads that a job is known to have saved, so that it may say so again.
const SAVED_MAX: usize = 1_000;

/// What a job waits for at once.
const WORKS_MAX: usize = 1_000;

/// How long a token says that it holds, seconds. It ends with its job.
const TOKEN_S: u64 = 30 * 24 * 3_600;

/// Variables that are others in each job.
pub(crate) const ADDRESSES: [&str; 3] =
    ["ACTIONS_RESULTS_URL", "ACTIONS_CACHE_URL", "ACTIONS_RUNTIME_URL"];

/// The agent's service. Clones share it.
#[derive(Clone, Debug)]
pub struct Results(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    agents: Agents,
    /// For what is not whole yet.
    scratch: PathBuf,
    jobs: Mutex<Vec<Arc<Job>>>,
    /// One artifact is packed at a time.
    packing: tokio::sync::Mutex<()>,
    /// Its address, and what serves it.
    listener: OnceCell<(SocketAddr, JoinSet<()>)>,
}

/// A job that may ask.
#[derive(Debug)]
struct Job {
    lease: v1::Lease,
    /// Its project's.
    blobs: Blobs,
    /// What it may do with caches.
    mode: CacheMode,
    /// Of its token, and of what makes its addresses secret.
    token: blake3::Hash,
    secret: String,
    /// Set where it may ask for identity tokens.
    asker: OnceLock<id_token::Asker>,
    /// Set where it is a job of a forge's CI.
    forge: Mutex<Option<forge::Forge>>,
    passed_on: tokio::sync::Semaphore,
    count: AtomicU64,
    uploads: Mutex<BTreeMap<u64, Arc<Upload>>>,
    /// What its uploads have on the disk.
    room: Room,
    downloads: Mutex<BTreeMap<u64, (Digest, Arc<Pin>)>>,
    saved: Mutex<BTreeMap<u64, (String, String)>>,
    works: Mutex<Works>,
}

type Answer = Result<Option<Found>, Refusal>;

/// What a job waits for, by what it asked.
#[derive(Debug, Default)]
struct Works {
    tasks: JoinSet<()>,
    answers: HashMap<String, Shared<oneshot::Receiver<Answer>>>,
}

/// A connection, and the token of the job that it is of, once it said so.
#[derive(Debug)]
struct Connection {
    task: AbortHandle,
    token: Arc<OnceLock<blake3::Hash>>,
}

/// The job's right to ask, for as long as this lives.
#[derive(Debug)]
pub(crate) struct Admission {
    results: Results,
    job: Arc<Job>,
    pub(crate) token: String,
    address: SocketAddr,
}

impl Results {
    /// `scratch`: a folder of the agent's alone, on the disk of its store.
    pub fn new(agents: Agents, scratch: PathBuf) -> Self {
        let (jobs, listener) = (Mutex::default(), OnceCell::new());
        let packing = tokio::sync::Mutex::default();
        Self(Arc::new(Inner { agents, scratch, jobs, packing, listener }))
    }

    /// Lets the job of the lease ask. `github`: members of its context.
    ///
    /// # Errors
    ///
    /// No port can be had.
    pub(crate) async fn admit(
        &self,
        lease: v1::Lease,
        blobs: Blobs,
        mode: CacheMode,
        github: impl Fn(&str) -> Option<String>,
    ) -> std::io::Result<Admission> {
        let (address, _) = self.0.listener.get_or_try_init(|| self.listen()).await?;
        let now = since_epoch().as_secs();
        let run = github("run_id").unwrap_or_else(|| "0".to_owned());
        let scope = json!([{"Scope": github("ref").unwrap_or_default(), "Permission": 3}]);
        let claims = json!({
            "scp": format!("Actions.Results:{run}:{}-{}", lease.job_id, lease.attempt),
            "ac": scope.to_string(),
            "nbf": now.saturating_sub(60),
            "exp": now + TOKEN_S,
        });
        let text = |value: &serde_json::Value| BASE64_URL_SAFE_NO_PAD.encode(value.to_string());
        let header = text(&json!({"alg": "HS256", "typ": "JWT"}));
        let token = format!("{header}.{}.{}", text(&claims), secret()?);
        let job = Arc::new(Job {
            lease,
            blobs,
            mode,
            token: blake3::hash(token.as_bytes()),
            secret: secret()?,
            asker: OnceLock::new(),
            forge: Mutex::default(),
            passed_on: tokio::sync::Semaphore::new(forge::CALLS_MAX),
            count: AtomicU64::new(1),
            uploads: Mutex::default(),
            room: Room::default(),
            downloads: Mutex::default(),
            saved: Mutex::default(),
            works: Mutex::default(),
        });
        self.0.jobs.lock().push(Arc::clone(&job));
        Ok(Admission { results: self.clone(), job, token, address: *address })
    }

    async fn listen(&self) -> std::io::Result<(SocketAddr, JoinSet<()>)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        // Weak: the listener is part of it.
        let shared = Arc::downgrade(&self.0);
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
                make_room(&mut open);
                let (shared, token) = (shared.clone(), Arc::new(OnceLock::new()));
                let of = Arc::clone(&token);
                let answer = service_fn(move |request| {
                    let (results, of) = (shared.upgrade().map(Results), Arc::clone(&of));
                    async move {
                        Ok::<_, std::convert::Infallible>(route::to(results, &of, request).await)
                    }
                });
                let mut server = http1::Builder::new();
                server.timer(TokioTimer::new()).header_read_timeout(HEAD_MAX);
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

    fn job(&self, is_it: impl Fn(&Job) -> bool) -> Option<Arc<Job>> {
        self.0.jobs.lock().iter().find(|job| is_it(job)).cloned()
    }

    /// The job that the token is of.
    fn by_token(&self, token: &str) -> Option<Arc<Job>> {
        let hash = blake3::hash(token.as_bytes());
        let by_forge = |job: &Job| job.forge.lock().as_ref().is_some_and(|it| it.token == hash);
        self.job(|job| job.token == hash).or_else(|| self.job(by_forge))
    }

    /// The job that was given this address.
    fn by_secret(&self, secret: &str) -> Option<Arc<Job>> {
        let hash = blake3::hash(secret.as_bytes());
        self.job(|job| blake3::hash(job.secret.as_bytes()) == hash)
    }
}

impl Admission {
    /// Of the machine's loopback.
    pub(crate) fn port(&self) -> u16 {
        self.address.port()
    }

    /// What actions find the service by. Scripts do not get it, as on GitHub.
    pub(crate) fn variables(&self) -> [(String, String); 6] {
        // With the slash: some clients put it between, others do not.
        let origin = format!("http://{}/", self.address);
        let [results, caches, runtime] = ADDRESSES.map(|name| (name, origin.clone()));
        [
            results,
            caches,
            runtime,
            ("ACTIONS_RUNTIME_TOKEN", self.token.clone()),
            // Any text means yes.
            ("ACTIONS_CACHE_SERVICE_V2", "True".to_owned()),
            // Newer clients do not ask in vain.
            ("ACTIONS_CACHE_MODE", self.job.mode.to_string()),
        ]
        .map(|(name, value)| (name.to_owned(), value))
    }
}

/// Has clients ask the service itself where a proxy is set: some would send it all that they save.
pub(crate) fn pass_by_proxies(env: &mut Vec<(String, String)>) {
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
            // Only alone it means everything.
            Some("*") => "*".to_owned(),
            Some(all) if all.split(',').any(|host| host == "127.0.0.1") => all.to_owned(),
            Some(others) => format!("{others},{}", Ipv4Addr::LOCALHOST),
            None => Ipv4Addr::LOCALHOST.to_string(),
        };
        env.push((name.to_owned(), hosts));
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.results.0.jobs.lock().retain(|job| !Arc::ptr_eq(job, &self.job));
        self.job.works.lock().tasks.abort_all();
    }
}

impl Job {
    /// Notes it under a new number, in the place of the oldest where there are too many.
    fn note<T>(&self, open: &Mutex<BTreeMap<u64, T>>, max: usize, what: T) -> u64 {
        let number = self.count.fetch_add(1, Ordering::Relaxed);
        note(open, max, number, what);
        number
    }

    fn note_upload(&self, upload: Upload) -> u64 {
        self.note(&self.uploads, UPLOADS_MAX, Arc::new(upload))
    }

    /// The number of the newest open upload that fits.
    fn last_upload(&self, is_it: impl Fn(&Upload) -> bool) -> Option<u64> {
        self.uploads.lock().iter().rfind(|(_, upload)| is_it(upload)).map(|(number, _)| *number)
    }

    /// The upload is over, and its name stands for what it was.
    fn note_saved(&self, number: u64, upload: &Upload) {
        note(&self.saved, SAVED_MAX, number, upload.name.clone());
        self.uploads.lock().remove(&number);
    }

    /// An upload that was saved, of this number or name.
    fn saved(&self, is_it: impl Fn(u64, &(String, String)) -> bool) -> Option<u64> {
        let saved = self.saved.lock();
        saved.iter().find(|(number, name)| is_it(**number, name)).map(|(number, _)| *number)
    }

    /// Does the work that was asked for so, or waits for the same. It goes on when a client gives
    /// up, as GitHub's does after three minutes: that asks again.
    async fn once(
        self: &Arc<Self>,
        what: String,
        work: impl Future<Output = Answer> + Send + 'static,
    ) -> Answer {
        let answer = {
            let Works { tasks, answers } = &mut *self.works.lock();
            while tasks.try_join_next().is_some() {}
            match answers.get(&what) {
                Some(answer) => answer.clone(),
                None if tasks.len() >= WORKS_MAX => {
                    return Err(Refusal::unavailable(
                        "this job has too many pending cache and artifact requests",
                    ));
                }
                None => {
                    let (tell, answer) = oneshot::channel();
                    let (job, asked) = (Arc::clone(self), what.clone());
                    tasks.spawn(async move {
                        let answer = work.await;
                        job.works.lock().answers.remove(&asked);
                        let _ = tell.send(answer);
                    });
                    answers.entry(what).or_insert(answer.shared()).clone()
                }
            }
        };
        answer.await.unwrap_or_else(|_| Err(Refusal::unavailable("the job has finished")))
    }

    fn note_download(&self, blob: Digest, pin: Pin) -> u64 {
        self.note(&self.downloads, DOWNLOADS_MAX, (blob, Arc::new(pin)))
    }
}

/// Closes a connection where there are too many: the oldest of the job that has most of them, or
/// of those that did not say whose they are. So nobody keeps others out.
fn make_room(open: &mut Vec<Connection>) {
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

/// Cannot be guessed.
fn secret() -> std::io::Result<String> {
    Ok(BASE64_URL_SAFE_NO_PAD.encode(random_bytes::<32>()?))
}
