//! Serves OIDC tokens to jobs with `id-token: write`. The coordinator issues each token and
//! determines its claims.

use std::sync::atomic::{AtomicU64, Ordering};

use axum::Json;
use axum::http::Uri;
use serde_json::{Value, json};
use steading_proto::v1;
use steading_proto::v1::oidc_client::OidcClient;

use super::caches::COORDINATOR_RETRY_PERIOD;
use super::caller::{Caller, OidcCaller};
use super::http_helpers::{ApiError, audience};
use super::{RegisteredJob, RuntimeApiAccess, secret};
use crate::cluster::connect::is_transient;
use crate::mask::Secrets;

pub(super) const PATH: &str = "/id-token";

/// Maximum number of OIDC tokens per job. Each token is masked, and the number of masks is limited.
const TOKENS_MAX: u64 = 100;

/// Number of bytes masked at the end of a token's signature. The token is useless without these
/// roughly 180 bits. Masking whole signatures in every encoding would exhaust the job's mask limit
/// after a few dozen tokens.
const MASKED_BYTES: usize = 31;

/// A job's permission to request OIDC tokens.
#[derive(Debug)]
pub(super) struct OidcAccess {
    /// Hash of the bearer token for OIDC requests. The cache token is not reused for this, because
    /// build tools expose it to the code that they build.
    token: blake3::Hash,
    masks: Secrets,
    issued_count: AtomicU64,
}

impl RuntimeApiAccess {
    /// Enables OIDC token requests for the job, and returns the environment variables that steps
    /// need for them.
    ///
    /// # Errors
    ///
    /// Fails if requests are already enabled, or if the request token cannot be generated or
    /// masked.
    pub(crate) fn enable_oidc(&self, masks: &Secrets) -> anyhow::Result<Vec<(String, String)>> {
        let token = secret()?;
        masks.add_generated(&token)?;
        let hash = blake3::hash(token.as_bytes());
        let oidc =
            OidcAccess { token: hash, masks: masks.clone(), issued_count: AtomicU64::new(0) };
        anyhow::ensure!(
            self.job.oidc.set(oidc).is_ok(),
            "OIDC token requests are already enabled for this job"
        );
        // The URL needs a query string, because clients append `&audience=`.
        let url = format!("http://{}{PATH}?api-version=2.0", self.address);
        Ok(vec![
            ("ACTIONS_ID_TOKEN_REQUEST_URL".to_owned(), url),
            ("ACTIONS_ID_TOKEN_REQUEST_TOKEN".to_owned(), token),
        ])
    }
}

impl RegisteredJob {
    pub(super) fn has_oidc_request_token(&self, token: &str) -> bool {
        self.oidc.get().is_some_and(|oidc| oidc.token == blake3::hash(token.as_bytes()))
    }
}

pub(super) async fn issue(
    OidcCaller(Caller { api, job, .. }): OidcCaller,
    uri: Uri,
) -> Result<Json<Value>, ApiError> {
    let oidc = job.oidc.get().filter(|oidc| oidc.issued_count.load(Ordering::Relaxed) < TOKENS_MAX);
    let too_many =
        || ApiError::forbidden(&format!("a job can request at most {TOKENS_MAX} OIDC tokens"));
    let oidc = oidc.ok_or_else(too_many)?;
    let request = v1::IssueIdTokenRequest {
        lease: Some(job.lease),
        audience: audience(&uri).unwrap_or_default(),
    };
    let agents = &api.0.agents;
    let issued = agents.call_for(COORDINATOR_RETRY_PERIOD, &request, async |_, request| {
        OidcClient::new(agents.cluster().clone()).issue_id_token(request).await
    });
    let token = match issued.await {
        Ok(issued) => issued.token,
        Err(status) if is_transient(&status) => {
            return Err(ApiError::unavailable(status.message()));
        }
        Err(status) => return Err(ApiError::forbidden(status.message())),
    };
    if oidc.issued_count.fetch_add(1, Ordering::Relaxed) >= TOKENS_MAX {
        return Err(too_many());
    }
    let end = token.get(token.len().saturating_sub(MASKED_BYTES)..).unwrap_or(&token);
    oidc.masks.add_generated(end).map_err(|error| ApiError::forbidden(&error.to_string()))?;
    Ok(Json(json!({"value": token})))
}
