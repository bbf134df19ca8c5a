//! The asker's end: one request to one holder, whose blobs go into the store as they come.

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

use super::{BUSY, DENIED, FULL, HERE, IDLE_MAX, LACKED, Line, PIECE_BYTES, may_block, piece};
use crate::hash::digest_of;
use crate::store::{Store, StoreError};

/// How long a holder may take to begin its answer, and then for each piece of it.
pub(crate) const BEGIN_MAX: Duration = Duration::from_millis(200);
pub(crate) const PIECE_MAX: Duration = Duration::from_secs(3);

/// Who drips is late, too: each byte earns so much time, which asks for a megabyte a second.
const BYTE_MAX: Duration = Duration::from_micros(1);

/// Why a request did not come to its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    Late,
    Busy,
    /// The ticket is over, or of an earlier start.
    Denied,
    Unreachable,
    WrongBytes,
    /// This machine's disk fails, or it has no more sockets.
    Own,
}

impl From<io::Error> for Trouble {
    fn from(error: io::Error) -> Self {
        tracing::debug!(%error, "connection to a peer agent failed");
        match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::EMFILE | Errno::ENFILE | Errno::EADDRNOTAVAIL) => Self::Own,
            _ => Self::Unreachable,
        }
    }
}

impl From<StoreError> for Trouble {
    fn from(error: StoreError) -> Self {
        tracing::debug!(%error, "cannot store a blob received from a peer agent");
        if matches!(error, StoreError::Mismatch { .. }) { Self::WrongBytes } else { Self::Own }
    }
}

type Dial = dyn Fn() -> BoxFuture<'static, io::Result<Box<dyn Line>>> + Send + Sync;

/// Connections to one holder: as many as there were requests at once.
pub struct Lines {
    pub endpoint: String,
    dial: Box<Dial>,
    ticket: String,
    /// With the time of their last request.
    idle: Mutex<Vec<(Instant, Box<dyn Line>)>>,
}

impl fmt::Debug for Lines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lines").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

impl Lines {
    /// To the agent of this name at `https://HOST:PORT`, made when they are needed. `ticket`: what opens its store.
    pub fn to_agent(endpoint: &str, name: &str, identity: Arc<Identity>, ticket: String) -> Self {
        let to = (endpoint.to_owned(), name.to_owned(), identity);
        let dial = move || {
            let (endpoint, name, identity) = to.clone();
            async move { tls::dial_agent(&endpoint, &name, &identity).await }
        };
        Self { endpoint: endpoint.to_owned(), ..Self::new(dial, ticket) }
    }

    pub(crate) fn new<F: Future<Output = io::Result<impl Line>> + Send + 'static>(
        dial: impl Fn() -> F + Send + Sync + 'static,
        ticket: String,
    ) -> Self {
        let dial: Box<Dial> = Box::new(move || Box::pin(dial().map_ok(|it| Box::new(it) as _)));
        Self { endpoint: String::new(), dial, ticket, idle: Mutex::default() }
    }

    /// Asks for a batch, or a large blob. `begun` is called once the answer begins, or does not.
    ///
    /// # Errors
    ///
    /// [`Trouble`]. However it ends, what did not come is left in `wanted`.
    pub async fn fetch(
        &self,
        store: &Store,
        function: DigestFunction,
        wanted: &mut Vec<Digest>,
        begun: impl FnOnce(),
    ) -> Result<(), Trouble> {
        let asked = Instant::now();
        let first = timeout(BEGIN_MAX, self.ask(function, wanted)).await;
        begun();
        let (mark, line) = first.map_err(|_| Trouble::Late)??;
        match mark {
            HERE => (),
            BUSY => {
                self.idle.lock().push((asked, line));
                return Err(Trouble::Busy);
            }
            FULL => return Err(Trouble::Busy),
            DENIED => return Err(Trouble::Denied),
            _ => return Err(Trouble::WrongBytes),
        }
        let store = store.clone();
        let answer = Answer { line, store, function, piece: Vec::new(), patience: PIECE_MAX };
        let (left, line) = may_block(answer.all(wanted.clone())).await;
        *wanted = left;
        self.idle.lock().push((asked, line?));
        Ok(())
    }

    /// The first byte of the answer, and where the rest comes.
    pub(super) async fn ask(
        &self,
        function: DigestFunction,
        digests: &[Digest],
    ) -> io::Result<(u8, Box<dyn Line>)> {
        // Not one that the holder may be closing.
        let idle = self.idle.lock().pop().filter(|(asked, _)| asked.elapsed() < IDLE_MAX / 2);
        let mut line = match idle {
            Some((_, line)) => line,
            None => (self.dial)().await?,
        };
        let request = reapi_batch_read(&self.ticket, function, digests);
        let mut bytes = Vec::from((request.encoded_len() as u32).to_be_bytes());
        request.encode_raw(&mut bytes);
        line.write_all(&bytes).await?;
        line.flush().await?;
        Ok((line.read_u8().await?, line))
    }
}

/// One that has begun. Its methods block.
struct Answer {
    line: Box<dyn Line>,
    store: Store,
    function: DigestFunction,
    piece: Vec<u8>,
    /// How long it may still be waited for. This machine's disk takes nothing of that.
    patience: Duration,
}

impl Answer {
    /// What did not come, and the connection if it is of further use.
    async fn all(mut self, digests: Vec<Digest>) -> (Vec<Digest>, Result<Box<dyn Line>, Trouble>) {
        let (mut left, mut came) = (Vec::new(), Ok(true));
        for digest in digests {
            if came.is_ok() {
                came = self.blob(&digest).await;
            }
            left.extend((came != Ok(true)).then_some(digest));
        }
        self.store.evict_if_full();
        (left, came.map(|_| self.line))
    }

    /// False: the holder lacks it.
    async fn blob(&mut self, digest: &Digest) -> Result<bool, Trouble> {
        if !self.next(piece(digest, 0)).await? {
            return Ok(false);
        }
        if digest.size <= PIECE_BYTES {
            if digest_of(self.function, &self.piece) != *digest {
                return Err(Trouble::WrongBytes);
            }
            self.store.put_one_of_batch(self.function, digest, &self.piece)?;
            return Ok(true);
        }
        let mut writer = self.store.writer(self.function, Some(*digest))?;
        writer.push(&self.piece)?;
        while writer.written() < digest.size {
            yield_now().await;
            if !self.next(piece(digest, writer.written())).await? {
                return Ok(false);
            }
            writer.push(&self.piece)?;
        }
        writer.commit()?;
        Ok(true)
    }

    /// Reads a piece of so many bytes, if one comes.
    async fn next(&mut self, bytes: usize) -> Result<bool, Trouble> {
        let (began, wait) = (Instant::now(), self.patience.min(PIECE_MAX));
        let read = async {
            match self.line.read_u8().await? {
                HERE => self.piece.resize(bytes, 0),
                LACKED => return Ok(false),
                _ => return Err(Trouble::WrongBytes),
            }
            self.line.read_exact(&mut self.piece).await?;
            self.patience += BYTE_MAX * bytes as u32;
            Ok(true)
        };
        let came = timeout(wait, read).await.map_err(|_| Trouble::Late)?;
        self.patience = self.patience.saturating_sub(began.elapsed());
        came
    }
}
