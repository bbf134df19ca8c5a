//! An HTTP client for a job's private container engine.
//!
//! The job controls the process that listens on the engine's socket, so responses are untrusted.
//! They may be arbitrarily large or slow. This client therefore limits the size and duration of
//! each response.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bollard::errors::Error;
use bollard::{BollardRequest, ClientVersion, Docker, body_full};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedReadHalf;
use tokio::task::JoinSet;
use tokio::time::Sleep;

use super::unix_socket::short_socket_path;

/// Limits in bytes for streamed data that has not been consumed yet, and for a response that is
/// read whole. A parsed response can take 200 times its size in memory.
pub(crate) const STREAM_BYTES_MAX: usize = 64 << 20;
pub(crate) const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Size of the header that the engine puts before each chunk of container output.
const CHUNK_HEADER_BYTES: usize = 8;

/// The API version that bollard is configured with. Old engines label multiplexed output as raw,
/// and with a later API version bollard would trust that label.
pub(crate) const API_VERSION: ClientVersion = ClientVersion { major_version: 1, minor_version: 41 };

/// Timeout for an ordinary response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// Path suffixes of streaming requests, which have no timeout. The caller cancels them when they
/// are no longer needed.
const STREAMING_PATHS: [&str; 3] = ["/attach", "/images/create", "/logs"];

/// The number of bytes that may still be read from the engine. Consumers of container output
/// replenish the budget.
#[derive(Clone, Debug)]
pub(crate) struct ReadBudget(Arc<AtomicUsize>);

impl Default for ReadBudget {
    fn default() -> Self {
        Self(Arc::new(AtomicUsize::new(STREAM_BYTES_MAX)))
    }
}

impl ReadBudget {
    /// Replenishes the budget after a chunk of `bytes` and its header have been consumed.
    pub(crate) fn replenish(&self, bytes: usize) {
        let more = |left: usize| Some((left + bytes + CHUNK_HEADER_BYTES).min(STREAM_BYTES_MAX));
        let _ = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, more);
    }
}

/// Creates a client for the engine at `socket`. `heard` limits the output of attached containers.
pub(crate) fn client(socket: PathBuf, heard: ReadBudget) -> Result<Docker, Error> {
    // The connection tasks are aborted when the client is dropped.
    let connections = Arc::new(Mutex::new(JoinSet::new()));
    let ask = move |request| ask(socket.clone(), heard.clone(), Arc::clone(&connections), request);
    let (address, timeout_s) = (Some("http://engine"), RESPONSE_TIMEOUT.as_secs());
    let client = Docker::connect_with_custom_transport(ask, address, timeout_s, &API_VERSION)?;
    Ok(unversioned(client))
}

/// Removes the API version that bollard puts before each path, so that the engine uses its own
/// version.
///
/// No version works everywhere: Docker 20 and Podman support at most [`API_VERSION`], and Docker 29
/// requires a later one. A negotiated version would become wrong if another engine took over the
/// socket.
pub(crate) fn unversioned(engine: Docker) -> Docker {
    let version = format!("/v{API_VERSION}/");
    engine.with_request_modifier(move |mut request| {
        if let Ok(uri) = request.uri().to_string().replacen(&version, "/", 1).parse() {
            *request.uri_mut() = uri;
        }
        request
    })
}

async fn ask(
    socket: PathBuf,
    heard: ReadBudget,
    connections: Arc<Mutex<JoinSet<()>>>,
    request: BollardRequest,
) -> Result<Response<Incoming>, Error> {
    let path = request.uri().path();
    let runs = path.contains("/exec/") && path.ends_with("/start");
    let lasts = runs || STREAMING_PATHS.iter().any(|end| path.ends_with(end));
    let left = match path.ends_with(STREAMING_PATHS[0]) {
        true => heard,
        false if lasts => ReadBudget::default(),
        false => ReadBudget(Arc::new(AtomicUsize::new(RESPONSE_BYTES_MAX))),
    };
    let until = (!lasts).then(|| Box::pin(tokio::time::sleep(RESPONSE_TIMEOUT)));
    send(&socket, (left, until), &connections, request).await
}

/// Sends a GET request and returns the body. Used for endpoints that bollard does not support or
/// whose responses it cannot parse.
pub(crate) async fn get(socket: &Path, path: &str, bytes_max: usize) -> Result<Bytes, Error> {
    let left = ReadBudget(Arc::new(AtomicUsize::new(bytes_max)));
    let until = Some(Box::pin(tokio::time::sleep(RESPONSE_TIMEOUT)));
    let (connections, request) =
        (Mutex::default(), Request::get(path).body(body_full(Bytes::new()))?);
    let answer = send(socket, (left, until), &connections, request).await?;
    let status_code = answer.status().as_u16();
    let body = answer.into_body().collect().await?.to_bytes();
    if status_code >= 400 {
        let message = String::from_utf8_lossy(&body).trim().to_owned();
        return Err(Error::DockerResponseServerError { status_code, message });
    }
    Ok(body)
}

async fn send(
    socket: &Path,
    (left, until): (ReadBudget, Option<Pin<Box<Sleep>>>),
    connections: &Mutex<JoinSet<()>>,
    mut request: BollardRequest,
) -> Result<Response<Incoming>, Error> {
    let (_folder, place) = short_socket_path(socket)?;
    let (stream, writing) = UnixStream::connect(place).await?.into_split();
    let origin = request.uri().path_and_query().cloned();
    *request.uri_mut() = origin.map(Uri::from).unwrap_or_default();
    request.headers_mut().insert(HOST, HeaderValue::from_static("engine"));
    let stream = TokioIo::new(tokio::io::join(BoundedReader { stream, left, until }, writing));
    let (mut sender, connection) = http1::handshake(stream).await?;
    {
        let mut all = connections.lock();
        while all.try_join_next().is_some() {}
        // The task ends with the response or with a protocol upgrade. Errors reach the reader of
        // the response.
        all.spawn(async { drop(connection.with_upgrades().await) });
    }
    Ok(sender.send_request(request).await?)
}

/// The response exceeded its size limit. Retrying on another engine would give the same result.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the container engine's response is too large")]
struct ResponseTooLarge;

/// Whether `error` was caused by a response that exceeded its size limit.
pub(crate) fn is_response_too_large(error: &(dyn std::error::Error + 'static)) -> bool {
    let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    inner.is_some_and(|inner| inner.is::<ResponseTooLarge>())
        || error.source().is_some_and(is_response_too_large)
}

/// The read half of a connection. Reads fail once the byte budget or the deadline is exceeded.
#[derive(Debug)]
struct BoundedReader {
    stream: OwnedReadHalf,
    left: ReadBudget,
    until: Option<Pin<Box<Sleep>>>,
}

impl AsyncRead for BoundedReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(until) = &mut self.until
            && until.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        let new = buffer.filled().len() - before;
        let take = |left: usize| left.checked_sub(new);
        match self.left.0.try_update(Ordering::Relaxed, Ordering::Relaxed, take) {
            Ok(_) => read,
            Err(_) => Poll::Ready(Err(io::Error::other(ResponseTooLarge))),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixListener;

    use super::*;

    /// A fake engine that responds to one request by repeating `more` until the client disconnects.
    /// Returns the number of bytes sent.
    async fn engine(listener: UnixListener, more: &'static [u8]) -> usize {
        let (mut client, _) = listener.accept().await.unwrap();
        let _request = client.read(&mut [0; 4096]).await.unwrap();
        let head = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n\r\n\"";
        client.write_all(head.as_bytes()).await.unwrap();
        let mut said = 0;
        while client.write_all(more).await.is_ok() {
            said += more.len();
        }
        said
    }

    #[tokio::test]
    async fn endless_response_is_cut_off() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("engine");
        let listener = UnixListener::bind(&socket).unwrap();
        let client = client(socket, ReadBudget::default()).unwrap();
        let info = async { client.info().await.unwrap_err().to_string() };
        let (error, said) = tokio::join!(info, engine(listener, &[b'x'; 64 << 10]));
        assert!(said < 16 * RESPONSE_BYTES_MAX, "{said} bytes, {error}");
    }

    #[tokio::test]
    async fn request_paths_have_no_api_version() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("engine");
        let listener = UnixListener::bind(&socket).unwrap();
        let client = client(socket, ReadBudget::default()).unwrap();
        let asked = async {
            let mut line = [0; 12];
            listener.accept().await.unwrap().0.read_exact(&mut line).await.unwrap();
            line
        };
        assert_eq!(&tokio::join!(client.ping(), asked).1, b"GET /_ping H");
    }

    #[test]
    fn budget_is_replenished_up_to_its_initial_size() {
        let heard = ReadBudget::default();
        heard.0.fetch_sub(1_000, Ordering::Relaxed);
        heard.replenish(500);
        assert_eq!(heard.0.load(Ordering::Relaxed), STREAM_BYTES_MAX - 500 + CHUNK_HEADER_BYTES);
        heard.replenish(STREAM_BYTES_MAX);
        assert_eq!(heard.0.load(Ordering::Relaxed), STREAM_BYTES_MAX);
    }
}
