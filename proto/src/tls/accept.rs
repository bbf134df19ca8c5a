//! Accepts TLS connections, running handshakes concurrently with limits on their number and
//! duration.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, Stream};
use steading_model::{Role, Timestamp};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;

use super::certificate::{now, parse_leaf};
use super::connection::{Connection, Peer};
use super::identity::Identity;
use crate::fair_slots::{FairSlots, address_block};

/// How long a handshake is protected from eviction by newer handshakes from the same address.
const HANDSHAKE_GRACE: Duration = Duration::from_secs(1);
/// How long a connection is protected from eviction by newer connections from the same address or
/// with the same certificate name.
const CONNECTION_GRACE: Duration = Duration::from_secs(5);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait after `accept` fails, typically because the process has run out of file
/// descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Limits on handshakes, anonymous connections and user connections. Agents, admins and other
/// coordinators are limited only by file descriptors.
///
/// At a limit, the address or certificate name with the most connections loses its oldest
/// connection, or the new connection is rejected.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// Maximum number of handshakes in progress, shared fairly among addresses.
    pub handshakes: usize,
    /// Maximum number of connections without a valid certificate, shared fairly among addresses.
    /// Each serves one join or renewal.
    pub anonymous: usize,
    /// Maximum number of client connections, shared fairly among certificate names.
    pub clients: usize,
}

type Accepted = Connection<TlsStream<TcpStream>>;

struct Acceptor {
    listener: TcpListener,
    identity: Arc<Identity>,
    handshakes: JoinSet<io::Result<Accepted>>,
    handshake_slots: FairSlots<IpAddr, AbortHandle>,
    anonymous: FairSlots<IpAddr, CancellationToken>,
    clients: FairSlots<String, CancellationToken>,
}

/// Returns the stream of TLS connections accepted on `listener` with `identity`. The stream never
/// ends and never yields an error. Connections with a failed handshake are dropped.
pub fn accept(
    listener: TcpListener,
    identity: Arc<Identity>,
    limits: ConnectionLimits,
) -> impl Stream<Item = io::Result<Accepted>> + Send {
    let accepting = Acceptor {
        listener,
        identity,
        handshakes: JoinSet::new(),
        handshake_slots: FairSlots::new(limits.handshakes, HANDSHAKE_GRACE),
        anonymous: FairSlots::new(limits.anonymous, CONNECTION_GRACE),
        clients: FairSlots::new(limits.clients, CONNECTION_GRACE),
    };
    stream::unfold(accepting, |mut accepting| async move {
        let accepted = accepting.next().await;
        Some((Ok(accepted), accepting))
    })
}

impl Acceptor {
    async fn next(&mut self) -> Accepted {
        loop {
            tokio::select! {
                // Poll finished handshakes first, so that they do not pile up.
                biased;
                Some(shaken) = self.handshakes.join_next() => match shaken {
                    Ok(Ok(connection)) => {
                        self.enforce_limits(connection.peer());
                        return connection;
                    }
                    Ok(Err(error)) => tracing::debug!(%error, "TLS handshake failed"),
                    Err(error) if error.is_cancelled() => tracing::debug!("TLS handshake aborted"),
                    Err(error) => tracing::warn!(%error, "TLS handshake task panicked"),
                },
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, address)) => self.start_handshake(stream, address),
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection");
                        tokio::time::sleep(ACCEPT_PAUSE).await;
                    }
                },
            }
        }
    }

    fn start_handshake(&mut self, stream: TcpStream, address: SocketAddr) {
        let acceptor = TlsAcceptor::from(Arc::clone(&self.identity.current().server));
        let handshake = self.handshakes.spawn(perform_handshake(acceptor, stream, address));
        self.handshake_slots.retain(|handshake| !handshake.is_finished());
        if let Some(oldest) = self.handshake_slots.push(address_block(address.ip()), handshake) {
            oldest.abort();
        }
    }

    fn enforce_limits(&mut self, peer: &Peer) {
        let close = peer.close.clone();
        // Treat an expired certificate like no certificate, because it is only good for one renewal
        // call.
        let certified = peer.certified.as_ref().filter(|certified| certified.not_after > now());
        let oldest = match certified.map(|certified| &certified.id) {
            None => {
                self.anonymous.retain(|close| !close.is_cancelled());
                self.anonymous.push(address_block(peer.address.ip()), close)
            }
            Some(id) if id.role() == Role::Client => {
                self.clients.retain(|close| !close.is_cancelled());
                self.clients.push(id.id().to_owned(), close)
            }
            Some(_) => None,
        };
        if let Some(oldest) = oldest {
            tracing::debug!(%peer.address, "too many connections; closing an older connection");
            oldest.cancel();
        }
    }
}

async fn perform_handshake(
    acceptor: TlsAcceptor,
    stream: TcpStream,
    address: SocketAddr,
) -> io::Result<Accepted> {
    // Disable Nagle's algorithm so that small responses are sent immediately. Failure is harmless.
    let _ = stream.set_nodelay(true);
    let began = now();
    let mut stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await??;
    let mut certified = match stream.get_ref().1.peer_certificates() {
        None => None,
        Some(chain) => Some(parse_leaf(chain)?),
    };
    if let Some(over) = certified.as_mut().filter(|it| it.not_after <= began) {
        // Set the expiry to the Unix epoch, so that the certificate stays expired even if the clock
        // is set back. The certificate may come from a retired CA, which is trusted only for
        // renewals.
        over.not_after = Timestamp::default();
    }
    if certified.as_ref().is_some_and(|it| it.id.role() == Role::Agent) {
        // Agents download a lot, so let a whole HTTP/2 frame go out in one system call.
        stream.get_mut().1.set_buffer_limit(Some(super::FlowWindows::FRAME_BYTES as usize));
    } else {
        let socket = socket2::SockRef::from(stream.get_ref().0);
        let _ = socket.set_tcp_notsent_lowat(super::UNSENT_BYTES_MAX);
    }
    Ok(Connection::new(stream, address, certified))
}
