//! A minimal Kubernetes API client for pools: JSON over HTTP/2, as a service account.
//!
//! Pools make only a few kinds of calls, so the client uses reqwest directly. The `kube` crate
//! would add the types of the whole Kubernetes API to the build. Putting `kube` behind a Cargo
//! feature would leave code that CI does not compile.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use parking_lot::Mutex;
use reqwest::redirect::Policy;
use reqwest::{Body, Certificate, Client, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use steading_base::blocking;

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
    authority: String,
    account: PathBuf,
    /// The HTTP client, and the content of `ca.crt` that it was built with.
    client: Arc<Mutex<Option<(String, Client)>>>,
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
        Ok(Self { authority, account, client: Arc::default() })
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
        let request = self
            .client()
            .await?
            .request(method.parse()?, format!("https://{}{path}", self.authority))
            .bearer_auth(token.trim())
            .header("accept", "application/json")
            .header("content-type", format!("application/{kind}"))
            .body(body.map(Value::to_string).unwrap_or_default());
        let call = async {
            let response = request.send().await.map_err(|error| match error.is_connect() {
                true => anyhow!(error.without_url())
                    .context(format!("cannot connect to {}", self.authority)),
                false => anyhow!(error.without_url()),
            })?;
            let code = response.status();
            let body = Limited::new(Body::from(response), RESPONSE_BYTES_MAX).collect().await;
            anyhow::Ok((code, body.map_err(|error| anyhow!(error))?.to_bytes()))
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

    /// Returns a client that trusts only the current `ca.crt`, which the kubelet may replace. The
    /// client ignores proxy variables and does not follow redirects.
    async fn client(&self) -> anyhow::Result<Client> {
        let ca = read(&self.account.join("ca.crt")).await?;
        let mut cached = self.client.lock();
        if let Some((_, client)) = cached.as_ref().filter(|(trusted, _)| *trusted == ca) {
            return Ok(client.clone());
        }
        let client = Client::builder()
            .tls_certs_only(Certificate::from_pem_bundle(ca.as_bytes())?)
            .no_proxy()
            .redirect(Policy::none())
            .user_agent("steading")
            .connect_timeout(CONNECTION_TIMEOUT)
            .http2_prior_knowledge()
            .http2_keep_alive_interval(CONNECTION_TIMEOUT)
            .http2_keep_alive_timeout(CONNECTION_TIMEOUT)
            .build()?;
        *cached = Some((ca, client.clone()));
        Ok(client)
    }
}

#[derive(Deserialize)]
struct Page<T> {
    metadata: Value,
    items: Vec<T>,
}

async fn read(path: &Path) -> anyhow::Result<String> {
    tokio::fs::read_to_string(path)
        .await
        .with_context(|| format!("cannot read `{}`", path.display()))
}
