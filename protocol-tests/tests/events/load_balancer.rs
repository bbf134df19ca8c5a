//! A load balancer that gives all coordinators one web address, and HTTP helpers that the fake
//! servers share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Weak};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use steading_proto::forge::request;
use tokio::runtime::Runtime;

pub(super) static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
});

pub(crate) trait HttpHandler: Send + Sync + 'static {
    fn answer(&self, call: Request<Bytes>) -> impl Future<Output = Response<Bytes>> + Send;
}

/// Starts an HTTP server on loopback. `make` receives the server's URL and returns the request
/// handler.
pub(crate) fn serve<T: HttpHandler>(make: impl FnOnce(String) -> T) -> Arc<T> {
    steading_proto::tls::install_crypto_provider();
    let listener = RUNTIME.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let it = Arc::new(make(format!("http://{}", listener.local_addr().unwrap())));
    let weak = Arc::downgrade(&it);
    RUNTIME.spawn(async move {
        let mut connections = tokio::task::JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            while connections.try_join_next().is_some() {}
            stream.set_nodelay(true).unwrap();
            let weak = Weak::clone(&weak);
            let service = service_fn(move |call: Request<Incoming>| {
                let it = weak.upgrade();
                async move {
                    let (head, body) = call.into_parts();
                    let (it, body) = it.zip(body.collect().await.ok()).ok_or("it is gone")?;
                    // Spawn the handler so that it completes even if the client disconnects.
                    let done = RUNTIME.spawn(async move {
                        it.answer(Request::from_parts(head, body.to_bytes())).await
                    });
                    done.await.map(|answer| answer.map(Full::new)).map_err(|_| "it panicked")
                }
            });
            connections
                .spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    });
    it
}

pub(crate) fn answer(status: u16, kind: &str, body: impl Into<Bytes>) -> Response<Bytes> {
    Response::builder().status(status).header("content-type", kind).body(body.into()).unwrap()
}

/// Sends `call` to the server at `url`. Returns `None` if the server does not respond.
pub(super) async fn pass(url: &str, call: &Request<Bytes>) -> Option<Response<Bytes>> {
    let asked = request(call.method().clone(), &format!("{url}{}", call.uri())).unwrap();
    let got = asked.headers(call.headers().clone()).body(call.body().clone()).send().await.ok()?;
    let (status, headers) = (got.status(), got.headers().clone());
    let mut answer = Response::new(got.bytes().await.ok()?);
    (*answer.status_mut(), *answer.headers_mut()) = (status, headers);
    Some(answer)
}

/// Sends a blocking HTTP request. `line` is the method and the path, such as `GET /runs/3`.
pub(crate) fn fetch(
    url: &str,
    line: &str,
    headers: &[(&str, &str)],
    body: impl Into<Bytes>,
) -> Response<String> {
    let (method, path) = line.split_once(' ').unwrap();
    let call =
        headers.iter().fold(Request::builder().method(method).uri(path), |call, (name, value)| {
            call.header(*name, *value)
        });
    let got = RUNTIME
        .block_on(pass(url, &call.body(body.into()).unwrap()))
        .unwrap_or_else(|| panic!("{line} is not answered"));
    got.map(|body| String::from_utf8_lossy(&body).into_owned())
}

#[derive(Default)]
pub(super) struct LoadBalancer {
    pub(super) url: String,
    /// The coordinators' URLs. Each request goes to the first coordinator that responds.
    pub(super) replicas: Mutex<BTreeMap<usize, String>>,
    /// Webhook requests in arrival order, each with the response's status and body.
    pub(super) hooks: Mutex<Vec<(Request<Bytes>, u16, String)>>,
    /// Whether to remove the Content-Security-Policy header from responses.
    pub(super) strips_policy: AtomicBool,
    /// The suffixes of all requested paths that start with `/mark/`.
    pub(super) marks: Mutex<BTreeSet<String>>,
    /// The HTML that is served at `/bare`.
    pub(super) bare: Mutex<String>,
}

impl LoadBalancer {
    pub(super) fn start() -> Arc<Self> {
        serve(|url| Self { url, ..Self::default() })
    }
}

impl HttpHandler for LoadBalancer {
    async fn answer(&self, call: Request<Bytes>) -> Response<Bytes> {
        if let Some(mark) = call.uri().path().strip_prefix("/mark/") {
            self.marks.lock().insert(mark.to_owned());
            return answer(200, "text/plain", "");
        } else if call.uri().path() == "/bare" {
            return answer(200, "text/html", self.bare.lock().clone());
        }
        let replicas: Vec<String> = self.replicas.lock().values().cloned().collect();
        for url in replicas {
            let Some(mut got) = pass(&url, &call).await else { continue };
            if self.strips_policy.load(Ordering::SeqCst) {
                got.headers_mut().remove("content-security-policy");
            }
            if call.uri().path().starts_with("/hooks/") {
                self.hooks.lock().push((
                    call,
                    got.status().as_u16(),
                    String::from_utf8_lossy(got.body()).trim().to_owned(),
                ));
            }
            return got;
        }
        answer(502, "text/plain", "no replica answers")
    }
}
