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

/// Where a pod finds `token` and `ca.crt` of its service account.
const ACCOUNT_DEFAULT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// How long a call may take.
const CALL_MAX: Duration = Duration::from_secs(30);
/// How long a connection may take to come about, or to give a sign of life.
const SILENT_MAX: Duration = Duration::from_secs(10);
/// Objects on a page of a list, most pages, and the largest answer, bytes.
const PAGE_OBJECTS: usize = 500;
const PAGES_MAX: usize = 100;
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// An API server. Clones share a connection, which is made when it is needed.
#[derive(Clone, Debug)]
pub struct Kubernetes {
    channel: Channel,
    account: PathBuf,
}

/// What an API server says instead of doing something.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Refusal {
    pub(super) code: StatusCode,
    message: String,
}

impl Kubernetes {
    /// # Errors
    ///
    /// The setting makes no sense. Whether anybody listens there, the first call tells.
    pub fn new(setting: &PoolsSetting) -> anyhow::Result<Self> {
        let authority = setting.authority()?;
        let account = setting.account.clone().unwrap_or_else(|| ACCOUNT_DEFAULT.into());
        // The connector knows where to go.
        let endpoint = Endpoint::from_static("http://kubernetes")
            .origin(format!("https://{authority}").parse()?)
            .user_agent("steading")?
            .connect_timeout(SILENT_MAX)
            .http2_keep_alive_interval(SILENT_MAX)
            .keep_alive_timeout(SILENT_MAX);
        let ca = account.join("ca.crt");
        let connector = move || {
            let (authority, ca) = (authority.clone(), ca.clone());
            async move { connect(&authority, &ca).await }
        };
        Ok(Self { channel: steading_proto::channel::lazy(&endpoint, connector), account })
    }

    /// Makes a call; the answer's JSON. `PATCH` merges the body into the object.
    ///
    /// # Errors
    ///
    /// The server refuses, or does not answer in time: then it may have done it all the same.
    pub async fn call(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Bytes> {
        // Read each time, for the kubelet replaces it.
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
            let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await;
            anyhow::Ok((head.status, body.map_err(|error| anyhow!(error))?.to_bytes()))
        };
        let answer = tokio::time::timeout(CALL_MAX, call).await;
        let (code, answer) = answer.context("the request to Kubernetes timed out")??;
        if code.is_success() {
            return Ok(answer);
        }
        let status: Value = serde_json::from_slice(&answer).unwrap_or_default();
        let message = status["message"].as_str().map_or_else(|| code.to_string(), str::to_owned);
        Err(Refusal { code, message }.into())
    }

    /// The objects at `path`, which ends in `?` or `&`, as they were at one moment after this began.
    ///
    /// # Errors
    ///
    /// As [`Kubernetes::call`].
    pub(super) async fn list<T>(&self, path: &str) -> anyhow::Result<Vec<T>>
    where
        T: DeserializeOwned + Send + 'static,
    {
        let (mut objects, mut next) = (Vec::new(), String::new());
        for _ in 0..PAGES_MAX {
            let path = format!("{path}limit={PAGE_OBJECTS}&continue={next}");
            let answer = self.call("GET", &path, None).await?;
            // Megabytes: leases must not wait for it.
            let page = blocking(move || serde_json::from_slice(&answer));
            let Page::<T> { metadata, items } = page.await??;
            objects.extend(items);
            match metadata["continue"].as_str() {
                // It is made of what may stand in a URL.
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
