//! Parses coordinator addresses and connects to them.

use std::path::PathBuf;

use tokio::net::{TcpStream, UnixStream};
use tonic::transport::{Channel, Endpoint as TonicEndpoint, Uri};

use crate::channel::{self, Stream};
use crate::tls::{self, Identity};

/// The address at which a coordinator listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// `unix:PATH`: a Unix domain socket.
    Unix(PathBuf),
    /// `http://HOST:PORT`: unencrypted, and allowed only for loopback addresses.
    Loopback(Uri),
    /// `https://HOST:PORT`: mutual TLS.
    Tls(String),
}

/// The reason why an endpoint cannot be used. This is always the caller's error.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    #[error("invalid endpoint `{0}`\n  hint: use https://HOST:PORT or unix:/PATH")]
    Form(String),
    #[error(
        "`{0}` is not a loopback address, and remote connections require TLS\n  \
         hint: use https://HOST:PORT, unix:/PATH or http://127.0.0.1:PORT"
    )]
    NotLoopback(String),
    #[error(
        "`{0}` is insecure because any user on this machine could listen on it\n  \
         hint: use unix:/PATH, or pass --insecure-loopback"
    )]
    NotAllowed(String),
    #[error("`{0}` requires a client certificate; pass --join TOKEN to get one")]
    NoCertificate(String),
}

impl std::str::FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let form = || EndpointError::Form(text.to_owned());
        if let Some(path) = text.strip_prefix("unix:") {
            // Also accept `unix:///path`, the form that gRPC's name resolution uses.
            let path = path.strip_prefix("//").unwrap_or(path);
            return if path.is_empty() { Err(form()) } else { Ok(Self::Unix(path.into())) };
        }
        if text.starts_with("https://") {
            let authority = tls::authority(text).map_err(|_| form())?;
            return Ok(Self::Tls(format!("https://{authority}")));
        }
        let uri: Uri = text.parse().map_err(|_| form())?;
        if uri.scheme_str() != Some("http") || uri.port_u16().is_none() {
            return Err(form());
        }
        match uri.host() {
            Some("127.0.0.1" | "localhost" | "[::1]") => Ok(Self::Loopback(uri)),
            _ => Err(EndpointError::NotLoopback(text.to_owned())),
        }
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
            Self::Loopback(uri) => write!(f, "{}", uri.to_string().trim_end_matches('/')),
            Self::Tls(endpoint) => f.write_str(endpoint),
        }
    }
}

impl Endpoint {
    /// Parses a comma-separated list of endpoints from the command line or the environment.
    ///
    /// # Errors
    ///
    /// Returns [`EndpointError`] if an endpoint is invalid or the list is empty.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, EndpointError> {
        let texts = text.split(',').map(str::trim).filter(|text| !text.is_empty());
        let endpoints = texts.map(str::parse).collect::<Result<Vec<Self>, _>>()?;
        if endpoints.is_empty() { Err(EndpointError::Form(text.to_owned())) } else { Ok(endpoints) }
    }

    /// Whether both endpoints use the same transport, and are therefore equally secure.
    pub fn has_same_transport(&self, other: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other)
    }

    /// Opens a connection and waits until the coordinator responds. `identity` is used for TLS
    /// endpoints. The caller must apply a timeout.
    ///
    /// # Errors
    ///
    /// Returns the I/O or handshake error.
    pub async fn open(&self, identity: Option<&Identity>) -> std::io::Result<Stream> {
        self.connect(identity, true).await
    }

    /// Creates an unencrypted channel that connects on first use and reconnects as needed. Build
    /// `settings` from [`placeholder_endpoint`]. For mTLS, use [`tls::channel`].
    pub fn plain_channel(self, settings: &TonicEndpoint) -> Channel {
        channel::lazy(settings, move || {
            let endpoint = self.clone();
            async move { endpoint.connect(None, false).await }
        })
    }

    async fn connect(
        &self,
        identity: Option<&Identity>,
        until_answered: bool,
    ) -> std::io::Result<Stream> {
        match self {
            // Wait for the server's first HTTP/2 frame, because connecting also succeeds if the
            // server process is suspended.
            Self::Unix(path) => {
                let stream = UnixStream::connect(path).await?;
                if until_answered {
                    stream.readable().await?;
                }
                Ok(Box::new(stream))
            }
            Self::Loopback(uri) => {
                let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
                let stream = TcpStream::connect((host, uri.port_u16().unwrap_or_default())).await?;
                // Disable Nagle's algorithm, so that small messages are sent immediately.
                stream.set_nodelay(true)?;
                // Detect a TLS server at this `http://` address. Such a server sends nothing,
                // because it waits for the client's handshake, and eventually closes the
                // connection.
                if until_answered && stream.peek(&mut [0]).await? == 0 {
                    let why = "the server closed the connection without responding; does it \
                               listen on https://?";
                    return Err(std::io::Error::new(std::io::ErrorKind::UnexpectedEof, why));
                }
                Ok(Box::new(stream))
            }
            Self::Tls(endpoint) => match identity {
                Some(identity) => Ok(Box::new(tls::dial_stream(endpoint, identity).await?)),
                None => Err(std::io::Error::other("no client certificate is available")),
            },
        }
    }
}

/// A tonic endpoint with a dummy URI, for connections that a custom connector opens.
pub fn placeholder_endpoint() -> TonicEndpoint {
    TonicEndpoint::from_static("http://steading.invalid")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_a_unix_socket_or_loopback() {
        check("unix:/run/s", "unix:/run/s");
        check("unix:///run/s", "unix:/run/s");
        check("unix:rel/s", "unix:rel/s");
        check("http://127.0.0.1:7070", "http://127.0.0.1:7070");
        check("http://[::1]:7070/", "http://[::1]:7070");
        check("http://localhost:1", "http://localhost:1");
        check("https://10.0.0.1:7070/", "https://10.0.0.1:7070");
        for text in
            ["", "unix:", "127.0.0.1:7070", "http://127.0.0.1", "https://10.0.0.1", "ftp://h:1"]
        {
            check(text, "form");
        }
        check("http://10.0.0.1:7070", "not loopback");
        check("http://127.0.0.1.example.org:7070", "not loopback");
    }

    #[test]
    fn several_endpoints_are_separated_by_commas() {
        let all = Endpoint::parse_list("unix:/a, unix:/b,").unwrap();
        assert_eq!(all, [Endpoint::Unix("/a".into()), Endpoint::Unix("/b".into())]);
        for bad in ["", ",", "unix:/a,b"] {
            assert!(Endpoint::parse_list(bad).is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn a_server_that_closes_without_responding_is_an_error() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at: Endpoint = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let hang_up = async { drop(listener.accept().await.unwrap()) };
        let (opened, ()) = tokio::join!(at.open(None), hang_up);
        assert!(opened.err().unwrap().to_string().ends_with("does it listen on https://?"));
    }

    fn check(text: &str, want: &str) {
        let got = match text.parse::<Endpoint>() {
            Ok(endpoint) => endpoint.to_string(),
            Err(EndpointError::Form(_)) => "form".to_owned(),
            Err(EndpointError::NotLoopback(_)) => "not loopback".to_owned(),
            Err(other) => other.to_string(),
        };
        assert_eq!(got, want, "{text}");
    }
}
