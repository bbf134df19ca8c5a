//! The cache proxy: a remote cache for unmodified build tools, which serves each tool's own
//! protocol on one loopback port. The proxy is backed by this machine's store and by the farm.
//!
//! HTTP/1.1 serves the key-value caches of the `http_cache` module. HTTP/2 serves the cache
//! services of the Remote Execution API (REAPI) and the Remote Asset API.
//!
//! # Design
//!
//! Every request needs a token. HTTP/1.1 clients send it as `Authorization`. REAPI clients send the
//! token as the instance name, because every REAPI client can set an instance name.
//!
//! Each job gets its own proxy, with its own port and token, instead of sharing one proxy per
//! machine. The part of the cache that the job may write (its scope) is therefore fixed when the
//! proxy starts, and the job's access ends with the proxy. Each tool gets a separate section of the
//! job's scope.
//!
//! Under `stead run`, the proxy syncs blobs to disk, because an artifact may refer to the same
//! blobs. The proxy does not sync action cache entries. If a power failure leaves an entry partly
//! written, the entry fails its checksum and counts as a miss.

pub mod buffered_socket;
mod http_cache;
#[cfg(test)]
mod tests;
mod tool_config;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use steading_model::{Digest, Space};
use steading_proto::tls::FlowWindows;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Extensions, Status};
use tower::ServiceExt as _;

use crate::action_cache::{ActionCache, ActionCacheError};
use crate::action_entry::ActionEntry;
use crate::client::actions::Actions;
use crate::client::blobs::Blobs;
use crate::server::{Access, BlobOperation, Scope, WritePermit, services};
pub use crate::tiered_store::ProxyStats;
use crate::tiered_store::{TieredStore, Upstream};
pub use tool_config::{TOKEN_VARIABLE, TOOLS, Tool, URL_VARIABLE};

/// Maximum number of open connections. At the limit, a new connection closes the oldest idle
/// connection, or the oldest connection if none is idle. Bazel opens up to 100.
const CONNECTIONS_MAX: usize = if cfg!(test) { 32 } else { 512 };

/// Timeout for reading a request's headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Delay after a failed `accept`, for example when the process has run out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The tool name under which the entries of all REAPI clients are stored. The clients need no
/// separate sections of the cache, because their action digests already differ.
const REAPI: &str = "reapi";

/// The tokens and permissions of a cache proxy.
#[derive(Clone, Debug)]
pub struct ProxyOptions {
    /// The accepted tokens.
    pub tokens: Vec<String>,
    /// A file of additional whitespace-separated tokens. Changes to the file take effect
    /// immediately.
    pub tokens_file: Option<PathBuf>,
    /// The part of the cache that the proxy uses, as a REAPI instance name. The proxy appends
    /// `/TOOL` for each build tool.
    pub scope: String,
    pub reads: bool,
    /// Maximum number of bytes that the proxy may upload to the farm. Zero makes the proxy
    /// read-only.
    pub writes: u64,
    /// The proxy's writes are paused as long as this `Arc` has more than one strong reference. A
    /// caller pauses writes by holding a clone of the `Arc`.
    pub pauses: Weak<()>,
}

/// A cache proxy for build tools. Clones share the same proxy.
#[derive(Clone, Debug)]
pub struct CacheProxy {
    tiered: TieredStore,
    farm: Option<Arc<Upstream>>,
    access: Arc<ProxyAccess>,
}

#[derive(Debug)]
struct ProxyAccess {
    tokens: Vec<blake3::Hash>,
    tokens_file: Option<PathBuf>,
    space: Space,
    scope: String,
    reads: bool,
    writes: bool,
    pauses: Weak<()>,
}

impl CacheProxy {
    /// Creates a cache proxy backed by `blobs` and `actions`. `blobs` must have a local store. This
    /// function blocks briefly.
    ///
    /// # Errors
    ///
    /// [`ActionCacheError`] if there is no local store, or if the store is not writable.
    pub fn new(
        blobs: &Blobs,
        actions: &Actions,
        opening: ProxyOptions,
    ) -> Result<Self, ActionCacheError> {
        let no_store = || {
            ActionCacheError::Malformed("the cache proxy requires a local blob store".to_owned())
        };
        let store = blobs.local().ok_or_else(no_store)?.clone();
        let own = match actions {
            // Skip the disk sync, because a build tool waits for each of thousands of writes.
            Actions::Local(own) => own.clone().unsynced(),
            Actions::Remote(_) => ActionCache::open(&store)?,
        };
        let ProxyOptions { tokens, tokens_file: tokens_in, scope, reads, writes, pauses } = opening;
        let farm = blobs
            .remote()
            .map(|it| Arc::new(Upstream::new(store.clone(), it.clone(), actions.clone(), writes)));
        let writes = writes > 0;
        let tokens = tokens.iter().map(|token| blake3::hash(token.as_bytes())).collect();
        let space = store.space();
        let lock = Arc::new(ProxyAccess {
            tokens,
            tokens_file: tokens_in,
            space,
            scope,
            reads,
            writes,
            pauses,
        });
        Ok(Self {
            tiered: TieredStore::new(store, own, None).with_upstream(farm.clone()),
            farm,
            access: lock,
        })
    }

    /// Serves requests and uploads new entries to the farm until the future is dropped.
    pub async fn serve(self, listener: TcpListener) -> Infallible {
        let send = async {
            if let Some(farm) = &self.farm {
                Box::pin(farm.run()).await;
            }
        };
        tokio::join!(self.accept(listener), send).0
    }

    /// Waits until the farm has accepted or rejected every pending upload. [`CacheProxy::serve`]
    /// must be running.
    pub async fn drained(&self) {
        if let Some(farm) = &self.farm {
            farm.drained().await;
        }
    }

    /// Subscribes to the proxy's statistics. The receiver is notified only when a new error occurs.
    /// Returns `None` if the proxy uses only this machine's store.
    pub fn stats(&self) -> Option<watch::Receiver<ProxyStats>> {
        self.farm.as_ref().map(|farm| farm.stats.subscribe())
    }

    async fn accept(&self, listener: TcpListener) -> Infallible {
        let all = services(self.tiered.clone(), Arc::clone(&self.access) as _);
        let routes = Routes::new(all.cas)
            .add_service(all.streams)
            .add_service(all.actions)
            .add_service(all.capabilities)
            .add_service(all.fetch)
            .add_service(all.push)
            .prepare();
        let mut server = auto::Builder::new(TokioExecutor::new());
        server.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
        let FlowWindows { stream, connection } = FlowWindows::FAST;
        server
            .http2()
            .initial_stream_window_size(stream)
            .initial_connection_window_size(connection);
        let (mut connections, mut open) =
            (JoinSet::new(), VecDeque::<(AbortHandle, Weak<()>)>::new());
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            // Disable Nagle's algorithm, so that small responses do not wait for an ACK. A failure
            // is harmless.
            let _ = stream.set_nodelay(true);
            while connections.try_join_next().is_some() {}
            open.retain(|(connection, _)| !connection.is_finished());
            if open.len() >= CONNECTIONS_MAX {
                let idle = open.iter().position(|(_, uses)| uses.strong_count() <= 1);
                open.remove(idle.unwrap_or(0)).inspect(|(connection, _)| connection.abort());
            }
            let (door, routes, server) = (self.clone(), routes.clone(), server.clone());
            // The reference count shows whether the connection is idle. The connection holds one
            // reference, and each request holds another until its last response frame is buffered.
            let used = Arc::new(());
            let uses = Arc::downgrade(&used);
            let answer = hyper::service::service_fn(move |request| {
                Box::pin(door.clone().handle_request(routes.clone(), request, Arc::clone(&used)))
            });
            let connection = connections.spawn(async move {
                let serve = |stream| server.serve_connection(TokioIo::new(stream), answer);
                if let Err(error) = buffered_socket::serve_coalesced(stream, serve).await {
                    tracing::debug!(%error, "connection from a build tool failed");
                }
            });
            open.push_back((connection, uses));
        }
    }

    async fn handle_request(
        self,
        routes: Routes,
        request: Request<Incoming>,
        used: Arc<()>,
    ) -> Result<Response<Body>, Infallible> {
        let kind = request.headers().get(CONTENT_TYPE);
        let answer = match kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
        {
            true => routes.oneshot(request).await?,
            false => self.handle_http_cache(request).await,
        };
        // Make the body own `used`, so that the connection counts as busy until the body is
        // dropped. Capture it in `map_err`, because `map_frame` would discard the body's known
        // length.
        let hold = move |error| {
            let _used = &used;
            error
        };
        Ok(answer.map(|body| Body::new(body.map_err(hold))))
    }
}

impl ProxyAccess {
    fn accepts_token(&self, token: &[u8]) -> bool {
        let token = blake3::hash(token);
        let is_new = |file: &PathBuf| {
            let all = std::fs::read_to_string(file).unwrap_or_default();
            all.split_whitespace().any(|it| blake3::hash(it.as_bytes()) == token)
        };
        self.tokens.contains(&token) || self.tokens_file.as_ref().is_some_and(is_new)
    }

    fn may_write(&self) -> bool {
        self.writes && self.pauses.strong_count() <= 1
    }

    fn scope(&self, tool: &str) -> Scope {
        Scope { space: self.space, name: format!("{}/{tool}", self.scope) }
    }

    fn check(&self, instance: &str, writes: bool) -> Result<(), Status> {
        if !self.accepts_token(instance.as_bytes()) {
            let hint = format!(
                "invalid token: set the instance name to the cache proxy's token \
                 (`${TOKEN_VARIABLE}` in a job)"
            );
            return Err(Status::unauthenticated(hint));
        }
        match writes && !self.may_write() {
            true => Err(Status::permission_denied(
                "the cache is read-only for this job because of its `cache-mode` or because it \
                 receives credentials; set `cache-mode: write` to allow writes",
            )),
            false => Ok(()),
        }
    }
}

#[tonic::async_trait]
impl Access for ProxyAccess {
    async fn space(
        &self,
        _: &Extensions,
        instance: &str,
        wish: BlobOperation,
    ) -> Result<Space, Status> {
        self.check(instance, wish == BlobOperation::Write).map(|()| self.space)
    }

    async fn read_scopes(&self, _: &Extensions, instance: &str) -> Result<Vec<Scope>, Status> {
        self.check(instance, false)?;
        Ok(self.reads.then(|| self.scope(REAPI)).into_iter().collect())
    }

    async fn authorize_write(
        &self,
        _: &Extensions,
        instance: &str,
        _: &Digest,
    ) -> Result<WritePermit, Status> {
        self.check(instance, true)?;
        Ok(WritePermit::for_tool(self.scope(REAPI), String::new(), None))
    }

    fn trusts(&self, _: &ActionEntry) -> bool {
        true
    }
}
