//! Identity tokens, for jobs with `id-token: write`. What one says the coordinator decides.

use std::sync::atomic::{AtomicU64, Ordering};

use hyper::{Response, StatusCode};
use serde_json::json;
use steading_proto::v1;
use steading_proto::v1::oidc_client::OidcClient;

use super::answer::{self, Body, Refusal};
use super::caches::AWAY_MAX;
use super::{Admission, Job, Results, secret};
use crate::connect::is_transient;
use crate::mask::Secrets;

pub(super) const PATH: &str = "/id-token";

/// Tokens that one job may ask for. Each is masked, and masks are bounded.
const TOKENS_MAX: u64 = 100;

/// The end of a token's signature that is masked, bytes: some 180 bits, without which the rest is of no
/// use. All spellings of whole signatures would use up a job's masks after some dozens.
const MASKED_BYTES: usize = 31;

/// A job's right to ask for them.
#[derive(Debug)]
pub(super) struct Asker {
    /// Of what it asks with. Not the token for caches, which tools hand on to what they build.
    token: blake3::Hash,
    masks: Secrets,
    given: AtomicU64,
}

impl Admission {
    /// Lets the job ask, once. The variables by which its steps do.
    ///
    /// # Errors
    ///
    /// No secret can be made, or masked.
    pub(crate) fn let_ask_for_identity(
        &self,
        masks: &Secrets,
    ) -> anyhow::Result<Vec<(String, String)>> {
        let token = secret()?;
        masks.add_new(&token)?;
        let hash = blake3::hash(token.as_bytes());
        let asker = Asker { token: hash, masks: masks.clone(), given: AtomicU64::new(0) };
        anyhow::ensure!(
            self.job.asker.set(asker).is_ok(),
            "OIDC token requests are already enabled for this job"
        );
        // With a query: clients append `&audience=`.
        let url = format!("http://{}{PATH}?api-version=2.0", self.address);
        Ok(vec![
            ("ACTIONS_ID_TOKEN_REQUEST_URL".to_owned(), url),
            ("ACTIONS_ID_TOKEN_REQUEST_TOKEN".to_owned(), token),
        ])
    }
}

impl Job {
    pub(super) fn asks_with(&self, token: &str) -> bool {
        self.asker.get().is_some_and(|asker| asker.token == blake3::hash(token.as_bytes()))
    }
}

pub(super) async fn answer(
    results: &Results,
    job: &Job,
    audience: Option<String>,
) -> Result<Response<Body>, Refusal> {
    let asker = job.asker.get().filter(|asker| asker.given.load(Ordering::Relaxed) < TOKENS_MAX);
    let too_many =
        || Refusal::forbidden(&format!("a job can request at most {TOKENS_MAX} OIDC tokens"));
    let asker = asker.ok_or_else(too_many)?;
    let request =
        v1::IssueIdTokenRequest { lease: Some(job.lease), audience: audience.unwrap_or_default() };
    let agents = &results.0.agents;
    let issued = agents.call_for(AWAY_MAX, &request, async |_, request| {
        OidcClient::new(agents.cluster().clone()).issue_id_token(request).await
    });
    let token = match issued.await {
        Ok(issued) => issued.token,
        Err(status) if is_transient(&status) => {
            return Err(Refusal::unavailable(status.message()));
        }
        Err(status) => return Err(Refusal::forbidden(status.message())),
    };
    if asker.given.fetch_add(1, Ordering::Relaxed) >= TOKENS_MAX {
        return Err(too_many());
    }
    let end = token.get(token.len().saturating_sub(MASKED_BYTES)..).unwrap_or(&token);
    asker.masks.add_new(end).map_err(|error| Refusal::forbidden(&error.to_string()))?;
    Ok(answer::json(StatusCode::OK, &json!({"value": token})))
}
