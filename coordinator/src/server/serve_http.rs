//! Runs the web server, and connects it to the gRPC services through in-memory channels.

use std::future::Future;

use steading_proto::channel::{self, InMemoryPort};
use steading_proto::endpoint::placeholder_endpoint;
use steading_proto::tls::FlowWindows;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::Coordinator;
use crate::auth::Trust;
use crate::web::{HttpCertificate, WebServer};

/// Maximum number of in-memory connections waiting to be accepted.
const CONNECTIONS_MAX: usize = 8;

impl Coordinator {
    /// Serves webhooks and the web UI until `shutdown` completes or the coordinator stops. Without
    /// a certificate, it serves plain HTTP.
    ///
    /// # Errors
    ///
    /// `http_url` is not set, or a component of the coordinator fails.
    pub async fn serve_http(
        &self,
        listener: TcpListener,
        certificate: Option<HttpCertificate>,
        shutdown: impl Future<Output = ()> + Send,
    ) -> anyhow::Result<()> {
        let (connect, accept) = mpsc::channel(CONNECTIONS_MAX);
        let channels = [FlowWindows::FAST, FlowWindows::MANY_STREAMS]
            .map(|windows| channel(connect.clone(), windows));
        let web_server = WebServer::new(self.parts.events.clone(), channels)?;
        let incoming = crate::api::reader_limits::limit_connections(ReceiverStream::new(accept));
        tokio::select! {
            served = self.serve_as(Trust::WebServer, incoming, Box::pin(shutdown)) => served,
            never = web_server.serve(listener, certificate) => match never {},
        }
    }
}

fn channel(connect: InMemoryPort, windows: FlowWindows) -> Channel {
    let endpoint = placeholder_endpoint()
        .initial_stream_window_size(windows.stream)
        .initial_connection_window_size(windows.connection);
    channel::lazy(&endpoint, move || channel::in_memory(connect.clone()))
}
