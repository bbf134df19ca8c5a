//! The server side of the peer protocol. It serves blobs from the local store to agents that
//! present a valid ticket (a short-lived access token from the leader).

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
use steading_proto::tls::{self, ConnectionLimits, Identity};
use steading_proto::{blob_digest, digest_function, reapi};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;

use super::{
    BUSY, DENIED, FULL, IDLE_TIMEOUT, MISSING, OK, PIECE_BYTES, PeerStream, piece_len,
    poll_on_blocking_pool, ticket,
};
use crate::hash::Hasher;
use crate::store::Store;

/// Maximum number of requests that are served concurrently. Further requests get `BUSY`, and the
/// client tries another source.
pub(super) const READS_MAX: usize = 8;

/// Limits on incoming connections. Only agents are served, so the limits for other clients are
/// small.
const ACCEPT_LIMITS: ConnectionLimits =
    ConnectionLimits { handshakes: 256, anonymous: 4, clients: 4 };

/// Maximum number of open connections, in total and per agent. Up to `CONNECTIONS_MAX` additional
/// connections are held briefly so that they can be sent `FULL`.
pub(super) const CONNECTIONS_MAX: usize = 256;
pub(super) const CONNECTIONS_PER_AGENT_MAX: usize = 32;
const REJECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum size of a request. A batch has at most about 4,000 digests of about 80 bytes each.
pub(super) const REQUEST_BYTES_MAX: u32 = 512 << 10;

/// Timeout for sending one piece, so that a dead client does not keep its request slot.
pub(super) const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Size of the write buffer, which coalesces small blobs.
const WRITE_BUFFER_BYTES: usize = 64 << 10;

/// Serves `store` to agents that present a ticket issued with `key`. Dropping the future closes all
/// connections.
pub async fn serve_peers(
    listener: TcpListener,
    identity: Arc<Identity>,
    store: Store,
    key: [u8; 32],
) {
    let (server, mut connections) = (PeerServer::new(&store, key), JoinSet::new());
    let mut incoming = Box::pin(tls::accept(listener, identity, ACCEPT_LIMITS));
    while let Some(Ok(connection)) = incoming.next().await {
        while connections.try_join_next().is_some() {}
        let agent = connection.peer().certified.clone().filter(|it| it.id.role() == Role::Agent);
        if let Some(agent) = agent.filter(|_| connections.len() < 2 * CONNECTIONS_MAX) {
            connections.spawn(server.clone().serve(Box::new(connection), agent.id.id().to_owned()));
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct PeerServer {
    store: Store,
    key: [u8; 32],
    permits: Arc<Semaphore>,
    /// The client name of each open connection.
    clients: Arc<Mutex<Vec<Weak<String>>>>,
}

impl PeerServer {
    pub(crate) fn new(store: &Store, key: [u8; 32]) -> Self {
        Self {
            store: store.untracked(),
            key,
            permits: Arc::new(Semaphore::new(READS_MAX)),
            clients: Arc::default(),
        }
    }

    /// Serves requests until the connection fails or becomes idle. `client` is the agent name from
    /// the client's certificate.
    pub(crate) async fn serve(
        self,
        connection: Box<dyn PeerStream>,
        client: String,
    ) -> io::Result<()> {
        let mut connection = BufWriter::with_capacity(WRITE_BUFFER_BYTES, connection);
        let Some(client) = self.admit(client) else {
            // Read the request first, because closing a socket with unread data resets the
            // connection.
            timeout(REJECT_TIMEOUT, request(&mut connection)).await??;
            return refuse(connection, FULL).await;
        };
        loop {
            let request = timeout(IDLE_TIMEOUT, request(&mut connection)).await??;
            match self.permits.try_acquire().map(|turn| (turn, self.authorize(&request, &client))) {
                Err(_) => send(&mut connection, BUSY, &[]).await?,
                Ok((_, None)) => return refuse(connection, DENIED).await,
                Ok((_turn, Some((store, function, digests)))) => {
                    let answer = async move {
                        send(&mut connection, OK, &[]).await?;
                        for digest in &digests {
                            send_blob(&mut connection, &store, function, digest).await?;
                        }
                        io::Result::Ok(connection)
                    };
                    connection = poll_on_blocking_pool(answer).await?;
                }
            }
            timeout(SEND_TIMEOUT, connection.flush()).await??;
        }
    }

    /// Registers a connection if the limits allow it. The connection counts toward the limits until
    /// the returned value is dropped.
    fn admit(&self, client: String) -> Option<Arc<String>> {
        let (mut all, client) = (self.clients.lock(), Arc::new(client));
        all.retain(|it| it.strong_count() > 0);
        let own = all.iter().filter_map(Weak::upgrade).filter(|it| *it == client).count();
        let has_room = all.len() < CONNECTIONS_MAX && own < CONNECTIONS_PER_AGENT_MAX;
        has_room.then(|| all.push(Arc::downgrade(&client))).map(|()| client)
    }

    fn authorize(
        &self,
        request: &[u8],
        client: &str,
    ) -> Option<(Store, DigestFunction, Vec<Digest>)> {
        let request = reapi::BatchReadBlobsRequest::decode(request).ok()?;
        let space = ticket::verify(&self.key, &request.instance_name, client, now_ms())?;
        let digests = request.digests.iter().map(|it| blob_digest("digests", it).ok());
        let function = digest_function(request.digest_function).ok()?;
        let digests: Vec<Digest> = digests.collect::<Option<_>>()?;
        let bytes = Digest::total_size(&digests);
        let is_bounded = digests.len() == 1 || bytes <= BATCH_BYTES_MAX as u64;
        is_bounded.then(|| (self.store.for_space(space), function, digests))
    }
}

async fn request(connection: &mut impl PeerStream) -> io::Result<Vec<u8>> {
    let length = connection.read_u32().await?;
    if length > REQUEST_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut request = vec![0; length as usize];
    connection.read_exact(&mut request).await.map(|_| request)
}

/// Sends one blob, blocking on disk I/O. An unreadable or corrupt blob is reported as missing.
async fn send_blob(
    connection: &mut impl PeerStream,
    store: &Store,
    function: DigestFunction,
    digest: &Digest,
) -> io::Result<()> {
    let log_error =
        |error: &dyn Error| tracing::warn!(%digest, %error, "cannot read a blob for a peer");
    if digest.size <= PIECE_BYTES {
        if let Ok(Some(bytes)) = store.get(function, digest).inspect_err(|it| log_error(it)) {
            return send(connection, OK, &bytes).await;
        }
    } else if let Ok(Some(file)) = store.open_blob(function, digest).inspect_err(|it| log_error(it))
    {
        let (mut bytes, mut hasher) = (Vec::new(), Hasher::new(function));
        for offset in (0..digest.size).step_by(PIECE_BYTES as usize) {
            bytes.resize(piece_len(digest, offset), 0);
            if let Err(error) = file.read_exact_at(&mut bytes, offset) {
                log_error(&error);
                return send(connection, MISSING, &[]).await;
            }
            hasher.update(&bytes);
            if offset + PIECE_BYTES < digest.size {
                send(connection, OK, &bytes).await?;
                yield_now().await;
            }
        }
        if hasher.finish() == *digest {
            return send(connection, OK, &bytes).await;
        }
        store.discard(function, digest, &file);
    }
    send(connection, MISSING, &[]).await
}

async fn refuse(mut connection: impl PeerStream, mark: u8) -> io::Result<()> {
    send(&mut connection, mark, &[]).await?;
    timeout(REJECT_TIMEOUT, connection.shutdown()).await?
}

async fn send(connection: &mut impl PeerStream, mark: u8, bytes: &[u8]) -> io::Result<()> {
    timeout(SEND_TIMEOUT, connection.write_all_buf(&mut Buf::chain(&[mark][..], bytes))).await?
}
