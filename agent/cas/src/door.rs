//! The cache proxy: a remote cache for unmodified build tools, which serves each tool's own
//! protocol on one loopback port. The proxy is backed by this machine's store and by the farm.
//!
//! HTTP/1.1 serves the key-value caches of the `keyed` module. HTTP/2 serves the cache services of
//! the Remote Execution API (REAPI) and the Remote Asset API.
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

mod corked;
mod keyed;
#[cfg(test)]
mod tests;
mod tools;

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
use steading_proto::tls::Windows;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Extensions, Status};
use tower::ServiceExt as _;

use crate::actions::{ActionCache, ActionCacheError};
use crate::blobs::Blobs;
use crate::client::Actions;
use crate::entry::ActionEntry;
pub use crate::front::Fared;
use crate::front::{Front, Upstream};
use crate::server::{Access, Scope, Wish, Writing, services};
pub use tools::{TOKEN_VARIABLE, TOOLS, Tool, URL_VARIABLE};

/// Connections at once; for another one the oldest goes that is idle, or else the oldest. Bazel has up to a hundred.
const CONNECTIONS_MAX: usize = if cfg!(test) { 32 } else { 512 };

/// How long a request's head may take.
const HEAD_MAX: Duration = Duration::from_secs(30);

/// How long nobody is let in where no more files may be open.
const ACCEPT_REST: Duration = Duration::from_millis(100);

/// The scope of all that speak the Remote Execution API: their keys say whose they are.
const REAPI: &str = "reapi";

/// Who may come in, and to what.
#[derive(Clone, Debug)]
pub struct Opening {
    /// Any of them opens it.
    pub tokens: Vec<String>,
    /// So do the words of this file, whenever they are written there.
    pub tokens_in: Option<PathBuf>,
    /// A REAPI instance name, to which `/TOOL` is added.
    pub scope: String,
    pub reads: bool,
    /// How much may go to the farm through it, bytes. Nothing can be put where this is zero.
    pub writes: u64,
    /// Writes are paused while this has more than one strong reference.
    pub pauses: Weak<()>,
}

/// A door. Clones share it.
#[derive(Clone, Debug)]
pub struct Door {
    front: Front,
    farm: Option<Arc<Upstream>>,
    lock: Arc<Lock>,
}

#[derive(Debug)]
struct Lock {
    tokens: Vec<blake3::Hash>,
    tokens_in: Option<PathBuf>,
    space: Space,
    scope: String,
    reads: bool,
    writes: bool,
    pauses: Weak<()>,
}

impl Door {
    /// A door to these blobs, which have a local store, and these results. Blocks for a moment.
    ///
    /// # Errors
    ///
    /// [`ActionCacheError`] where there is no store, or it cannot be written.
    pub fn new(
        blobs: &Blobs,
        actions: &Actions,
        opening: Opening,
    ) -> Result<Self, ActionCacheError> {
        let no_store = || {
            ActionCacheError::Malformed("the cache proxy requires a local blob store".to_owned())
        };
        let store = blobs.local().ok_or_else(no_store)?.clone();
        let own = match actions {
            // A tool waits for each of thousands.
            Actions::Local(own) => own.clone().unsynced(),
            Actions::Remote(_) => ActionCache::open(&store)?,
        };
        let Opening { tokens, tokens_in, scope, reads, writes, pauses } = opening;
        let farm = blobs
            .remote()
            .map(|it| Arc::new(Upstream::new(store.clone(), it.clone(), actions.clone(), writes)));
        let writes = writes > 0;
        let tokens = tokens.iter().map(|token| blake3::hash(token.as_bytes())).collect();
        let space = store.space();
        let lock = Arc::new(Lock { tokens, tokens_in, space, scope, reads, writes, pauses });
        Ok(Self { front: Front::new(store, own, None).before(farm.clone()), farm, lock })
    }

    /// Serves, and sends what is put to the farm, until it is dropped.
    pub async fn serve(self, listener: TcpListener) -> Infallible {
        let send = async {
            if let Some(farm) = &self.farm {
                Box::pin(farm.run()).await;
            }
        };
        tokio::join!(self.accept(listener), send).0
    }

    /// Until the farm has what was put, or has refused it. Only while the door is served.
    pub async fn drained(&self) {
        if let Some(farm) = &self.farm {
            farm.drained().await;
        }
    }

    /// It changes where something new goes wrong. None: there is no farm but this machine's store.
    pub fn fared(&self) -> Option<watch::Receiver<Fared>> {
        self.farm.as_ref().map(|farm| farm.fared.subscribe())
    }

    async fn accept(&self, listener: TcpListener) -> Infallible {
        let all = services(self.front.clone(), Arc::clone(&self.lock) as _);
        let routes = Routes::new(all.cas)
            .add_service(all.streams)
            .add_service(all.actions)
            .add_service(all.capabilities)
            .add_service(all.fetch)
            .add_service(all.push)
            .prepare();
        let mut server = auto::Builder::new(TokioExecutor::new());
        server.http1().timer(TokioTimer::new()).header_read_timeout(HEAD_MAX);
        let Windows { stream, connection } = Windows::FAST;
        server
            .http2()
            .initial_stream_window_size(stream)
            .initial_connection_window_size(connection);
        let (mut connections, mut open) =
            (JoinSet::new(), VecDeque::<(AbortHandle, Weak<()>)>::new());
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_REST).await;
                continue;
            };
            // Small answers must not wait for an acknowledgement. Best effort.
            let _ = stream.set_nodelay(true);
            while connections.try_join_next().is_some() {}
            open.retain(|(connection, _)| !connection.is_finished());
            if open.len() >= CONNECTIONS_MAX {
                let idle = open.iter().position(|(_, uses)| uses.strong_count() <= 1);
                open.remove(idle.unwrap_or(0)).inspect(|(connection, _)| connection.abort());
            }
            let (door, routes, server) = (self.clone(), routes.clone(), server.clone());
            // Held by the connection, and by each request until the last frame of its answer is in a buffer.
            let used = Arc::new(());
            let uses = Arc::downgrade(&used);
            let answer = hyper::service::service_fn(move |request| {
                Box::pin(door.clone().answer(routes.clone(), request, Arc::clone(&used)))
            });
            let connection = connections.spawn(async move {
                let serve = |stream| server.serve_connection(TokioIo::new(stream), answer);
                if let Err(error) = corked::over(stream, serve).await {
                    tracing::debug!(%error, "connection from a build tool failed");
                }
            });
            open.push_back((connection, uses));
        }
    }

    async fn answer(
        self,
        routes: Routes,
        request: Request<Incoming>,
        used: Arc<()>,
    ) -> Result<Response<Body>, Infallible> {
        let kind = request.headers().get(CONTENT_TYPE);
        let answer = match kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
        {
            true => routes.oneshot(request).await?,
            false => self.answer_keyed(request).await,
        };
        // Unlike `map_frame` it leaves the body its length.
        let hold = move |error| {
            let _used = &used;
            error
        };
        Ok(answer.map(|body| Body::new(body.map_err(hold))))
    }
}

impl Lock {
    fn fits(&self, token: &[u8]) -> bool {
        let token = blake3::hash(token);
        let is_new = |file: &PathBuf| {
            let all = std::fs::read_to_string(file).unwrap_or_default();
            all.split_whitespace().any(|it| blake3::hash(it.as_bytes()) == token)
        };
        self.tokens.contains(&token) || self.tokens_in.as_ref().is_some_and(is_new)
    }

    fn may_write(&self) -> bool {
        self.writes && self.pauses.strong_count() <= 1
    }

    fn scope(&self, tool: &str) -> Scope {
        Scope { space: self.space, name: format!("{}/{tool}", self.scope) }
    }

    fn check(&self, instance: &str, writes: bool) -> Result<(), Status> {
        if !self.fits(instance.as_bytes()) {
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
impl Access for Lock {
    async fn spaces(
        &self,
        _: &Extensions,
        instance: &str,
        wish: Wish,
    ) -> Result<Vec<Space>, Status> {
        self.check(instance, wish == Wish::Write).map(|()| vec![self.space])
    }

    async fn reads(&self, _: &Extensions, instance: &str) -> Result<Vec<Scope>, Status> {
        self.check(instance, false)?;
        Ok(self.reads.then(|| self.scope(REAPI)).into_iter().collect())
    }

    async fn writes(&self, _: &Extensions, instance: &str, _: &Digest) -> Result<Writing, Status> {
        self.check(instance, true)?;
        Ok(Writing::of_tool(self.scope(REAPI), String::new(), None))
    }

    fn believes(&self, _: &ActionEntry) -> bool {
        true
    }
}
