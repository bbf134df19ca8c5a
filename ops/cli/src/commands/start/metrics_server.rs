//! The plain HTTP server of a coordinator or agent for `/metrics`, `/healthz` and `/readyz`.
//!
//! The responses never contain the names of runs, jobs or projects. The server accepts connections
//! itself, because `axum::serve` limits neither their number nor their duration.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{Request, StatusCode};
use axum::middleware::map_response;
use axum::response::Response;
use axum::routing::any;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{interval, timeout};
use tower::ServiceExt as _;

use crate::ui::exit::Failure;

/// Maximum number of concurrent connections. A new connection evicts the oldest one.
const CONNECTIONS_MAX: usize = 32;

/// Timeout for reading the request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum lifetime of a connection. Each connection serves one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval for aggregating histogram samples, which would otherwise accumulate in memory until the
/// next scrape.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Histogram buckets for disk syncs, in seconds. A sync of 0.5 seconds or more is considered slow.
const SYNC_BUCKETS: [f64; 9] = [0.0005, 0.002, 0.008, 0.03, 0.1, 0.25, 0.5, 1.0, 2.0];

/// Default histogram buckets for durations, in seconds. They suit job run times.
const JOB_BUCKETS: [f64; 9] = [1.0, 5.0, 15.0, 60.0, 300.0, 900.0, 3_600.0, 10_800.0, 21_600.0];

/// A coordinator or agent that provides metrics and a readiness status.
pub trait Monitored: Send + Sync + 'static {
    /// Updates the metrics that are computed at scrape time.
    fn observe(&self) -> impl Future<Output = ()> + Send;

    /// Returns `Ok` if the process is ready for work, and otherwise the reason why it is not.
    fn is_ready(&self) -> impl Future<Output = Result<(), String>> + Send;
}

/// The HTTP listener and the handle to the Prometheus recorder.
pub struct MetricsServer {
    listener: TcpListener,
    recorder: PrometheusHandle,
}

impl MetricsServer {
    /// Binds `address` and installs the global metrics recorder. Call this before recording any
    /// metric.
    ///
    /// # Errors
    ///
    /// Fails if the address cannot be bound or the recorder cannot be installed.
    pub async fn listen(address: SocketAddr) -> Result<Self, Failure> {
        let listener = TcpListener::bind(address).await;
        let listener = listener.with_context(|| format!("cannot serve metrics on {address}"))?;
        let sync = Matcher::Full("steading_log_sync_seconds".into());
        let others = Matcher::Suffix("_seconds".into());
        let recorder = PrometheusBuilder::new()
            .set_buckets_for_metric(sync, &SYNC_BUCKETS)
            .and_then(|it| it.set_buckets_for_metric(others, &JOB_BUCKETS))
            .and_then(PrometheusBuilder::install_recorder)
            .context("cannot set up the metrics recorder")?;
        steading_coordinator::describe();
        steading_agent::describe();
        let bound = listener.local_addr()?;
        eprintln!("metrics on http://{bound}/metrics");
        Ok(Self { listener, recorder })
    }

    /// Serves requests until the future is dropped.
    pub async fn serve(self, observed: impl Monitored) -> Infallible {
        let router = router(self.recorder.clone(), observed);
        let (mut connections, mut sums) = (FuturesUnordered::new(), interval(UPKEEP_INTERVAL));
        // The open connections, oldest first. Dropping a sender closes its connection.
        let mut open: VecDeque<oneshot::Sender<Infallible>> = VecDeque::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, _)) => {
                        open.retain(|connection| !connection.is_closed());
                        if open.len() >= CONNECTIONS_MAX {
                            open.pop_front();
                        }
                        let (keep, dropped) = oneshot::channel();
                        open.push_back(keep);
                        connections.push(timeout(CONNECTION_TIMEOUT, async {
                            tokio::select! {
                                () = serve_connection(stream, &router) => (),
                                _ = dropped => (),
                            }
                        }));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a metrics connection");
                        tokio::time::sleep(HEADER_TIMEOUT).await;
                    }
                },
                // Ignore connection timeouts, because the client will retry.
                Some(_) = connections.next() => (),
                _ = sums.tick() => self.recorder.run_upkeep(),
            }
        }
    }
}

fn router<M: Monitored>(recorder: PrometheusHandle, observed: M) -> Router {
    let ready = |State(observed): State<Arc<M>>| async move {
        match observed.is_ready().await {
            Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
            Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
        }
    };
    let metrics = move |State(observed): State<Arc<M>>| async move {
        observed.observe().await;
        recorder.render()
    };
    let set_type = |response: Response| async move {
        ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], response)
    };
    Router::new()
        // The liveness check only shows that the process responds. It ignores the cluster's state,
        // because a restart would not speed up a leader election.
        .route("/healthz", any("ok\n"))
        .route("/readyz", any(ready))
        .route("/metrics", any(metrics))
        .fallback((StatusCode::NOT_FOUND, "not found; use /metrics, /healthz or /readyz\n"))
        .layer(map_response(set_type))
        .with_state(Arc::new(observed))
}

async fn serve_connection(stream: TcpStream, router: &Router) {
    let router = router.clone();
    let service = service_fn(move |request: Request<Incoming>| router.clone().oneshot(request));
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).keep_alive(false);
    if let Err(error) = server.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "metrics connection failed");
    }
}
