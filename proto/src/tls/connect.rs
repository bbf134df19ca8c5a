//! Channels to coordinators, and connections from one agent to another.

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

use super::certificate::{SpkiHash, first};
use super::connection::Connection;
use super::identity::Identity;
use super::verify::Servers;
use super::{AGENT_NAME, ALPN, SERVER_NAME, UNSENT_BYTES_MAX, provider};

/// How long a connection may take to come about, its handshake included.
const CONNECT_MAX: Duration = Duration::from_secs(5);
/// How often a connection is asked for a sign of life, so that a machine that went away
/// without a word is noticed, and how long it may take to answer.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
const KEEP_ALIVE_ANSWER_MAX: Duration = Duration::from_secs(5);
/// The same where ping and answer wait behind much else: what arrives meanwhile is no answer to hyper.
const BULK_ANSWER_MAX: Duration = Duration::from_secs(30);
/// How much is taken from a socket at once, bytes. By itself rustls asks the system for 4 KiB at a time.
const READ_BYTES: usize = 64 << 10;

type Dialled = Connection<TlsStream<BufReader<TcpStream>>>;

/// What the other side may send ahead, bytes.
#[derive(Clone, Copy, Debug)]
pub struct Windows {
    /// On one stream.
    pub stream: u32,
    /// On all streams of a connection.
    pub connection: u32,
}

impl Windows {
    /// Largest frame that is taken. With HTTP/2's own 16 KiB each is a call of the system, and two records of TLS.
    pub const FRAME_BYTES: u32 = 256 << 10;
    /// The same for what goes up to a coordinator, maybe on a slow line: no ping passes a frame that has begun.
    pub const UPLOAD_FRAME_BYTES: u32 = 60 << 10;
    /// For answers that are read at once.
    pub const FAST: Self = Self { stream: 4 << 20, connection: 16 << 20 };
    /// For thousands of answers on one connection, each of which may wait for its reader: what
    /// waits is small, and takes nothing from the others.
    pub const PATIENT: Self = Self { stream: 64 << 10, connection: 1 << 30 };
}

/// Why an endpoint cannot be dialled.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    #[error("invalid endpoint `{0}`: expected https://HOST:PORT")]
    Spelling(String),
    #[error("cannot configure TLS for the connection")]
    Tls(#[from] rustls::Error),
}

/// `HOST:PORT` of an `https://HOST:PORT` endpoint.
///
/// # Errors
///
/// [`ChannelError::Spelling`], also for one with a path.
pub fn authority(endpoint: &str) -> Result<String, ChannelError> {
    let spelling = || ChannelError::Spelling(endpoint.to_owned());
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

/// A channel to the coordinator at `endpoint` (`https://HOST:PORT`), as `identity`. It
/// connects when it is first used, and again whenever it broke, each time with what is
/// then in force.
///
/// # Errors
///
/// [`ChannelError::Spelling`].
pub fn channel(endpoint: &str, identity: Arc<Identity>) -> Result<Channel, ChannelError> {
    channel_with(endpoint, identity, Windows::FAST)
}

/// The same with other windows.
///
/// # Errors
///
/// [`ChannelError::Spelling`].
pub fn channel_with(
    endpoint: &str,
    identity: Arc<Identity>,
    windows: Windows,
) -> Result<Channel, ChannelError> {
    dial(endpoint, windows, None, move || Arc::clone(&identity.current().client))
}

/// A [`channel`] for what may fill a slow line. It is late to notice a machine that has gone: who knows that sooner
/// cancels `cut`, which ends it for good.
///
/// # Errors
///
/// [`ChannelError::Spelling`].
pub fn bulk_channel(
    endpoint: &str,
    identity: Arc<Identity>,
    cut: CancellationToken,
) -> Result<Channel, ChannelError> {
    dial(endpoint, Windows::FAST, Some(cut), move || Arc::clone(&identity.current().client))
}

/// One connection to the agent of this name, and to no other, at `endpoint`. The caller bounds the wait.
///
/// # Errors
///
/// It cannot be reached, or one side does not believe the other.
pub async fn dial_agent(endpoint: &str, name: &str, identity: &Identity) -> io::Result<Dialled> {
    let authority = authority(endpoint).map_err(io::Error::other)?;
    connect_to(&authority, Arc::clone(&identity.current().to_agents), Some(name)).await
}

/// One connection to the coordinator at `endpoint`, for those who make channels of their
/// own. The caller bounds the wait.
///
/// # Errors
///
/// It cannot be reached, or one side does not believe the other.
pub async fn dial_stream(endpoint: &str, identity: &Identity) -> io::Result<Dialled> {
    let authority = authority(endpoint).map_err(io::Error::other)?;
    connect(&authority, Arc::clone(&identity.current().client)).await
}

/// A channel of somebody who has no certificate yet: the coordinator is believed if its
/// CA has this key.
///
/// # Errors
///
/// [`ChannelError`].
pub fn pinned_channel(endpoint: &str, pin: SpkiHash) -> Result<Channel, ChannelError> {
    let config = pinned_config(pin)?;
    dial(endpoint, Windows::FAST, None, move || Arc::clone(&config))
}

pub(super) fn pinned_config(pin: SpkiHash) -> Result<Arc<ClientConfig>, rustls::Error> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Servers::Pinned(pin)))
        .with_no_client_auth();
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    Ok(Arc::new(config))
}

fn dial(
    endpoint: &str,
    windows: Windows,
    bulk: Option<CancellationToken>,
    config: impl Fn() -> Arc<ClientConfig> + Send + Sync + 'static,
) -> Result<Channel, ChannelError> {
    let authority = authority(endpoint)?;
    let answer_max = if bulk.is_some() { BULK_ANSWER_MAX } else { KEEP_ALIVE_ANSWER_MAX };
    let connector = move || {
        let (authority, config, cut) =
            (authority.clone(), config(), bulk.clone().unwrap_or_default());
        async move {
            let connected = tokio::time::timeout(CONNECT_MAX, connect(&authority, config));
            connected.await?.map(|it| it.until(&cut))
        }
    };
    // The connector knows where to go; this is what stands in the requests.
    let endpoint = Endpoint::from_static("http://coordinator.steading.internal")
        .initial_stream_window_size(windows.stream)
        .initial_connection_window_size(windows.connection)
        .max_frame_size(Windows::FRAME_BYTES)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(answer_max)
        .keep_alive_while_idle(true);
    Ok(crate::channel::lazy(&endpoint, connector))
}

pub(super) async fn connect(authority: &str, config: Arc<ClientConfig>) -> io::Result<Dialled> {
    connect_to(authority, config, None).await
}

/// `agent`: who is to be there; none for any coordinator.
async fn connect_to(
    authority: &str,
    config: Arc<ClientConfig>,
    agent: Option<&str>,
) -> io::Result<Dialled> {
    let stream = TcpStream::connect(authority).await?;
    // Small requests must not wait for the peer's acknowledgement. Best effort.
    let _ = stream.set_nodelay(true);
    let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    let address = stream.peer_addr()?;
    let name = ServerName::try_from(agent.map_or(SERVER_NAME, |_| AGENT_NAME))
        .map_err(io::Error::other)?;
    let stream = BufReader::with_capacity(READ_BYTES, stream);
    let stream = TlsConnector::from(config).connect(name, stream).await?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let certified = first(chain)?;
    if agent.is_some_and(|agent| agent != certified.id.id()) {
        return Err(io::Error::other("a different agent is listening at this address"));
    }
    Ok(Connection::new(stream, address, Some(certified)))
}
