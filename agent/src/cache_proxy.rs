//! The cache proxy, a local server through which a job's build tools, such as sccache, use the
//! farm's cache. This module also gives each job its own sccache server.
//!
//! The proxy starts at the first step that appears to use it, and ends with the job. Each job has
//! its own proxy, port and token, so its write access is fixed when it starts and expires when it
//! ends. On a farm, a job with credentials gets read-only access unless it sets `cache-mode`,
//! because secrets cannot be masked in a tool's archives.
//!
//! The forge token (`GITHUB_TOKEN`) alone does not make a job read-only. Every job receives that
//! token, so no job could fill the cache. Instead, writes are blocked once a step's script or
//! environment contains the token ([`JobCacheProxy::stop_writes_for`]). Most setup actions take the
//! token as a default input, so an action's input blocks writes only until the action ends
//! ([`JobCacheProxy::pause_writes_for`]).

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use steading_base::random_bytes;
use steading_cas::cache_proxy::{
    CacheProxy, ProxyOptions, ProxyStats, TOKEN_VARIABLE, TOOLS, URL_VARIABLE,
};
use steading_cas::client::actions::Actions;
use steading_cas::{Blobs, Dir};
use steading_workflow::CacheMode;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;

use crate::network::listen_for_jobs;

/// A step that contains one of these strings starts the cache proxy.
const TRIGGER_WORDS: [&str; 3] = ["ccache", "STEADING_CACHE_", "stead door"];

/// Maximum amount that one job's tools may upload, in bytes. This matches the size limit of
/// `actions/cache`.
const SENT_BYTES_MAX: u64 = 10 << 30;

/// The variables that locate the sccache server. The socket takes precedence over the port.
const SERVER_SOCKET: &str = "SCCACHE_SERVER_UDS";
const SERVER_PORT: &str = "SCCACHE_SERVER_PORT";

/// Maximum length of a Unix socket path.
const SOCKET_BYTES_MAX: usize = 107;

/// How long the end of a job waits for the tools' uploads to finish.
const DRAIN_MAX: Duration = Duration::from_secs(300);

/// The cache proxy of one job. It starts listening on first use.
#[derive(Debug)]
pub struct JobCacheProxy {
    blobs: Blobs,
    actions: Actions,
    scope: String,
    mode: CacheMode,
    /// The job's `GITHUB_TOKEN`. Set only if steps that receive the token must not write to the
    /// cache.
    forge_token: Option<String>,
    /// Cache writes are paused as long as a clone of this `Arc` exists.
    pauses: Arc<()>,
    /// A clone of `pauses`, kept to block writes for the rest of the job.
    stopped: OnceLock<Arc<()>>,
    open: OnceCell<RunningProxy>,
}

#[derive(Debug)]
pub(crate) struct RunningProxy {
    pub(crate) address: SocketAddr,
    pub(crate) token: String,
    proxy: CacheProxy,
    _serving: JoinSet<std::convert::Infallible>,
}

impl JobCacheProxy {
    /// Creates a proxy that is not listening yet. `scope` is the prefix of the REAPI instance names
    /// that the job's tools use.
    pub(crate) fn new(
        blobs: Blobs,
        actions: Actions,
        scope: String,
        mode: CacheMode,
        forge_token: Option<String>,
    ) -> Self {
        let (pauses, stopped) = (Arc::default(), OnceLock::new());
        Self { blobs, actions, scope, mode, forge_token, pauses, stopped, open: OnceCell::new() }
    }

    /// Makes the cache read-only for the rest of the job if `texts`, a step's script and
    /// environment, contain the job's `GITHUB_TOKEN`. The step could leave the token in a file or
    /// in a background process.
    pub(crate) fn stop_writes_for(&self, texts: impl Iterator<Item = impl AsRef<str>>) {
        if let Some(pause) = self.pause_writes_for(texts) {
            self.stopped.get_or_init(|| pause);
        }
    }

    /// Pauses cache writes if `texts`, an action's inputs, contain the job's `GITHUB_TOKEN`. Writes
    /// resume when the returned guard is dropped.
    pub(crate) fn pause_writes_for(
        &self,
        mut texts: impl Iterator<Item = impl AsRef<str>>,
    ) -> Option<Arc<()>> {
        let token = self.forge_token.as_deref()?;
        texts.any(|text| text.as_ref().contains(token)).then(|| Arc::clone(&self.pauses))
    }

    /// Whether a step appears to use the cache proxy, judging by the step's text in `said` and by
    /// build tools' configuration files in the workspace. Returns false if the proxy is already
    /// running.
    pub(crate) fn is_wanted<'a>(
        &self,
        mut said: impl Iterator<Item = &'a str>,
        workspace: impl FnOnce() -> Option<Dir>,
    ) -> bool {
        let has_sign = |dir: Dir| {
            let mut signs = TOOLS.iter().flat_map(|tool| tool.marker_files);
            signs.any(|sign| dir.kind(OsStr::new(sign)).is_ok_and(|kind| kind.is_some()))
        };
        !self.open.initialized()
            && (self.mode.reads() || self.mode.writes())
            && (said.any(|text| TRIGGER_WORDS.iter().any(|word| text.contains(word)))
                || workspace().is_some_and(has_sign))
    }

    /// Starts the proxy unless it is running. `prepare` is called with its address and token before
    /// any step can use it.
    pub(crate) async fn open<F: Future<Output = io::Result<()>>>(
        &self,
        prepare: impl FnOnce(SocketAddr, String) -> F,
    ) -> io::Result<&RunningProxy> {
        let open = async {
            let listener = listen_for_jobs().await?;
            let (address, token) = (listener.local_addr()?, hex::encode(random_bytes::<20>()?));
            let (reads, writes) =
                (self.mode.reads(), u64::from(self.mode.writes()) * SENT_BYTES_MAX);
            let opening = ProxyOptions {
                tokens: vec![token.clone()],
                tokens_file: None,
                scope: self.scope.clone(),
                reads,
                writes,
                pauses: Arc::downgrade(&self.pauses),
            };
            let door =
                CacheProxy::new(&self.blobs, &self.actions, opening).map_err(io::Error::other)?;
            prepare(address, token.clone()).await?;
            let mut serving = JoinSet::new();
            serving.spawn(door.clone().serve(listener));
            Ok(RunningProxy { address, token, proxy: door, _serving: serving })
        };
        self.open.get_or_try_init(|| open).await
    }

    /// Adds the proxy's variables to a step's environment. Tools that are already configured for
    /// another cache are left alone. Returns false if the proxy is not running.
    pub(crate) fn configure_step(&self, env: &mut BTreeMap<String, String>) -> bool {
        let Some(open) = self.open.get() else { return false };
        for tool in TOOLS.iter().filter(|tool| !tool.override_variables.is_empty()) {
            // Treat an empty variable as unset, because a missing secret evaluates to an empty
            // string.
            if !env.iter().any(|(name, it)| tool.is_overridden_by(name) && !it.is_empty()) {
                env.extend(tool.variables(open.address, &open.token));
            }
        }
        env.extend(open.variables());
        true
    }

    /// Waits for the tools' uploads to reach the farm. Returns a summary line for the job's log if
    /// the cache was used.
    pub(crate) async fn finish(&self) -> Option<String> {
        let RunningProxy { proxy: door, .. } = self.open.get()?;
        let is_late = tokio::time::timeout(DRAIN_MAX, door.drained()).await.is_err();
        let ProxyStats { hits, misses, stored: kept, lost, last_error: trouble } =
            door.stats()?.borrow().clone();
        let trouble =
            if is_late { Some("the upload to the farm timed out".to_owned()) } else { trouble };
        let counts = format!("build tool cache: {hits} hits, {misses} misses, {kept} stored");
        match trouble {
            Some(why) => Some(format!("##[warning]{counts}, {lost} not stored: {why}")),
            None if misses > 0 && !self.mode.writes() => Some(format!(
                "[steading] {counts}; the cache is read-only for this job because of its credentials \
                 or its `cache-mode`"
            )),
            None if misses > 0 && self.stopped.get().is_some() => Some(format!(
                "[steading] {counts}; the cache became read-only when a step received GITHUB_TOKEN"
            )),
            None => (hits + misses + kept > 0).then(|| format!("[steading] {counts}")),
        }
    }
}

impl RunningProxy {
    pub(crate) fn variables(&self) -> [(String, String); 2] {
        let url = format!("http://{}", self.address);
        [(URL_VARIABLE.to_owned(), url), (TOKEN_VARIABLE.to_owned(), self.token.clone())]
    }
}

/// Gives the job its own sccache server.
///
/// Otherwise all jobs that share the host's network would connect to the first job's server, which
/// would compile the first job's files for every job. Jobs without a cache proxy need this too,
/// because they may run sccache from a Makefile, where the agent cannot detect it.
pub(crate) fn isolate_sccache_server(environment: &mut BTreeMap<String, String>, temp: &Path) {
    // The port is a fallback for overlong socket paths and for sccache versions without socket
    // support.
    let free = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|it| it.local_addr());
    let port = free.ok().map(|it| it.port());
    let socket =
        temp.join(format!("sccache-{}.sock", port.unwrap_or(0))).to_string_lossy().into_owned();
    environment.remove(SERVER_SOCKET);
    environment
        .extend((socket.len() <= SOCKET_BYTES_MAX).then(|| (SERVER_SOCKET.to_owned(), socket)));
    environment.extend(port.map(|it| (SERVER_PORT.to_owned(), it.to_string())));
}

/// Applies the job's sccache server settings to a step. A step in a container needs them too,
/// because it may share the host's network. A port that the step sets explicitly takes precedence.
pub(crate) fn isolate_step_sccache_server(
    env: &mut BTreeMap<String, String>,
    of_job: &BTreeMap<String, String>,
) {
    let Some(own) = of_job.get(SERVER_PORT) else { return };
    let is_named = env.entry(SERVER_PORT.to_owned()).or_insert_with(|| own.clone()) != own;
    if is_named && env.get(SERVER_SOCKET) == of_job.get(SERVER_SOCKET) {
        env.remove(SERVER_SOCKET);
    }
}
