//! Extractors that authenticate a request as coming from a running job. Every handler takes one as
//! its first argument, so nothing else about a request is examined before its credentials.

use std::sync::{Arc, OnceLock, Weak};

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, HOST, HeaderName, USER_AGENT};
use axum::http::request::Parts;

use super::http_helpers::{ApiError, parameter};
use super::{Inner, RegisteredJob, RuntimeApi};

/// A job that presented its runtime token or its forge's token.
pub(super) struct Caller {
    pub(super) api: RuntimeApi,
    pub(super) job: Arc<RegisteredJob>,
    /// The server's address as the client sees it.
    host: String,
    /// Whether the client is the `@actions/cache` library.
    is_cache_toolkit: bool,
}

/// A job that presented one of its signed URLs.
pub(super) struct SignedCaller(pub(super) Caller);

/// A job that presented its token for OIDC requests.
pub(super) struct OidcCaller(pub(super) Caller);

/// A request extension that attributes the connection to a job. The first authenticated request
/// stores the hash of its job's token here.
pub(super) type ConnectionOwner = Arc<OnceLock<blake3::Hash>>;

impl Caller {
    /// Turns a path on this server into a URL that is signed with the job's secret.
    pub(super) fn signed_url(&self, path: &str) -> String {
        format!("http://{}/{path}?sig={}", self.host, self.job.secret)
    }

    /// Returns the version under which the client's cache entries are stored.
    ///
    /// `@actions/cache` names files relative to the workspace. If the job sees its real paths, as
    /// in a container, an entry from a workspace at another depth would be extracted to the wrong
    /// directory. Such jobs therefore share entries only with jobs that have the same depth.
    pub(super) fn cache_version(&self, version: String) -> String {
        match self.job.workspace_depth.get().filter(|_| self.is_cache_toolkit) {
            Some(depth) => blake3::hash(format!("{version}|{depth}").as_bytes()).to_string(),
            None => version,
        }
    }
}

impl FromRequestParts<Weak<Inner>> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Weak<Inner>) -> Result<Self, ApiError> {
        authenticate(parts, api, |api| api.by_token(bearer_token(parts)))
    }
}

impl FromRequestParts<Weak<Inner>> for SignedCaller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Weak<Inner>) -> Result<Self, ApiError> {
        let secret = parameter(&parts.uri, "sig").unwrap_or_default();
        authenticate(parts, api, |api| api.by_secret(&secret)).map(Self)
    }
}

impl FromRequestParts<Weak<Inner>> for OidcCaller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Weak<Inner>) -> Result<Self, ApiError> {
        let token = bearer_token(parts);
        authenticate(parts, api, |api| api.job(|job| job.has_oidc_request_token(token))).map(Self)
    }
}

fn authenticate(
    parts: &Parts,
    api: &Weak<Inner>,
    find_job: impl FnOnce(&RuntimeApi) -> Option<Arc<RegisteredJob>>,
) -> Result<Caller, ApiError> {
    let api = api.upgrade().map(RuntimeApi);
    let api = api.ok_or_else(|| ApiError::unavailable("the agent is shutting down"))?;
    let job = find_job(&api).ok_or_else(|| {
        let message = "the token does not belong to a job that is running on this agent";
        ApiError::new(StatusCode::UNAUTHORIZED, "unauthenticated", message)
    })?;
    if let Some(owner) = parts.extensions.get::<ConnectionOwner>() {
        let _ = owner.set(job.token);
    }
    let is_cache_toolkit =
        header(parts, USER_AGENT).trim_start_matches('@').starts_with("actions/cache");
    Ok(Caller { api, job, host: header(parts, HOST).to_owned(), is_cache_toolkit })
}

fn bearer_token(parts: &Parts) -> &str {
    header(parts, AUTHORIZATION).split_once(' ').map_or("", |(_, token)| token.trim())
}

fn header(parts: &Parts, name: HeaderName) -> &str {
    parts.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}
