//! The client side of the peer protocol. It sends a request to one peer and writes the blobs to the
//! local store as they arrive.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use nix::errno::Errno;
use parking_lot::Mutex;
use prost::Message as _;
use steading_model::{Digest, DigestFunction};
use steading_proto::reapi_batch_read;
use steading_proto::tls::{self, Identity};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

use super::{
    BUSY, DENIED, FULL, IDLE_TIMEOUT, MISSING, OK, PIECE_BYTES, PeerStream, piece_len,
    poll_on_blocking_pool,
};
use crate::hash::digest_of;
use crate::store::{Store, StoreError};

/// Timeouts for the first byte of a peer's response, and for each piece after that.
pub(crate) const FIRST_BYTE_TIMEOUT: Duration = Duration::from_millis(200);
pub(crate) const PIECE_TIMEOUT: Duration = Duration::from_secs(3);

/// Each received byte extends the response's time budget by this much, so a peer must send at least
/// 1 MB/s on average.
const TIME_PER_BYTE: Duration = Duration::from_micros(1);

/// The reason why a request to a peer failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerError {
    TimedOut,
    Busy,
    /// The peer rejected the access ticket, which has expired or was issued before the peer
    /// restarted.
    Denied,
    Unreachable,
    WrongBytes,
    /// A local problem: this machine's disk failed, or no more sockets can be opened.
    Local,
}

impl From<io::Error> for PeerError {
    fn from(error: io::Error) -> Self {
        tracing::debug!(%error, "connection to a peer agent failed");
        match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::EMFILE | Errno::ENFILE | Errno::EADDRNOTAVAIL) => Self::Local,
            _ => Self::Unreachable,
        }
    }
}

impl From<StoreError> for PeerError {
    fn from(error: StoreError) -> Self {
        tracing::debug!(%error, "cannot store a blob received from a peer agent");
        if matches!(error, StoreError::Mismatch { .. }) { Self::WrongBytes } else { Self::Local }
    }
}

type Dial = dyn Fn() -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>> + Send + Sync;

/// A connection pool for one peer. The pool grows to the number of concurrent requests.
pub struct PeerClient {
    pub endpoint: String,
    dial: Box<Dial>,
    ticket: String,
    /// Idle connections, with the time of each connection's last request.
    idle: Mutex<Vec<(Instant, Box<dyn PeerStream>)>>,
}

impl fmt::Debug for PeerClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lines").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

impl PeerClient {
    /// Creates a client for the agent `name` at `endpoint` (`https://HOST:PORT`). Connections are
    /// opened on demand. `ticket` authorizes reads from the agent's store.
    pub fn to_agent(endpoint: &str, name: &str, identity: Arc<Identity>, ticket: String) -> Self {
        let to = (endpoint.to_owned(), name.to_owned(), identity);
        let dial = move || {
            let (endpoint, name, identity) = to.clone();
            async move { tls::dial_agent(&endpoint, &name, &identity).await }
        };
        Self { endpoint: endpoint.to_owned(), ..Self::new(dial, ticket) }
    }

    pub(crate) fn new<F: Future<Output = io::Result<impl PeerStream>> + Send + 'static>(
        dial: impl Fn() -> F + Send + Sync + 'static,
        ticket: String,
    ) -> Self {
        let dial: Box<Dial> = Box::new(move || Box::pin(dial().map_ok(|it| Box::new(it) as _)));
        Self { endpoint: String::new(), dial, ticket, idle: Mutex::default() }
    }

    /// Downloads a batch of small blobs, or one large blob. `begun` is called when the response
    /// starts or the attempt to get a response fails.
    ///
    /// On both success and failure, `wanted` is left with the blobs that were not received.
    ///
    /// # Errors
    ///
    /// [`PeerError`].
    pub async fn fetch(
        &self,
        store: &Store,
        function: DigestFunction,
        wanted: &mut Vec<Digest>,
        begun: impl FnOnce(),
    ) -> Result<(), PeerError> {
        let asked = Instant::now();
        let first = timeout(FIRST_BYTE_TIMEOUT, self.send_request(function, wanted)).await;
        begun();
        let (mark, connection) = first.map_err(|_| PeerError::TimedOut)??;
        match mark {
            OK => (),
            BUSY => {
                self.idle.lock().push((asked, connection));
                return Err(PeerError::Busy);
            }
            FULL => return Err(PeerError::Busy),
            DENIED => return Err(PeerError::Denied),
            _ => return Err(PeerError::WrongBytes),
        }
        let store = store.clone();
        let answer = PeerResponse {
            connection,
            store,
            function,
            piece: Vec::new(),
            time_budget: PIECE_TIMEOUT,
        };
        let (left, connection) = poll_on_blocking_pool(answer.receive_all(wanted.clone())).await;
        *wanted = left;
        self.idle.lock().push((asked, connection?));
        Ok(())
    }

    /// Sends a request. Returns the response's status byte and the connection that carries the rest
    /// of the response.
    pub(super) async fn send_request(
        &self,
        function: DigestFunction,
        digests: &[Digest],
    ) -> io::Result<(u8, Box<dyn PeerStream>)> {
        // Do not reuse a connection that is close to the peer's idle timeout.
        let idle = self.idle.lock().pop().filter(|(asked, _)| asked.elapsed() < IDLE_TIMEOUT / 2);
        let mut connection = match idle {
            Some((_, connection)) => connection,
            None => (self.dial)().await?,
        };
        let request = reapi_batch_read(&self.ticket, function, digests);
        let mut bytes = Vec::from((request.encoded_len() as u32).to_be_bytes());
        request.encode_raw(&mut bytes);
        connection.write_all(&bytes).await?;
        connection.flush().await?;
        Ok((connection.read_u8().await?, connection))
    }
}

/// A response that is being received. Its methods block on disk I/O.
struct PeerResponse {
    connection: Box<dyn PeerStream>,
    store: Store,
    function: DigestFunction,
    piece: Vec<u8>,
    /// The remaining time budget for network reads. Time spent on the local disk is not deducted.
    time_budget: Duration,
}

impl PeerResponse {
    /// Receives all blobs. Returns the digests that were not received, and the connection if it can
    /// be reused.
    async fn receive_all(
        mut self,
        digests: Vec<Digest>,
    ) -> (Vec<Digest>, Result<Box<dyn PeerStream>, PeerError>) {
        let (mut left, mut came) = (Vec::new(), Ok(true));
        for digest in digests {
            if came.is_ok() {
                came = self.receive_blob(&digest).await;
            }
            left.extend((came != Ok(true)).then_some(digest));
        }
        self.store.evict_if_full();
        (left, came.map(|_| self.connection))
    }

    /// Receives and stores one blob. Returns false if the peer does not have the blob.
    async fn receive_blob(&mut self, digest: &Digest) -> Result<bool, PeerError> {
        if !self.read_piece(piece_len(digest, 0)).await? {
            return Ok(false);
        }
        if digest.size <= PIECE_BYTES {
            if digest_of(self.function, &self.piece) != *digest {
                return Err(PeerError::WrongBytes);
            }
            self.store.put_one_of_batch(self.function, digest, &self.piece)?;
            return Ok(true);
        }
        let mut writer = self.store.writer(self.function, Some(*digest))?;
        writer.push(&self.piece)?;
        while writer.written() < digest.size {
            yield_now().await;
            if !self.read_piece(piece_len(digest, writer.written())).await? {
                return Ok(false);
            }
            writer.push(&self.piece)?;
        }
        writer.commit()?;
        Ok(true)
    }

    /// Reads the next piece, which is `bytes` long. Returns false if the peer reports the blob as
    /// missing.
    async fn read_piece(&mut self, bytes: usize) -> Result<bool, PeerError> {
        let (began, wait) = (Instant::now(), self.time_budget.min(PIECE_TIMEOUT));
        let read = async {
            match self.connection.read_u8().await? {
                OK => self.piece.resize(bytes, 0),
                MISSING => return Ok(false),
                _ => return Err(PeerError::WrongBytes),
            }
            self.connection.read_exact(&mut self.piece).await?;
            self.time_budget += TIME_PER_BYTE * bytes as u32;
            Ok(true)
        };
        let came = timeout(wait, read).await.map_err(|_| PeerError::TimedOut)?;
        self.time_budget = self.time_budget.saturating_sub(began.elapsed());
        came
    }
}
