//! Connections of browsers and forges: anybody's, so bounded in number and time.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use steading_base::blocking;
use steading_proto::{Crowd, block, channel};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsAcceptor;

use super::Door;
use crate::readers;

/// Connections at once. Beyond it whoever has most loses the oldest, once that had its turn.
const CONNECTIONS_MAX: usize = 1_024;
const TURN: Duration = Duration::from_secs(1);

/// How long a handshake may take, and the head of a request, with the wait for it; and a whole connection.
const HEAD_MAX: Duration = Duration::from_secs(15);
const CONNECTION_MAX: Duration = Duration::from_secs(3_600);

/// Largest head of a request, bytes.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// How long to wait where the process has no more files to open.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How often the certificate's files are read again: whoever renews it tells nobody.
const REREAD: Duration = Duration::from_secs(60);

/// What the door shows to browsers and forges.
#[derive(Clone, Debug)]
pub struct HttpCertificate {
    files: [PathBuf; 2],
    config: Arc<ServerConfig>,
    read_at: Instant,
}

impl HttpCertificate {
    /// Reads a certificate with those above it, and its key; PEM. Blocks.
    ///
    /// # Errors
    ///
    /// A file cannot be read, or they do not belong together.
    pub fn read(chain: PathBuf, key: PathBuf) -> anyhow::Result<Self> {
        let all = CertificateDer::pem_file_iter(&chain).and_then(Iterator::collect);
        let all =
            all.with_context(|| format!("cannot read certificates from `{}`", chain.display()))?;
        let own = PrivateKeyDer::from_pem_file(&key)
            .with_context(|| format!("cannot read a private key from `{}`", key.display()))?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config =
            ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let config = config.with_no_client_auth().with_single_cert(all, own);
        let config = config.with_context(|| {
            format!("`{}` has no certificate that matches the private key", chain.display())
        })?;
        Ok(Self { files: [chain, key], config: Arc::new(config), read_at: Instant::now() })
    }

    async fn current(&mut self) -> TlsAcceptor {
        if self.read_at.elapsed() > REREAD {
            let [chain, key] = self.files.clone();
            self.read_at = Instant::now();
            match blocking(move || Self::read(chain, key))
                .await
                .map_err(anyhow::Error::from)
                .and_then(|it| it)
            {
                Ok(new) => *self = new,
                Err(error) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "cannot reload the web server's TLS certificate; keeping the current one"
                    )
                }
            }
        }
        TlsAcceptor::from(Arc::clone(&self.config))
    }
}

impl Door {
    /// Answers for as long as somebody waits for this.
    pub(crate) async fn serve(
        self,
        listener: TcpListener,
        mut certificate: Option<HttpCertificate>,
    ) -> Infallible {
        let mut crowd = Crowd::new(CONNECTIONS_MAX.min(readers::room().clients / 2), TURN);
        let mut connections = JoinSet::new();
        loop {
            let (stream, address) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a web server connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let tls = match &mut certificate {
                Some(certificate) => Some(certificate.current().await),
                None => None,
            };
            while connections.try_join_next().is_some() {}
            let connection =
                connections.spawn(timeout(CONNECTION_MAX, self.clone().connection(stream, tls)));
            crowd.retain(|it: &AbortHandle| !it.is_finished());
            crowd.push(block(address.ip()), connection).inspect(AbortHandle::abort);
        }
    }

    async fn connection(self, stream: TcpStream, tls: Option<TlsAcceptor>) {
        // Best effort: small answers are later without it.
        let _ = stream.set_nodelay(true);
        let stream: channel::Stream = match tls {
            None => Box::new(stream),
            Some(tls) => match timeout(HEAD_MAX, tls.accept(stream)).await {
                Ok(Ok(stream)) => Box::new(stream),
                Ok(Err(_)) | Err(_) => return,
            },
        };
        let answer = service_fn(|request| async {
            Ok::<_, Infallible>(Box::pin(self.answer(request)).await)
        });
        let mut server = http1::Builder::new();
        server.timer(TokioTimer::new()).header_read_timeout(HEAD_MAX).max_buf_size(HEAD_BYTES_MAX);
        if let Err(error) = server.serve_connection(TokioIo::new(stream), answer).await {
            tracing::debug!(%error, "web server connection failed");
        }
    }
}
