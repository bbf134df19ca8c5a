//! Forwards artifact requests to the Git forge (GitHub, Forgejo or Gitea) whose CI system
//! dispatched the job.
//!
//! Such a job keeps its caches on the farm and its artifacts on the forge, but its actions use one
//! URL and one token for both. The runtime API therefore also accepts the token that the forge
//! issued for the job.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::response::{IntoResponse as _, Response};
use steading_proto::forge::{Method, Url, request, send};

use super::RuntimeApiAccess;
use super::http_helpers::{ApiError, read_body};

/// Name of the job secret that holds the token for the forge's artifact API. A workflow cannot
/// define a secret with this name.
pub(crate) const FORGE_TOKEN: &str = "steading.artifacts";

/// Maximum number of concurrently forwarded calls per job. Calls and response sizes are limited
/// because an untrusted job chooses the upstream server.
pub(super) const CALLS_MAX: usize = 4;
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The forge that stores a job's artifacts.
#[derive(Clone, Debug)]
pub(super) struct Forge {
    pub(super) token: blake3::Hash,
    /// Base URL, without a trailing slash.
    server: String,
}

impl RuntimeApiAccess {
    /// Forwards the job's artifact calls to GitHub's results service at the URL `results`. `token`
    /// is the runtime token that GitHub's runner gave to the job's actions. Returns the environment
    /// variables that point those actions to this server.
    ///
    /// Both arguments come from the job and are untrusted, so only the origin of the URL is used.
    pub(crate) fn proxy_for_github(&self, token: &str, results: &str) -> Vec<(String, String)> {
        let url =
            results.parse::<Url>().ok().filter(|url| ["https", "http"].contains(&url.scheme()));
        let Some(origin) =
            url.map(|url| url.origin().ascii_serialization()).filter(|_| !token.is_empty())
        else {
            return Vec::new();
        };
        // Never forward to this server itself. A child process of an action may repeat this call
        // with the overridden URL.
        if origin != format!("http://{}", self.address) {
            self.set_upstream(token, origin);
        }
        let is_of_caches = |name: &str| {
            name.contains("RESULTS") || name.ends_with("CACHE_URL") || name.ends_with("V2")
        };
        self.variables().into_iter().filter(|(name, _)| is_of_caches(name)).collect()
    }

    /// Makes this server a proxy for the artifact API of Forgejo or Gitea at `server`. Returns all
    /// the environment variables that actions need.
    pub(crate) fn proxy_for_forge(&self, token: &str, server: &str) -> Vec<(String, String)> {
        self.set_upstream(token, server.to_owned());
        let variable = |(name, value): (String, String)| match name.as_str() {
            "ACTIONS_RUNTIME_URL" => (name, format!("{server}/api/actions_pipeline/")),
            "ACTIONS_RUNTIME_TOKEN" => (name, token.to_owned()),
            _ => (name, value),
        };
        self.variables().map(variable).into()
    }

    fn set_upstream(&self, token: &str, server: String) {
        *self.job.forge.lock() = Some(Forge { token: blake3::hash(token.as_bytes()), server });
    }
}

impl Forge {
    /// Forwards an `ArtifactService` call to the forge. The client transfers the artifact data
    /// directly, using the URLs in the response.
    pub(super) async fn forward(
        &self,
        method: &str,
        incoming: Request,
    ) -> Result<Response, ApiError> {
        if !method.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Err(ApiError::not_found(method));
        }
        let mut call = request(Method::POST, &format!("{}{}", self.server, incoming.uri().path()))
            .map_err(ApiError::unavailable)?;
        let kind = incoming.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
        let kind = kind.unwrap_or("application/json").to_owned();
        if let Some(token) = incoming.headers().get(AUTHORIZATION) {
            call = call.header(AUTHORIZATION, token);
        }
        let body = read_body(incoming.into_body()).await?;
        let answer = send(call.header(CONTENT_TYPE, &kind).body(body))
            .await
            .map_err(ApiError::unavailable)?;
        if answer.body.len() > RESPONSE_BYTES_MAX {
            return Err(ApiError::invalid(&format!(
                "the forge's response exceeds {RESPONSE_BYTES_MAX} bytes"
            )));
        }
        let status = StatusCode::from_u16(answer.status).unwrap_or(StatusCode::BAD_GATEWAY);
        let kind = if status.is_success() { kind.as_str() } else { "application/json" };
        Ok((status, [(CONTENT_TYPE, kind)], answer.body).into_response())
    }
}
