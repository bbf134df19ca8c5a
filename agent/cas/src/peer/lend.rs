//! The server side of the peer protocol. It serves blobs from the local store to agents that
//! present a valid ticket.

use std::error::Error;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Buf;
use futures_util::StreamExt as _;
use parking_lot::Mutex;
use prost::Message as _;
use steading_base::now_ms;
use steading_model::limits::BATCH_BYTES_MAX;
use steading_model::{Digest, DigestFunction, Role};
use steading_proto::tls::{self, Identity, Room};
use steading_proto::{blob_digest, digest_function, reapi};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;

use super::{
    BUSY, DENIED, FULL, HERE, IDLE_MAX, LACKED, Line, PIECE_BYTES, may_block, piece, ticket,
};
use crate::hash::Hasher;
use crate::store::Store;

/// Maximum number of requests that are served concurrently. Further requests get `BUSY`, and the
/// client tries another source.
pub(super) const READS_MAX: usize = 8;

/// Limits on incoming connections. The limits for non-agents are small, because only agents are
/// served.
const ROOM: Room = Room { handshakes: 256, strangers: 4, clients: 4 };

/// Maximum number of open connections, in total and per agent. Up to `CONNECTIONS_MAX` additional
/// connections are held briefly so that they can be sent `FULL`.
pub(super) const LINES_MAX: usize = 256;
pub(super) const LINES_OF_ONE_MAX: usize = 32;
const TELL_MAX: Duration = Duration::from_secs(1);

/// Maximum size of a request. A batch has at most about 4,000 digests of about 80 bytes each.
pub(super) const REQUEST_BYTES_MAX: u32 = 512 << 10;

/// Timeout for sending one piece, so that a dead client does not keep its request slot.
pub(super) const SEND_MAX: Duration = Duration::from_secs(10);

/// Size of the write buffer, which coalesces small blobs.
const GATHERED_BYTES: usize = 64 << 10;

/// Serves `store` to agents that present a ticket issued with `key`. Dropping the future closes all
/// connections.
pub async fn lend(listener: TcpListener, identity: Arc<Identity>, store: Store, key: [u8; 32]) {
    let (lender, mut lines) = (Lender::new(&store, key), JoinSet::new());
    let mut incoming = Box::pin(tls::accept(listener, identity, ROOM));
    while let Some(Ok(line)) = incoming.next().await {
        while lines.try_join_next().is_some() {}
        let agent = line.peer().certified.clone().filter(|it| it.id.role() == Role::Agent);
        if let Some(agent) = agent.filter(|_| lines.len() < 2 * LINES_MAX) {
            lines.spawn(lender.clone().serve(Box::new(line), agent.id.id().to_owned()));
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Lender {
    store: Store,
    key: [u8; 32],
    turns: Arc<Semaphore>,
    /// The client name of each open connection.
    askers: Arc<Mutex<Vec<Weak<String>>>>,
}

impl Lender {
    pub(crate) fn new(store: &Store, key: [u8; 32]) -> Self {
        Self {
            store: store.lent(),
            key,
            turns: Arc::new(Semaphore::new(READS_MAX)),
            askers: Arc::default(),
        }
    }

    /// Serves requests until the connection fails or becomes idle. `client` is the agent name from
    /// the client's certificate.
    pub(crate) async fn serve(self, line: Box<dyn Line>, asker: String) -> io::Result<()> {
        let mut line = BufWriter::with_capacity(GATHERED_BYTES, line);
        let Some(asker) = self.admit(asker) else {
            // Read the request first, because closing a socket with unread data resets the
            // connection.
            timeout(TELL_MAX, request(&mut line)).await??;
            return refuse(line, FULL).await;
        };
        loop {
            let request = timeout(IDLE_MAX, request(&mut line)).await??;
            match self.turns.try_acquire().map(|turn| (turn, self.open(&request, &asker))) {
                Err(_) => send(&mut line, BUSY, &[]).await?,
                Ok((_, None)) => return refuse(line, DENIED).await,
                Ok((_turn, Some((store, function, digests)))) => {
                    let answer = async move {
                        send(&mut line, HERE, &[]).await?;
                        for digest in &digests {
                            send_blob(&mut line, &store, function, digest).await?;
                        }
                        io::Result::Ok(line)
                    };
                    line = may_block(answer).await?;
                }
            }
            timeout(SEND_MAX, line.flush()).await??;
        }
    }

    /// Registers a connection if the limits allow it. The connection counts toward the limits until
    /// the returned value is dropped.
    fn admit(&self, asker: String) -> Option<Arc<String>> {
        let (mut all, asker) = (self.askers.lock(), Arc::new(asker));
        all.retain(|it| it.strong_count() > 0);
        let own = all.iter().filter_map(Weak::upgrade).filter(|it| *it == asker).count();
        let has_room = all.len() < LINES_MAX && own < LINES_OF_ONE_MAX;
        has_room.then(|| all.push(Arc::downgrade(&asker))).map(|()| asker)
    }

    fn open(&self, request: &[u8], asker: &str) -> Option<(Store, DigestFunction, Vec<Digest>)> {
        let request = reapi::BatchReadBlobsRequest::decode(request).ok()?;
        let space = ticket::opens(&self.key, &request.instance_name, asker, now_ms())?;
        let digests = request.digests.iter().map(|it| blob_digest("digests", it).ok());
        let function = digest_function(request.digest_function).ok()?;
        let digests: Vec<Digest> = digests.collect::<Option<_>>()?;
        let bytes = Digest::size_of_all(&digests);
        let is_bounded = digests.len() == 1 || bytes <= BATCH_BYTES_MAX as u64;
        is_bounded.then(|| (self.store.of(space), function, digests))
    }
}

async fn request(line: &mut impl Line) -> io::Result<Vec<u8>> {
    let length = line.read_u32().await?;
    if length > REQUEST_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut request = vec![0; length as usize];
    line.read_exact(&mut request).await.map(|_| request)
}

/// Sends one blob, blocking on disk I/O. An unreadable or corrupt blob is reported as missing.
async fn send_blob(
    line: &mut impl Line,
    store: &Store,
    function: DigestFunction,
    digest: &Digest,
) -> io::Result<()> {
    let tell = |error: &dyn Error| tracing::warn!(%digest, %error, "cannot read a blob for a peer");
    if digest.size <= PIECE_BYTES {
        if let Ok(Some(bytes)) = store.get(function, digest).inspect_err(|it| tell(it)) {
            return send(line, HERE, &bytes).await;
        }
    } else if let Ok(Some(file)) = store.open_blob(function, digest).inspect_err(|it| tell(it)) {
        let (mut bytes, mut hasher) = (Vec::new(), Hasher::new(function));
        for offset in (0..digest.size).step_by(PIECE_BYTES as usize) {
            bytes.resize(piece(digest, offset), 0);
            if let Err(error) = file.read_exact_at(&mut bytes, offset) {
                tell(&error);
                return send(line, LACKED, &[]).await;
            }
            hasher.update(&bytes);
            if offset + PIECE_BYTES < digest.size {
                send(line, HERE, &bytes).await?;
                yield_now().await;
            }
        }
        if hasher.finish() == *digest {
            return send(line, HERE, &bytes).await;
        }
        store.discard(function, digest, &file);
    }
    send(line, LACKED, &[]).await
}

async fn refuse(mut line: impl Line, mark: u8) -> io::Result<()> {
    send(&mut line, mark, &[]).await?;
    timeout(TELL_MAX, line.shutdown()).await?
}

async fn send(line: &mut impl Line, mark: u8, bytes: &[u8]) -> io::Result<()> {
    timeout(SEND_MAX, line.write_all_buf(&mut Buf::chain(&[mark][..], bytes))).await?
}
