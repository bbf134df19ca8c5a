//! Opens mTLS channels to coordinators, and connections between agents.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

use super::certificate::{SpkiHash, parse_leaf};
use super::connection::Connection;
use super::identity::Identity;
use super::verify::ServerVerifier;
use super::{AGENT_NAME, ALPN, SERVER_NAME, UNSENT_BYTES_MAX, provider};

/// Timeout for establishing a connection, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between HTTP/2 keepalive pings, which detect a peer that has disappeared without
/// closing the connection.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Ping timeout for bulk channels, where a ping may queue behind a lot of data. hyper does not
/// count other incoming data as a reply.
const BULK_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The size of the socket read buffer. Without the buffer, rustls reads only 4 KiB per system call.
const READ_BYTES: usize = 64 << 10;

type Dialled = Connection<TlsStream<BufReader<TcpStream>>>;

/// HTTP/2 flow control window sizes, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct FlowWindows {
    /// The window of each stream.
    pub stream: u32,
    /// The window shared by all streams of a connection.
    pub connection: u32,
}

impl FlowWindows {
    /// Maximum size of a received frame. With HTTP/2's default of 16 KiB, each frame costs a system
    /// call and two TLS records.
    pub const FRAME_BYTES: u32 = 256 << 10;
    /// Maximum frame size for uploads to a coordinator. It is smaller because the link may be slow,
    /// and a ping cannot overtake a frame in progress.
    pub const UPLOAD_FRAME_BYTES: u32 = 60 << 10;
    /// For responses that are consumed immediately.
    pub const FAST: Self = Self { stream: 4 << 20, connection: 16 << 20 };
    /// For thousands of streams with slow readers on one connection. A stalled stream buffers
    /// little and does not block the others.
    pub const MANY_STREAMS: Self = Self { stream: 64 << 10, connection: 1 << 30 };
}

/// The reason why a channel to an endpoint cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    #[error("invalid endpoint `{0}`: expected https://HOST:PORT")]
    InvalidEndpoint(String),
    #[error("cannot configure TLS for the connection")]
    Tls(#[from] rustls::Error),
}

/// Extracts `HOST:PORT` from an `https://HOST:PORT` endpoint.
///
/// # Errors
///
/// Returns [`ChannelError::InvalidEndpoint`] for any other form, including a URL with a path.
pub fn authority(endpoint: &str) -> Result<String, ChannelError> {
    let spelling = || ChannelError::InvalidEndpoint(endpoint.to_owned());
    let text = endpoint.strip_prefix("https://").ok_or_else(spelling)?;
    let text = text.strip_suffix('/').unwrap_or(text);
    let (host, port) = text.rsplit_once(':').ok_or_else(spelling)?;
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_host = match bracketed {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => {
            let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
            !host.is_empty() && host.chars().all(allowed)
        }
    };
    if !is_host || port.parse::<u16>().is_err() {
        return Err(spelling());
    }
    Ok(text.to_owned())
}

/// Creates a channel to the coordinator at `endpoint` (`https://HOST:PORT`). The channel connects
/// on first use and reconnects as needed, each time with the current certificate of `identity`.
///
/// # Errors
///
/// Returns [`ChannelError::InvalidEndpoint`] if the endpoint is malformed.
pub fn channel(endpoint: &str, identity: Arc<Identity>) -> Result<Channel, ChannelError> {
    channel_with(endpoint, identity, FlowWindows::FAST)
}

/// Like [`channel`], but with custom flow control windows.
///
/// # Errors
///
/// Returns [`ChannelError::InvalidEndpoint`] if the endpoint is malformed.
pub fn channel_with(
    endpoint: &str,
    identity: Arc<Identity>,
    windows: FlowWindows,
) -> Result<Channel, ChannelError> {
    dial(endpoint, windows, None, move || Arc::clone(&identity.current().client))
}

/// Like [`channel`], but for transfers that may saturate a slow link.
///
/// The longer ping timeout makes the channel slow to detect a dead peer. A caller that detects this
/// sooner can cancel `cut`, which closes the channel permanently.
///
/// # Errors
///
/// Returns [`ChannelError::InvalidEndpoint`] if the endpoint is malformed.
pub fn bulk_channel(
    endpoint: &str,
    identity: Arc<Identity>,
    cut: CancellationToken,
) -> Result<Channel, ChannelError> {
    dial(endpoint, FlowWindows::FAST, Some(cut), move || Arc::clone(&identity.current().client))
}

/// Connects to the agent at `endpoint`, and verifies that it is the agent called `name`. The caller
/// must apply a timeout.
///
/// # Errors
///
/// Fails if the agent is unreachable or either side rejects the other's certificate.
pub async fn dial_agent(endpoint: &str, name: &str, identity: &Identity) -> io::Result<Dialled> {
    let authority = authority(endpoint).map_err(io::Error::other)?;
    connect_to(&authority, Arc::clone(&identity.current().to_agents), Some(name)).await
}

/// Opens a TLS connection to the coordinator at `endpoint`, for callers that build their own
/// channels. The caller must apply a timeout.
///
/// # Errors
///
/// Fails if the coordinator is unreachable or either side rejects the other's certificate.
pub async fn dial_stream(endpoint: &str, identity: &Identity) -> io::Result<Dialled> {
    let authority = authority(endpoint).map_err(io::Error::other)?;
    connect(&authority, Arc::clone(&identity.current().client)).await
}

/// Creates a channel without a client certificate, for joining. The coordinator is trusted if a CA
/// in its chain has the public key hash `pin`.
///
/// # Errors
///
/// Fails if the endpoint is malformed or TLS cannot be configured.
pub fn pinned_channel(endpoint: &str, pin: SpkiHash) -> Result<Channel, ChannelError> {
    let config = pinned_config(pin)?;
    dial(endpoint, FlowWindows::FAST, None, move || Arc::clone(&config))
}

pub(super) fn pinned_config(pin: SpkiHash) -> Result<Arc<ClientConfig>, rustls::Error> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ServerVerifier::Pinned(pin)))
        .with_no_client_auth();
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    Ok(Arc::new(config))
}

fn dial(
    endpoint: &str,
    windows: FlowWindows,
    bulk: Option<CancellationToken>,
    config: impl Fn() -> Arc<ClientConfig> + Send + Sync + 'static,
) -> Result<Channel, ChannelError> {
    let authority = authority(endpoint)?;
    let answer_max = if bulk.is_some() { BULK_KEEP_ALIVE_TIMEOUT } else { KEEP_ALIVE_TIMEOUT };
    let connector = move || {
        let (authority, config, cut) =
            (authority.clone(), config(), bulk.clone().unwrap_or_default());
        async move {
            let connected = tokio::time::timeout(CONNECT_TIMEOUT, connect(&authority, config));
            connected.await?.map(|it| it.close_on(&cut))
        }
    };
    // This URI only appears in requests. The connector has the real address.
    let endpoint = Endpoint::from_static("http://coordinator.steading.internal")
        .initial_stream_window_size(windows.stream)
        .initial_connection_window_size(windows.connection)
        .max_frame_size(FlowWindows::FRAME_BYTES)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(answer_max)
        .keep_alive_while_idle(true);
    Ok(crate::channel::lazy(&endpoint, connector))
}

pub(super) async fn connect(authority: &str, config: Arc<ClientConfig>) -> io::Result<Dialled> {
    connect_to(authority, config, None).await
}

/// Connects to the agent named by `agent`, or to any coordinator if `agent` is `None`.
async fn connect_to(
    authority: &str,
    config: Arc<ClientConfig>,
    agent: Option<&str>,
) -> io::Result<Dialled> {
    let stream = TcpStream::connect(authority).await?;
    // Disable Nagle's algorithm so that small requests are sent immediately. Failure is harmless.
    let _ = stream.set_nodelay(true);
    let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    let address = stream.peer_addr()?;
    let name = ServerName::try_from(agent.map_or(SERVER_NAME, |_| AGENT_NAME))
        .map_err(io::Error::other)?;
    let stream = BufReader::with_capacity(READ_BYTES, stream);
    let stream = TlsConnector::from(config).connect(name, stream).await?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let certified = parse_leaf(chain)?;
    if agent.is_some_and(|agent| agent != certified.id.id()) {
        return Err(io::Error::other("a different agent is listening at this address"));
    }
    Ok(Connection::new(stream, address, Some(certified)))
}
