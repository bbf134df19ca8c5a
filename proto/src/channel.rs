//! Creates gRPC channels over any kind of connection.
//!
//! All channels use one boxed connector type, because tonic's client is compiled again for each
//! connector type.

use std::io;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::sync::mpsc;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::BoxError;

/// The buffer size in each direction of an in-memory connection.
const DUPLEX_BYTES: usize = 256 << 10;

/// Any bidirectional byte stream.
pub trait AsyncReadWrite: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> AsyncReadWrite for T {}

/// An open connection of any kind.
pub type Stream = Box<dyn AsyncReadWrite>;

/// Hands in-memory connections to a server in the same process.
pub type InMemoryPort = mpsc::Sender<io::Result<DuplexStream>>;

/// Creates a channel that calls `connect` on first use, and again whenever the connection breaks.
pub fn lazy<F, S, E>(settings: &Endpoint, connect: impl Fn() -> F + Send + 'static) -> Channel
where
    F: Future<Output = Result<S, E>> + Send + 'static,
    S: AsyncReadWrite + 'static,
    E: Into<BoxError> + 'static,
{
    let erase = |made: Result<S, E>| made.map(|it| Box::new(it) as Stream).map_err(E::into);
    erased(settings, Box::new(move || connect().map(erase).boxed()))
}

/// Opens an in-memory connection to a server in the same process.
///
/// # Errors
///
/// Returns `ConnectionRefused` if the server has stopped.
pub async fn in_memory(port: InMemoryPort) -> io::Result<DuplexStream> {
    let (here, there) = tokio::io::duplex(DUPLEX_BYTES);
    port.send(Ok(there)).await.map_err(|_| io::ErrorKind::ConnectionRefused)?;
    Ok(here)
}

type Connect = Box<dyn Fn() -> BoxFuture<'static, Result<Stream, BoxError>> + Send>;

fn erased(settings: &Endpoint, connect: Connect) -> Channel {
    settings.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
        connect().map_ok(TokioIo::new)
    }))
}
