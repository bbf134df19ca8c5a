//! Relays the HTTP requests of one client connection to a container engine.
//!
//! Bodies are streamed. After a protocol upgrade, which `attach`, `exec` and BuildKit use, the
//! connection becomes a tunnel.

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response, StatusCode, client, server};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::task::JoinSet;

/// The first bytes of an HTTP/2 connection, which gRPC clients open without an upgrade.
const HTTP2_PREFACE: &[u8] = b"PRI ";

/// A body that is either streamed from the other side or created by the proxy.
pub(super) type Body = Either<Incoming, Full<Bytes>>;

/// Decides what happens to the requests of a connection.
pub(super) trait Handler: Sync {
    /// Returns the path of the engine's socket.
    fn engine_socket(&self) -> impl Future<Output = io::Result<&Path>> + Send;

    /// Responds to `request`, usually with the result of [`Relay::send`]. The client receives an
    /// error in the format of the engine's own errors.
    fn handle(
        &self,
        relay: &Relay,
        request: Request<Incoming>,
    ) -> impl Future<Output = io::Result<Response<Body>>> + Send;
}

/// The engine's side of one client connection.
#[derive(Debug, Default)]
pub(super) struct Relay {
    /// The tasks that drive the connections to the engine. Each request has its own connection.
    connections: Mutex<JoinSet<()>>,
    /// The client's and the engine's connection, once the engine has accepted an upgrade.
    upgrade: Mutex<Option<(OnUpgrade, OnUpgrade)>>,
}

impl Relay {
    /// Sends `request` to the engine, and returns when the head of the response has arrived.
    pub(super) async fn send(
        &self,
        socket: &Path,
        mut request: Request<Body>,
    ) -> io::Result<Response<Body>> {
        let stream = TokioIo::new(UnixStream::connect(socket).await?);
        let (mut sender, connection) =
            client::conn::http1::handshake(stream).await.map_err(io::Error::other)?;
        {
            let mut connections = self.connections.lock();
            while connections.try_join_next().is_some() {}
            // Errors reach the reader of the response.
            connections.spawn(async { drop(connection.with_upgrades().await) });
        }
        let client = hyper::upgrade::on(&mut request);
        let mut response = sender.send_request(request).await.map_err(io::Error::other)?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            *self.upgrade.lock() = Some((client, hyper::upgrade::on(&mut response)));
        }
        Ok(response.map(Either::Left))
    }
}

/// Serves one client until its connection ends.
pub(super) async fn serve(client: UnixStream, handler: Arc<impl Handler>) {
    let mut client = BufReader::new(client);
    if client.fill_buf().await.is_ok_and(|start| start.starts_with(HTTP2_PREFACE)) {
        if let Ok(socket) = handler.engine_socket().await
            && let Ok(engine) = UnixStream::connect(socket).await
        {
            tunnel(client, engine).await;
        }
        return;
    }
    let relay = Relay::default();
    let service = service_fn(|request| {
        let response = handler.handle(&relay, request);
        async { Ok::<_, Infallible>(response.await.unwrap_or_else(|error| failure(&error))) }
    });
    let mut builder = server::conn::http1::Builder::new();
    builder.title_case_headers(true);
    // An error means that one side has disconnected, which the other side then sees too.
    let _ = builder.serve_connection(TokioIo::new(client), service).with_upgrades().await;
    let upgrade = relay.upgrade.lock().take();
    if let Some((client, engine)) = upgrade
        && let Ok((client, engine)) = tokio::try_join!(client, engine)
    {
        tunnel(TokioIo::new(client), TokioIo::new(engine)).await;
    }
}

fn failure(error: &io::Error) -> Response<Body> {
    let body = serde_json::json!({ "message": error.to_string() }).to_string();
    let mut response = Response::new(Either::Right(body.into()));
    *response.status_mut() = StatusCode::BAD_GATEWAY;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Copies data in both directions until the engine and then the client have closed their sides.
///
/// The end of the client's input is passed on, and the output continues. The output also continues
/// if the input cannot be delivered, because a container may exit without reading all of it.
async fn tunnel(client: impl AsyncRead + AsyncWrite, engine: impl AsyncRead + AsyncWrite) {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_engine, mut to_engine) = tokio::io::split(engine);
    let input = async {
        let _ = tokio::io::copy(&mut from_client, &mut to_engine).await;
        let _ = to_engine.shutdown().await;
        std::future::pending().await
    };
    tokio::select! {
        _ = tokio::io::copy(&mut from_engine, &mut to_client) => (),
        () = input => (),
    }
    // Closing a socket that has unread input would reset the connection, and the client would
    // report that error instead of the container's exit code.
    let _ = to_client.shutdown().await;
    let _ = tokio::io::copy(&mut from_client, &mut tokio::io::sink()).await;
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use tokio::io::AsyncReadExt as _;
    use tokio::net::UnixListener;

    use super::*;

    struct Unchanged(PathBuf);

    impl Handler for Unchanged {
        async fn engine_socket(&self) -> io::Result<&Path> {
            Ok(&self.0)
        }

        async fn handle(
            &self,
            relay: &Relay,
            request: Request<Incoming>,
        ) -> io::Result<Response<Body>> {
            relay.send(&self.0, request.map(Either::Left)).await
        }
    }

    async fn read_head(stream: &mut UnixStream) -> String {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        head
    }

    #[tokio::test]
    async fn upgraded_connection_delivers_output_after_the_end_of_the_input() {
        const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: tcp\r\n\r\n";
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("engine");
        let listener = UnixListener::bind(&socket).unwrap();
        let engine = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(read_head(&mut stream).await.starts_with("POST /containers/a/attach "));
            let head = format!("HTTP/1.1 101 UPGRADED\r\n{UPGRADE}early ");
            stream.write_all(head.as_bytes()).await.unwrap();
            let mut input = Vec::new();
            stream.read_to_end(&mut input).await.unwrap();
            stream.write_all(&input).await.unwrap();
        };
        let (mut stream, accepted) = UnixStream::pair().unwrap();
        let client = async {
            let head = format!("POST /containers/a/attach HTTP/1.1\r\n{UPGRADE}");
            stream.write_all(head.as_bytes()).await.unwrap();
            assert!(read_head(&mut stream).await.starts_with("HTTP/1.1 101"));
            stream.write_all(b"late").await.unwrap();
            stream.shutdown().await.unwrap();
            let mut output = String::new();
            stream.read_to_string(&mut output).await.unwrap();
            output
        };
        let proxy = serve(accepted, Arc::new(Unchanged(socket.clone())));
        assert_eq!(tokio::join!(client, engine, proxy).0, "early late");
    }

    #[tokio::test]
    async fn missing_engine_is_reported_as_an_engine_error() {
        let dir = tempfile::tempdir().unwrap();
        let (mut stream, accepted) = UnixStream::pair().unwrap();
        stream.write_all(b"GET /info HTTP/1.1\r\nConnection: close\r\n\r\n").await.unwrap();
        serve(accepted, Arc::new(Unchanged(dir.path().join("engine")))).await;
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 502"), "{response}");
        assert!(response.contains(r#"{"message":"No such file"#), "{response}");
    }
}
