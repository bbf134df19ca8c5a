//! A minimal Kubernetes API client for pools: JSON over HTTP/2, as a service account.
//!
//! Pools make only a few kinds of calls, so the client uses tonic's HTTP/2 channel. The `kube`
//! crate would add the types of the whole Kubernetes API to the build. Putting `kube` behind a
//! Cargo feature would leave code that CI does not compile.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use steading_base::blocking;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::body::Body;
use tonic::codegen::http::{Request, StatusCode};
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use crate::config::PoolsSetting;

/// The directory in which a pod finds its service account's `token` and `ca.crt`.
const ACCOUNT_DEFAULT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Timeout for one API call.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for connecting, and the HTTP/2 keep-alive interval and timeout.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of objects requested per page of a list.
const PAGE_OBJECTS: usize = 500;
const PAGES_MAX: usize = 100;
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// A client for a Kubernetes API server. Clones share one connection, which is opened on first use.
#[derive(Clone, Debug)]
pub struct Kubernetes {
    channel: Channel,
    account: PathBuf,
}

/// An error response from the API server.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct ApiError {
    pub(super) code: StatusCode,
    message: String,
}

impl Kubernetes {
    /// Creates a client without connecting.
    ///
    /// # Errors
    ///
    /// The configuration is invalid.
    pub fn new(setting: &PoolsSetting) -> anyhow::Result<Self> {
        let authority = setting.authority()?;
        let account = setting.account.clone().unwrap_or_else(|| ACCOUNT_DEFAULT.into());
        // This URL is a placeholder, because the custom connector chooses the address.
        let endpoint = Endpoint::from_static("http://kubernetes")
            .origin(format!("https://{authority}").parse()?)
            .user_agent("steading")?
            .connect_timeout(CONNECTION_TIMEOUT)
            .http2_keep_alive_interval(CONNECTION_TIMEOUT)
            .keep_alive_timeout(CONNECTION_TIMEOUT);
        let ca = account.join("ca.crt");
        let connector = move || {
            let (authority, ca) = (authority.clone(), ca.clone());
            async move { connect(&authority, &ca).await }
        };
        Ok(Self { channel: steading_proto::channel::lazy(&endpoint, connector), account })
    }

    /// Calls the API and returns the JSON response. `PATCH` sends a JSON merge patch.
    ///
    /// # Errors
    ///
    /// The server rejects the call, or the call times out. After a timeout, the call may still have
    /// taken effect.
    pub async fn call(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Bytes> {
        // Read the token for every call, because the kubelet rotates it.
        let token = read(&self.account.join("token")).await?;
        let kind = if method == "PATCH" { "merge-patch+json" } else { "json" };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("authorization", format!("Bearer {}", token.trim()))
            .header("accept", "application/json")
            .header("content-type", format!("application/{kind}"))
            .body(body.map_or_else(Body::empty, |it| {
                Body::new(Full::new(Bytes::from(it.to_string())))
            }))?;
        let call = async {
            let (head, body) = self.channel.clone().oneshot(request).await?.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
            anyhow::Ok((head.status, body.map_err(|error| anyhow!(error))?.to_bytes()))
        };
        let answer = tokio::time::timeout(CALL_TIMEOUT, call).await;
        let (code, answer) = answer.context("the request to Kubernetes timed out")??;
        if code.is_success() {
            return Ok(answer);
        }
        let status: Value = serde_json::from_slice(&answer).unwrap_or_default();
        let message = status["message"].as_str().map_or_else(|| code.to_string(), str::to_owned);
        Err(ApiError { code, message }.into())
    }

    /// Lists all objects at `path`, which must end in `?` or `&`. The result is a consistent
    /// snapshot taken after the call began.
    ///
    /// # Errors
    ///
    /// See [`Kubernetes::call`].
    pub(super) async fn list<T>(&self, path: &str) -> anyhow::Result<Vec<T>>
    where
        T: DeserializeOwned + Send + 'static,
    {
        let (mut objects, mut next) = (Vec::new(), String::new());
        for _ in 0..PAGES_MAX {
            let path = format!("{path}limit={PAGE_OBJECTS}&continue={next}");
            let answer = self.call("GET", &path, None).await?;
            // A page can be several megabytes. Parse it off the async runtime, so that lease
            // renewals are not delayed.
            let page = blocking(move || serde_json::from_slice(&answer));
            let Page::<T> { metadata, items } = page.await??;
            objects.extend(items);
            match metadata["continue"].as_str() {
                // Continue tokens are URL-safe and need no escaping.
                Some(token) if !token.is_empty() => token.clone_into(&mut next),
                Some(_) | None => return Ok(objects),
            }
        }
        Err(anyhow!("too many objects: the limit is {}", PAGES_MAX * PAGE_OBJECTS))
    }
}

#[derive(Deserialize)]
struct Page<T> {
    metadata: Value,
    items: Vec<T>,
}

async fn connect(authority: &str, ca: &Path) -> anyhow::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(read(ca).await?.as_bytes()) {
        roots.add(certificate?)?;
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
    let connect = async {
        let stream = TcpStream::connect(authority).await?;
        stream.set_nodelay(true)?;
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    };
    connect.await.with_context(|| format!("cannot connect to {authority}"))
}

async fn read(path: &Path) -> anyhow::Result<String> {
    tokio::fs::read_to_string(path)
        .await
        .with_context(|| format!("cannot read `{}`", path.display()))
}
