//! The holder's end: the blobs of its store, to be read, by ticket.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Buf;
use futures_util::StreamExt as _;
use prost::Message as _;
use steading_base::now_ms;
use steading_model::{Digest, DigestFunction, Role};
use steading_proto::tls::{self, Identity, Room};
use steading_proto::{blob_digest, digest_function, reapi};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;

use super::{BUSY, DENIED, HERE, IDLE_MAX, LACKED, Line, PIECE_BYTES, may_block, piece, ticket};
use crate::hash::Hasher;
use crate::store::Store;

/// Requests that are answered at once. Who comes then is refused, and asks somebody else.
pub(super) const READS_MAX: usize = 8;

/// Nobody but agents gets anything here, and of their connections so many.
const ROOM: Room = Room { handshakes: 256, strangers: 4, clients: 4 };
const LINES_MAX: usize = 256;

/// A batch has some 4,000 digests at most, of about 80 bytes.
pub(super) const REQUEST_BYTES_MAX: u32 = 512 << 10;

/// How long an asker may take over a piece: who is gone must not keep a turn.
pub(super) const SEND_MAX: Duration = Duration::from_secs(10);

/// Smaller blobs are sent together, bytes.
const GATHERED_BYTES: usize = 64 << 10;

/// Serves the store to agents that show a ticket of this key. It never ends; dropped, it takes its connections along.
pub async fn lend(listener: TcpListener, identity: Arc<Identity>, store: Store, key: [u8; 32]) {
    let (lender, mut lines) = (Lender::new(&store, key), JoinSet::new());
    let mut incoming = Box::pin(tls::accept(listener, identity, ROOM));
    while let Some(Ok(line)) = incoming.next().await {
        while lines.try_join_next().is_some() {}
        let agent = line.peer().certified.clone().filter(|it| it.id.role() == Role::Agent);
        if let Some(agent) = agent.filter(|_| lines.len() < LINES_MAX) {
            lines.spawn(lender.clone().serve(Box::new(line), agent.id.id().to_owned()));
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Lender {
    store: Store,
    key: [u8; 32],
    turns: Arc<Semaphore>,
}

impl Lender {
    pub(crate) fn new(store: &Store, key: [u8; 32]) -> Self {
        Self { store: store.lent(), key, turns: Arc::new(Semaphore::new(READS_MAX)) }
    }

    /// Until the connection breaks or idles. `asker`: by its certificate.
    pub(crate) async fn serve(self, line: Box<dyn Line>, asker: String) -> io::Result<()> {
        let mut line = BufWriter::with_capacity(GATHERED_BYTES, line);
        loop {
            let request = timeout(IDLE_MAX, request(&mut line)).await??;
            match self.turns.try_acquire().map(|turn| (turn, self.open(&request, &asker))) {
                Err(_) => send(&mut line, BUSY, &[]).await?,
                Ok((_, None)) => send(&mut line, DENIED, &[]).await?,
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

    fn open(&self, request: &[u8], asker: &str) -> Option<(Store, DigestFunction, Vec<Digest>)> {
        let request = reapi::BatchReadBlobsRequest::decode(request).ok()?;
        let space = ticket::opens(&self.key, &request.instance_name, asker, now_ms())?;
        let digests = request.digests.iter().map(|it| blob_digest("digests", it).ok());
        let function = digest_function(request.digest_function).ok()?;
        Some((self.store.of(space), function, digests.collect::<Option<_>>()?))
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

/// Blocks. What the disk does not give is lacked.
async fn send_blob(
    line: &mut impl Line,
    store: &Store,
    function: DigestFunction,
    digest: &Digest,
) -> io::Result<()> {
    if digest.size <= PIECE_BYTES {
        if let Ok(Some(bytes)) = store.get(function, digest) {
            return send(line, HERE, &bytes).await;
        }
    } else if let Ok(Some(file)) = store.open_blob(function, digest) {
        let (mut bytes, mut hasher) = (Vec::new(), Hasher::new(function));
        for offset in (0..digest.size).step_by(PIECE_BYTES as usize) {
            bytes.resize(piece(digest, offset), 0);
            if file.read_exact_at(&mut bytes, offset).is_err() {
                break;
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

async fn send(line: &mut impl Line, mark: u8, bytes: &[u8]) -> io::Result<()> {
    timeout(SEND_MAX, line.write_all_buf(&mut Buf::chain(&[mark][..], bytes))).await?
}
