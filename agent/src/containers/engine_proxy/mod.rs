//! A job's own socket for the machine's container engine.
//!
//! A job has private paths and its own network, but the engine resolves paths and publishes ports
//! on the host. The proxy behind the socket hides that difference: it translates the sources of
//! bind mounts, and forwards published ports into the job's network. It also lets a slot's user
//! reach an engine whose socket that user cannot open.
//!
//! The proxy is not a security boundary. A job that can use the machine's engine controls the
//! machine.

mod host_ports;
mod published_ports;
mod relay;
mod requests;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use bollard::Docker;
use http_body_util::{BodyExt as _, Either, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use hyper::{Request, Response};
use serde_json::Value;
use steading_model::limits::JOB_LOG_STREAM;
use tokio::sync::{Mutex, OnceCell};
use tokio::task::JoinSet;

use super::engine_api::host_engine::{self, PING_TIMEOUT};
use super::engine_api::unix_socket::{accept, listen_in};
use super::spec::mounts::resolve_mount_source;
use super::spec::ports::{PortReservations, waiting_message};
use super::{JOB_SOCKET, text};
use crate::exec::workspace::Workspace;
use crate::logs::JobLogs;
use crate::network::{HOST_NAME, JobNetwork};
use host_ports::HostPorts;
use published_ports::PublishedPorts;
use relay::{Body, Handler, Relay};
use requests::Operation;

/// Maximum number of concurrent connections from the job's clients.
const CONNECTIONS_MAX: usize = 512;

/// Maximum size of a request to create a container or a volume, in bytes.
const CREATE_BYTES_MAX: usize = 16 << 20;

/// Serves one job's socket. The host ports of the job's containers stay reserved until this value
/// is dropped.
#[derive(Debug)]
pub(super) struct EngineProxy {
    job: Arc<Job>,
    /// The tasks that serve the socket and watch the published ports.
    tasks: Mutex<JoinSet<()>>,
}

#[derive(Debug)]
struct Job {
    workspace: Workspace,
    /// The host path of the job's socket.
    socket: PathBuf,
    /// A client and the socket of the machine's engine, which is located on the first request.
    engine: OnceCell<(Docker, PathBuf)>,
    host_ports: HostPorts,
    published_ports: PublishedPorts,
    /// Whether the job has its own network and has not been warned about `--network host` yet.
    warns_of_host_network: AtomicBool,
    log: OnceLock<JobLog>,
}

#[derive(Debug)]
struct JobLog {
    job_name: String,
    logs: JobLogs,
}

impl EngineProxy {
    /// Listens on the job's socket, without contacting the engine.
    pub(super) fn listen(
        workspace: &Workspace,
        network: &JobNetwork,
        reservations: PortReservations,
    ) -> io::Result<Self> {
        let (socket, listener) = listen_in(workspace, JOB_SOCKET)?;
        let job = Arc::new(Job {
            workspace: workspace.clone(),
            socket,
            engine: OnceCell::new(),
            host_ports: HostPorts::new(reservations),
            published_ports: PublishedPorts::new(network.clone()),
            warns_of_host_network: AtomicBool::new(network.is_own()),
            log: OnceLock::new(),
        });
        let (mut tasks, served, watched) = (JoinSet::new(), Arc::clone(&job), Arc::clone(&job));
        let serve = move |client| relay::serve(client, Arc::clone(&served));
        tasks.spawn(accept(listener, CONNECTIONS_MAX, serve));
        tasks.spawn(async move {
            let engine = || watched.engine.get().map(|(engine, _)| engine);
            match watched.published_ports.watch(engine).await {}
        });
        Ok(Self { job, tasks: Mutex::new(tasks) })
    }

    /// Returns the host path of the job's socket.
    pub(super) fn socket(&self) -> &Path {
        &self.job.socket
    }

    /// Sets the log for the proxy's messages, and the name that jobs see while they wait for this
    /// job's ports.
    pub(super) fn set_log(&self, job_name: &str, logs: &JobLogs) {
        let _ = self.job.log.set(JobLog { job_name: job_name.to_owned(), logs: logs.clone() });
    }

    /// Records host ports that the job has already reserved, so that it never waits for them.
    pub(super) fn record_held_ports(&self, ports: &[u16]) {
        self.job.host_ports.record_held(ports);
    }

    /// Forwards the published ports of a running container into the job's network.
    pub(super) async fn forward_ports(&self, container: &str) {
        self.job.forward_ports(container).await;
    }

    /// Warns once that a container in the host's network is not in the job's network.
    pub(super) fn warn_of_host_network(&self) {
        self.job.warn_of_host_network();
    }

    /// Closes the socket and its connections.
    pub(super) async fn stop(&self) {
        self.tasks.lock().await.shutdown().await;
        let _ = fs::remove_file(&self.job.socket);
    }
}

impl Handler for Job {
    async fn engine_socket(&self) -> io::Result<&Path> {
        Ok(&self.engine().await?.1)
    }

    async fn handle(
        &self,
        relay: &Relay,
        request: Request<Incoming>,
    ) -> io::Result<Response<Body>> {
        let (engine, socket) = self.engine().await?;
        let operation = Operation::of(request.method(), request.uri().path());
        let request = match operation {
            Operation::CreateContainer => {
                edit_body(request, |body| self.adapt_container(body, socket)).await?
            }
            Operation::CreateVolume => {
                let translate = |path: &str| resolve_mount_source(path, &self.workspace, socket);
                edit_body(request, |body| requests::translate_volume(body, translate)).await?
            }
            Operation::Start(_) => {
                let name = self.log.get().map_or("", |log| &log.job_name);
                let on_wait = |port, holder: &str| self.log(&waiting_message(port, Some(holder)));
                self.host_ports.reserve(name, on_wait).await;
                request.map(Either::Left)
            }
            Operation::Stop | Operation::Other => request.map(Either::Left),
        };
        let response = relay.send(socket, request).await?;
        // Update the ports before responding, because the client may use them immediately.
        match operation {
            Operation::Start(name) if response.status().as_u16() < 400 => {
                self.forward_ports(&name).await;
            }
            Operation::Stop => drop(self.published_ports.refresh(engine).await),
            _ => (),
        }
        Ok(response)
    }
}

impl Job {
    async fn engine(&self) -> io::Result<&(Docker, PathBuf)> {
        let connect = || host_engine::connect(PING_TIMEOUT);
        self.engine.get_or_try_init(connect).await.map_err(io::Error::other)
    }

    /// Adapts a request to create a container. `engine_socket` is the machine's socket.
    fn adapt_container(&self, body: &mut Value, engine_socket: &Path) {
        // A container that may outlive the job, such as the reaper of Testcontainers, needs a
        // socket that outlives the job too.
        let socket = if requests::is_short_lived(body) { &self.socket } else { engine_socket };
        requests::translate_container(body, |path| {
            let resolved = resolve_mount_source(path, &self.workspace, socket);
            if Path::new(&resolved) == self.socket { text(socket) } else { resolved }
        });
        if requests::uses_host_network(body) {
            self.warn_of_host_network();
        } else {
            self.host_ports.request(requests::fixed_ports(body));
        }
    }

    async fn forward_ports(&self, container: &str) {
        let Ok((engine, _)) = self.engine().await else { return };
        for warning in self.published_ports.add(engine, container).await {
            self.log(&format!("##[warning]{warning}"));
        }
    }

    fn warn_of_host_network(&self) {
        if self.warns_of_host_network.swap(false, Ordering::Relaxed) {
            self.log(&format!(
                "##[warning]a container with `--network host` uses the machine's network, so its \
                 `localhost` is not the job's; publish its ports instead, connect to it at \
                 `{HOST_NAME}`, or pass `--network shared` to `stead run` or `stead agent`"
            ));
        }
    }

    fn log(&self, line: &str) {
        if let Some(JobLog { logs, .. }) = self.log.get() {
            logs.append(JOB_LOG_STREAM, format!("{line}\n").as_bytes());
        }
    }
}

/// Applies `edit` to the request's JSON body. Invalid JSON is left for the engine to reject.
async fn edit_body(
    request: Request<Incoming>,
    edit: impl FnOnce(&mut Value),
) -> io::Result<Request<Body>> {
    let (mut head, body) = request.into_parts();
    let body = Limited::new(body, CREATE_BYTES_MAX).collect().await;
    let mut bytes = body.map_err(io::Error::other)?.to_bytes();
    if let Ok(mut value) = serde_json::from_slice(&bytes) {
        edit(&mut value);
        bytes = value.to_string().into();
    }
    head.headers.remove(TRANSFER_ENCODING);
    head.headers.insert(CONTENT_LENGTH, bytes.len().into());
    Ok(Request::from_parts(head, Either::Right(bytes.into())))
}
