//! Serves a coordinator over in-memory connections for tests.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use steading_coordinator::Coordinator;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint, Uri};

/// A wait that exceeds this timeout is treated as a hang.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of connections waiting to be accepted.
const CONNECTIONS_MAX: usize = 16;

/// Buffer size of an in-memory connection.
const CONNECTION_BYTES: usize = 1 << 20;

/// Awaits `future` and panics if it exceeds `WAIT_TIMEOUT`. `what` describes the awaited event in
/// the panic message.
pub(crate) async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(WAIT_TIMEOUT, future).await {
        Ok(value) => value,
        Err(_) => panic!("{what} did not come"),
    }
}

/// A running coordinator that accepts in-memory connections.
pub(crate) struct InMemoryServer {
    pub(crate) coordinator: Arc<Coordinator>,
    connect: mpsc::Sender<io::Result<DuplexStream>>,
    pub(crate) serving: JoinSet<anyhow::Result<()>>,
    pub(crate) stop: CancellationToken,
}

impl InMemoryServer {
    pub(crate) fn new(coordinator: Coordinator) -> Self {
        let (coordinator, stop) = (Arc::new(coordinator), CancellationToken::new());
        let (connect, accept) = mpsc::channel(CONNECTIONS_MAX);
        let mut serving = JoinSet::new();
        let (server, shutdown) = (Arc::clone(&coordinator), stop.clone().cancelled_owned());
        serving.spawn(async move { server.serve(ReceiverStream::new(accept), shutdown).await });
        Self { coordinator, connect, serving, stop }
    }

    /// Returns a channel that authenticates as the local admin.
    pub(crate) fn channel(&self) -> Channel {
        let connect = self.connect.clone();
        let connector = tower::service_fn(move |_: Uri| {
            let connect = connect.clone();
            async move {
                let (here, there) = tokio::io::duplex(CONNECTION_BYTES);
                let refused = |_| io::Error::from(io::ErrorKind::ConnectionRefused);
                connect.send(Ok(there)).await.map_err(refused)?;
                Ok::<_, io::Error>(TokioIo::new(here))
            }
        });
        Endpoint::from_static("http://memory").connect_with_connector_lazy(connector)
    }

    /// Shuts the coordinator down gracefully, which closes client connections.
    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        while let Some(ended) = soon("the end of serving", self.serving.join_next()).await {
            ended.unwrap().unwrap();
        }
        let coordinator = Arc::into_inner(self.coordinator).expect("nobody else holds it");
        soon("the end of the coordinator", coordinator.stop()).await.unwrap();
    }
}
