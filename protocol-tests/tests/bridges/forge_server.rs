//! The loopback HTTP server that the fake forges share.
//!
//! Jobs synchronize with a test through this server. A job records a *mark* to report progress, and
//! waits at a *gate* until the test opens it. The server can also simulate an outage, or block a
//! chosen request while the test kills the caller.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::header::HeaderMap;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::Value;
use steading_protocol_tests::job_isolation::host_name;
use steading_protocol_tests::test_farm::wait_for;
use tokio::runtime::Runtime;

/// Polling interval of a request handler that waits for a condition.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Defines the shell functions `ask PATH`, `mark NAME` and `gate NAME`. They require only bash and
/// sed.
const FUNCTIONS: &str = r#"ask() { (exec 3<>/dev/tcp/ADDRESS; printf 'GET %s HTTP/1.0\r\n\r\n' "$1" >&3; sed '1,/^\r$/d' <&3); }; mark() { ask "/mark/$1"; }; gate() { ask "/gate/$1"; }"#;

pub(super) struct Call {
    pub(super) method: Method,
    /// The request path, including the query string.
    pub(super) path: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl Call {
    pub(super) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    pub(super) fn parts(&self) -> Vec<&str> {
        self.path.split('?').next().unwrap().split('/').skip(1).collect()
    }
}

pub(super) type Answer = (u16, String);

pub(super) trait Forge: Send + Sync + 'static {
    fn answer(&self, call: Call, url: &str) -> impl Future<Output = Answer> + Send;
}

/// Selects a request at which the test kills a process. The selected request never gets a response.
///
/// The fields are the HTTP method, a substring of the path, and whether the request blocks before
/// or after the forge handles it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trap(pub(super) &'static str, pub(super) &'static str, pub(super) When);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum When {
    Before,
    After,
}

#[derive(Default)]
struct ServerState {
    marks: Vec<(String, Instant)>,
    gates: BTreeSet<String>,
    trap: Option<Trap>,
    is_away: bool,
    refused: usize,
}

pub(super) struct Server {
    pub(super) url: String,
    stage: Arc<Mutex<ServerState>>,
    pub(super) runtime: Runtime,
}

pub(super) fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

impl Server {
    pub(super) fn start(runtime: Runtime, forge: Arc<impl Forge>) -> Self {
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let (url, stage) = (format!("http://{}", listener.local_addr().unwrap()), Arc::default());
        let shared = (Arc::clone(&stage), forge, url.clone());
        runtime.spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let shared = shared.clone();
                let service = service_fn(move |request| answer(shared.clone(), request));
                stream.set_nodelay(true).unwrap();
                connections
                    .spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Self { url, stage, runtime }
    }

    /// Returns `script` preceded by the definitions of `ask`, `mark` and `gate`.
    pub(super) fn script(&self, script: &str) -> String {
        let address = self.url_for_jobs().trim_start_matches("http://").replace(':', "/");
        format!("{}; {script}", FUNCTIONS.replace("ADDRESS", &address))
    }

    /// Returns the URL at which any job reaches this server, even if it is not the job's forge.
    pub(super) fn url_for_jobs(&self) -> String {
        self.url.replace("127.0.0.1", host_name(crate::STEAD))
    }

    /// Returns the suffix and arrival time of each mark that starts with `name`.
    pub(super) fn marks(&self, name: &str) -> Vec<(String, Instant)> {
        let marks = &self.stage.lock().marks;
        marks
            .iter()
            .filter_map(|(mark, at)| Some((mark.strip_prefix(name)?.to_owned(), *at)))
            .collect()
    }

    /// Waits for `count` marks that start with `name`, and returns the suffix of the last of them.
    pub(super) fn marked(&self, name: &str, count: usize) -> String {
        wait_for(&format!("{count} marks `{name}`"), || self.marks(name).len() >= count);
        self.marks(name).swap_remove(count - 1).0
    }

    pub(super) fn open(&self, gate: &str) {
        self.stage.lock().gates.insert(gate.to_owned());
    }

    pub(super) fn set(&self, trap: Trap) {
        self.stage.lock().trap = Some(trap);
    }

    pub(super) fn wait_for_trap(&self) {
        let trap = self.stage.lock().trap;
        wait_for(&format!("{trap:?}"), || self.stage.lock().trap.is_none());
    }

    /// Simulates a forge outage by returning proxy errors. The outage lasts until `meanwhile` has
    /// returned and `calls` further requests have been refused.
    pub(super) fn simulate_outage(&self, calls: usize, meanwhile: impl FnOnce()) {
        self.stage.lock().is_away = true;
        meanwhile();
        let before = self.stage.lock().refused;
        wait_for("calls in vain", || self.stage.lock().refused >= before + calls);
        self.stage.lock().is_away = false;
    }
}

async fn answer(
    (stage, forge, url): (Arc<Mutex<ServerState>>, Arc<impl Forge>, String),
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, hyper::Error> {
    let (head, body) = request.into_parts();
    let (path, body) = (head.uri.to_string(), body.collect().await?.to_bytes());
    let call = Call { method: head.method, path: path.clone(), headers: head.headers, body };
    let method = call.method.clone();
    let springs = |when| {
        let is_it = |trap: &mut Trap| method == trap.0 && path.contains(trap.1) && when == trap.2;
        stage.lock().trap.take_if(is_it).is_some()
    };
    let (status, body) = if let Some(mark) = path.strip_prefix("/mark/") {
        stage.lock().marks.push((mark.to_owned(), Instant::now()));
        (200, String::new())
    } else if let Some(gate) = path.strip_prefix("/gate/") {
        while !stage.lock().gates.contains(gate) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        (200, String::new())
    } else if stage.lock().is_away {
        stage.lock().refused += 1;
        let turn = stage.lock().refused;
        // Cycle through the error responses that real proxies send.
        let all =
            [(404, "away"), (401, r#"{"code": "who"}"#), (403, "no"), (200, r#"{"is": "away"}"#)];
        let (status, said) =
            if path.contains("runner.v1") { all[turn % all.len()] } else { (503, "away") };
        (status, said.to_owned())
    } else if springs(When::Before) {
        std::future::pending().await
    } else {
        let answer = forge.answer(call, &url).await;
        // An empty long poll (status 202) does not trigger the trap.
        if answer.0 != 202 && springs(When::After) {
            std::future::pending::<()>().await;
        }
        answer
    };
    let response = Response::builder().status(status).header("content-type", "application/json");
    let response = if status == 429 { response.header("retry-after", 2) } else { response };
    Ok(response.body(body.into()).unwrap())
}
