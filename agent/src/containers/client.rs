//! Speaks to the engine that a job has to itself. Whatever listens there is the job's: it may say
//! anything, as much as it likes, and as slowly. So each connection brings so much and lasts so
//! long, at most.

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

use super::socket::short;

/// Most that is heard and not yet used, bytes, of what is used as it comes; and of an answer that is
/// read whole, which may take two hundred times as much memory.
pub(super) const HEARD_BYTES_MAX: usize = 64 << 20;
pub(super) const ANSWER_BYTES_MAX: usize = 1 << 20;

/// What an engine puts before each piece that a container says.
const AROUND_BYTES: usize = 8;

/// The version that bollard is told. By a later one it would believe old engines, which call framed output raw.
pub(super) const OLDEST: ClientVersion = ClientVersion { major_version: 1, minor_version: 41 };

/// How long an engine may take for an answer.
const ANSWER_MAX: Duration = Duration::from_secs(120);

/// What takes as long as it takes: whoever asks for it stops when nobody wants it any more.
const LASTING: [&str; 3] = ["/attach", "/images/create", "/logs"];

/// How much may still be heard of the containers that steps run in. Who used something gives it
/// back.
#[derive(Clone, Debug)]
pub(super) struct Heard(Arc<AtomicUsize>);

impl Default for Heard {
    fn default() -> Self {
        Self(Arc::new(AtomicUsize::new(HEARD_BYTES_MAX)))
    }
}

impl Heard {
    /// One piece, with what came around it.
    pub(super) fn used(&self, bytes: usize) {
        let more = |left: usize| Some((left + bytes + AROUND_BYTES).min(HEARD_BYTES_MAX));
        let _ = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, more);
    }
}

/// `heard`: of what runs attached.
pub(super) fn client(socket: PathBuf, heard: Heard) -> Result<Docker, Error> {
    // They end with the client.
    let connections = Arc::new(Mutex::new(JoinSet::new()));
    let ask = move |request| ask(socket.clone(), heard.clone(), Arc::clone(&connections), request);
    let (address, timeout_s) = (Some("http://engine"), ANSWER_MAX.as_secs());
    let client = Docker::connect_with_custom_transport(ask, address, timeout_s, &OLDEST)?;
    Ok(unversioned(client))
}

/// Lets each engine answer in its own dialect. bollard puts a version before each path, and there is none that all take: Docker 20 and
/// Podman end at [`OLDEST`], Docker 29 begins later. One that was agreed on would be wrong when another engine listens there.
pub(super) fn unversioned(engine: Docker) -> Docker {
    let version = format!("/v{OLDEST}/");
    engine.with_request_modifier(move |mut request| {
        if let Ok(uri) = request.uri().to_string().replacen(&version, "/", 1).parse() {
            *request.uri_mut() = uri;
        }
        request
    })
}

async fn ask(
    socket: PathBuf,
    heard: Heard,
    connections: Arc<Mutex<JoinSet<()>>>,
    request: BollardRequest,
) -> Result<Response<Incoming>, Error> {
    let path = request.uri().path();
    let runs = path.contains("/exec/") && path.ends_with("/start");
    let lasts = runs || LASTING.iter().any(|end| path.ends_with(end));
    let left = match path.ends_with(LASTING[0]) {
        true => heard,
        false if lasts => Heard::default(),
        false => Heard(Arc::new(AtomicUsize::new(ANSWER_BYTES_MAX))),
    };
    let until = (!lasts).then(|| Box::pin(tokio::time::sleep(ANSWER_MAX)));
    send(&socket, (left, until), &connections, request).await
}

/// What an engine answers to a request that bollard does not know, or whose answer it does not read.
pub(super) async fn get(socket: &Path, path: &str, bytes_max: usize) -> Result<Bytes, Error> {
    let left = Heard(Arc::new(AtomicUsize::new(bytes_max)));
    let until = Some(Box::pin(tokio::time::sleep(ANSWER_MAX)));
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
    (left, until): (Heard, Option<Pin<Box<Sleep>>>),
    connections: &Mutex<JoinSet<()>>,
    mut request: BollardRequest,
) -> Result<Response<Incoming>, Error> {
    let (_folder, place) = short(socket)?;
    let (stream, writing) = UnixStream::connect(place).await?.into_split();
    let origin = request.uri().path_and_query().cloned();
    *request.uri_mut() = origin.map(Uri::from).unwrap_or_default();
    request.headers_mut().insert(HOST, HeaderValue::from_static("engine"));
    let stream = TokioIo::new(tokio::io::join(Bounded { stream, left, until }, writing));
    let (mut sender, connection) = http1::handshake(stream).await?;
    {
        let mut all = connections.lock();
        while all.try_join_next().is_some() {}
        // Ends with the answer, or when that becomes something else. What fails, its reader hears.
        all.spawn(async { drop(connection.with_upgrades().await) });
    }
    Ok(sender.send_request(request).await?)
}

/// Another engine would say as much.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the container engine's response is too large")]
struct TooMuch;

/// Whether an engine was not heard to the end.
pub(super) fn is_too_much(error: &(dyn std::error::Error + 'static)) -> bool {
    let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    inner.is_some_and(|inner| inner.is::<TooMuch>()) || error.source().is_some_and(is_too_much)
}

/// What reads of a connection, and fails beyond its bounds.
#[derive(Debug)]
struct Bounded {
    stream: OwnedReadHalf,
    left: Heard,
    until: Option<Pin<Box<Sleep>>>,
}

impl AsyncRead for Bounded {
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
            Err(_) => Poll::Ready(Err(io::Error::other(TooMuch))),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixListener;

    use super::*;

    /// Answers one request with this, and then with more of it for as long as somebody listens.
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
    async fn an_engine_that_never_stops_talking_is_not_heard_to_its_end() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("engine");
        let listener = UnixListener::bind(&socket).unwrap();
        let client = client(socket, Heard::default()).unwrap();
        let info = async { client.info().await.unwrap_err().to_string() };
        let (error, said) = tokio::join!(info, engine(listener, &[b'x'; 64 << 10]));
        assert!(said < 16 * ANSWER_BYTES_MAX, "{said} bytes, {error}");
    }

    #[tokio::test]
    async fn an_engine_is_asked_for_no_version() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("engine");
        let listener = UnixListener::bind(&socket).unwrap();
        let client = client(socket, Heard::default()).unwrap();
        let asked = async {
            let mut line = [0; 12];
            listener.accept().await.unwrap().0.read_exact(&mut line).await.unwrap();
            line
        };
        assert_eq!(&tokio::join!(client.ping(), asked).1, b"GET /_ping H");
    }

    #[test]
    fn what_was_used_may_be_heard_again_but_no_more_than_at_first() {
        let heard = Heard::default();
        heard.0.fetch_sub(1_000, Ordering::Relaxed);
        heard.used(500);
        assert_eq!(heard.0.load(Ordering::Relaxed), HEARD_BYTES_MAX - 500 + AROUND_BYTES);
        heard.used(HEARD_BYTES_MAX);
        assert_eq!(heard.0.load(Ordering::Relaxed), HEARD_BYTES_MAX);
    }
}
