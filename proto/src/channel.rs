//! Channels over connections of any kind. All are made here, of one type, for tonic is compiled anew for each.

use std::io;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryFutureExt as _};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::sync::mpsc;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::BoxError;

/// Bytes in flight in each direction of a connection in memory.
const DUPLEX_BYTES: usize = 256 << 10;

/// Bytes both ways, over whatever it is.
pub trait Bytes: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Bytes for T {}

/// An open connection.
pub type Stream = Box<dyn Bytes>;

/// Where a server of this process takes connections.
pub type Port = mpsc::Sender<io::Result<DuplexStream>>;

/// It connects when it is first used, and again whenever it broke.
pub fn lazy<F, S, E>(settings: &Endpoint, connect: impl Fn() -> F + Send + 'static) -> Channel
where
    F: Future<Output = Result<S, E>> + Send + 'static,
    S: Bytes + 'static,
    E: Into<BoxError> + 'static,
{
    let erase = |made: Result<S, E>| made.map(|it| Box::new(it) as Stream).map_err(E::into);
    erased(settings, Box::new(move || connect().map(erase).boxed()))
}

/// Connects to a server of this process.
///
/// # Errors
///
/// `ConnectionRefused` once that has ended.
pub async fn in_memory(port: Port) -> io::Result<DuplexStream> {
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
