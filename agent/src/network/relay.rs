//! Listens on sockets inside a job's network, and relays their traffic to addresses on the host.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::exec::isolation::Namespaces;

/// Maximum number of open connections to one TCP port. Further clients wait in the backlog.
const CONNECTIONS_MAX: usize = 1024;

/// Maximum number of clients of one UDP port. A new client replaces the least recently active one.
const UDP_CLIENTS_MAX: usize = 128;

/// How long a UDP client keeps its socket on the host after the last reply.
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The buffer for one direction of a connection or for one datagram, in bytes.
const BUFFER_BYTES: usize = 64 << 10;

/// The delay after a socket error, which usually means that the agent has no free descriptors.
const ERROR_DELAY: Duration = Duration::from_millis(100);

/// The protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Tcp,
    Udp,
}

/// A forwarded port. Dropping it closes the port and its connections.
#[derive(Debug, Default)]
pub(crate) struct Forward {
    _task: JoinSet<()>,
}

impl Forward {
    /// Relays `address` in the job's network to `targets`. A TCP connection goes to the first
    /// target that accepts it, and a datagram goes to the first target.
    pub(super) async fn start(
        namespaces: &Namespaces,
        address: SocketAddr,
        transport: Transport,
        targets: Vec<SocketAddr>,
    ) -> io::Result<Self> {
        let mut task = JoinSet::new();
        match transport {
            Transport::Tcp => {
                let socket = bind(namespaces, address, Type::STREAM).await?;
                socket.listen(CONNECTIONS_MAX as i32)?;
                task.spawn(relay_tcp(TcpListener::from_std(socket.into())?, targets.into()));
            }
            Transport::Udp => {
                let target = *targets.first().ok_or(io::ErrorKind::InvalidInput)?;
                task.spawn(relay_udp(bind_udp(namespaces, address).await?, target));
            }
        }
        Ok(Self { _task: task })
    }
}

/// Opens a connection from inside the job's network.
pub(super) async fn connect(namespaces: &Namespaces, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = namespaces.socket(Domain::for_address(address), Type::STREAM, None).await?;
    socket.set_nonblocking(true)?;
    TcpSocket::from_std_stream(socket.into()).connect(address).await
}

/// Binds a UDP socket inside the job's network.
pub(super) async fn bind_udp(
    namespaces: &Namespaces,
    address: SocketAddr,
) -> io::Result<UdpSocket> {
    UdpSocket::from_std(bind(namespaces, address, Type::DGRAM).await?.into())
}

async fn bind(namespaces: &Namespaces, address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = namespaces.socket(Domain::for_address(address), kind, None).await?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(kind == Type::STREAM)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

async fn relay_tcp(listener: TcpListener, targets: Arc<[SocketAddr]>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => (),
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((client, _)) => drop(connections.spawn(relay_stream(client, Arc::clone(&targets)))),
                Err(_) => sleep(ERROR_DELAY).await,
            },
        }
    }
}

async fn relay_stream(mut client: TcpStream, targets: Arc<[SocketAddr]>) {
    let relay = async {
        let mut server = TcpStream::connect(&*targets).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER_BYTES, BUFFER_BYTES).await
    };
    if relay.await.is_err() {
        // Reset the connection, so that the client does not take the failure for the end of data.
        let _ = SockRef::from(&client).set_linger(Some(Duration::ZERO));
    }
}

/// A UDP client in the job's network, with the socket that represents it on the host.
struct UdpClient {
    address: SocketAddr,
    upstream: std::sync::Weak<UdpSocket>,
    replies: AbortHandle,
}

async fn relay_udp(socket: UdpSocket, target: SocketAddr) {
    let (socket, mut datagram) = (Arc::new(socket), Vec::with_capacity(BUFFER_BYTES));
    let (mut clients, mut tasks) = (VecDeque::<UdpClient>::new(), JoinSet::new());
    loop {
        datagram.clear();
        let Ok((_, address)) = socket.recv_buf_from(&mut datagram).await else {
            sleep(ERROR_DELAY).await;
            continue;
        };
        while tasks.try_join_next().is_some() {}
        let position = clients.iter().position(|client| client.address == address);
        let known = position.and_then(|position| clients.remove(position));
        let (upstream, replies) = match known
            .and_then(|client| Some((client.upstream.upgrade()?, client.replies)))
        {
            Some(known) => known,
            None => {
                let Ok(upstream) = connect_udp(target).await.map(Arc::new) else { continue };
                let replies = relay_replies(Arc::clone(&upstream), Arc::clone(&socket), address);
                (upstream, tasks.spawn(replies))
            }
        };
        clients.push_back(UdpClient { address, upstream: Arc::downgrade(&upstream), replies });
        if clients.len() > UDP_CLIENTS_MAX
            && let Some(oldest) = clients.pop_front()
        {
            oldest.replies.abort();
        }
        // A datagram may be lost.
        let _ = upstream.send(&datagram).await;
    }
}

async fn connect_udp(target: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr =
        if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(target).await.map(|()| socket)
}

async fn relay_replies(upstream: Arc<UdpSocket>, socket: Arc<UdpSocket>, client: SocketAddr) {
    let mut datagram = Vec::with_capacity(BUFFER_BYTES);
    while let Ok(Ok(_)) = timeout(UDP_IDLE_TIMEOUT, upstream.recv_buf(&mut datagram)).await {
        let _ = socket.send_to(&datagram, client).await;
        datagram.clear();
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const ANY_PORT: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);

    #[tokio::test]
    async fn connection_goes_to_the_first_target_that_accepts_and_survives_a_half_close() {
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind(ANY_PORT.into()).unwrap();
        let server = TcpListener::bind(ANY_PORT).await.unwrap();
        let relay = TcpListener::bind(ANY_PORT).await.unwrap();
        let mut client = TcpStream::connect(relay.local_addr().unwrap()).await.unwrap();
        let targets = [closed.local_addr().unwrap(), server.local_addr().unwrap()];
        let mut task = JoinSet::new();
        task.spawn(relay_tcp(relay, targets.into()));

        client.write_all(b"request").await.unwrap();
        client.shutdown().await.unwrap();
        let (mut accepted, mut text) = (server.accept().await.unwrap().0, String::new());
        accepted.read_to_string(&mut text).await.unwrap();
        accepted.write_all(b", reply").await.unwrap();
        drop(accepted);
        client.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "request, reply");
    }

    #[tokio::test]
    async fn each_udp_client_gets_its_own_replies_beyond_the_client_limit() {
        let server = UdpSocket::bind(ANY_PORT).await.unwrap();
        let relay = UdpSocket::bind(ANY_PORT).await.unwrap();
        let (address, mut task) = (relay.local_addr().unwrap(), JoinSet::new());
        task.spawn(relay_udp(relay, server.local_addr().unwrap()));

        let mut buffer = [0; 8];
        for number in 0..2 * UDP_CLIENTS_MAX as u64 {
            let client = UdpSocket::bind(ANY_PORT).await.unwrap();
            client.send_to(&number.to_be_bytes(), address).await.unwrap();
            let (_, sender) = server.recv_from(&mut buffer).await.unwrap();
            server.send_to(&buffer, sender).await.unwrap();
            assert_eq!(client.recv_from(&mut buffer).await.unwrap(), (8, address));
            assert_eq!(u64::from_be_bytes(buffer), number);
        }
    }
}
