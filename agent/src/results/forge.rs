//! Jobs of a forge's CI have their caches here and their artifacts there, and their actions know one address and
//! one token for both: so the service knows such a job by the forge's token too, and passes artifacts on.

use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::{Request, Response, StatusCode};
use steading_proto::forge::{Method, Url, request, send};

use super::Admission;
use super::answer::{self, Body, Refusal};

/// What a job's secrets call the token for its forge's artifacts. No workflow can name one so.
pub(crate) const FORGE_TOKEN: &str = "steading.artifacts";

/// Calls of one job that are passed on at once, and the largest answer, bytes: the job chooses who answers.
pub(super) const CALLS_MAX: usize = 4;
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// Where a job's artifacts are.
#[derive(Clone, Debug)]
pub(super) struct Forge {
    pub(super) token: blake3::Hash,
    /// Without a slash at its end.
    server: String,
}

impl Admission {
    /// Stands in for the service at `results`, for actions that GitHub's runner gave `token`. Answers what they
    /// need besides what they have. Both are the job's word, so nothing but an origin is taken of the address.
    pub(crate) fn stand_in(&self, token: &str, results: &str) -> Vec<(String, String)> {
        let url =
            results.parse::<Url>().ok().filter(|url| ["https", "http"].contains(&url.scheme()));
        let Some(origin) =
            url.map(|url| url.origin().ascii_serialization()).filter(|_| !token.is_empty())
        else {
            return Vec::new();
        };
        // What an action starts may ask again.
        if origin != format!("http://{}", self.address) {
            self.pass_on(token, origin);
        }
        let is_of_caches = |name: &str| {
            name.contains("RESULTS") || name.ends_with("CACHE_URL") || name.ends_with("V2")
        };
        self.variables().into_iter().filter(|(name, _)| is_of_caches(name)).collect()
    }

    /// Likewise for Forgejo or Gitea at `server`: all that actions need.
    pub(crate) fn variables_at(&self, token: &str, server: &str) -> Vec<(String, String)> {
        self.pass_on(token, server.to_owned());
        let variable = |(name, value): (String, String)| match name.as_str() {
            "ACTIONS_RUNTIME_URL" => (name, format!("{server}/api/actions_pipeline/")),
            "ACTIONS_RUNTIME_TOKEN" => (name, token.to_owned()),
            _ => (name, value),
        };
        self.variables().map(variable).into()
    }

    fn pass_on(&self, token: &str, server: String) {
        *self.job.forge.lock() = Some(Forge { token: blake3::hash(token.as_bytes()), server });
    }
}

impl Forge {
    /// Passes a call about artifacts on. Their bytes go straight to the addresses in its answer.
    pub(super) async fn ask(
        &self,
        method: &str,
        asked: Request<Incoming>,
    ) -> Result<Response<Body>, Refusal> {
        if !method.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Err(Refusal::not_found(method));
        }
        let mut call = request(Method::POST, &format!("{}{}", self.server, asked.uri().path()))
            .map_err(Refusal::unavailable)?;
        let kind = asked.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
        let kind = kind.unwrap_or("application/json").to_owned();
        if let Some(token) = asked.headers().get(AUTHORIZATION) {
            call = call.header(AUTHORIZATION, token);
        }
        let answer = send(call.header(CONTENT_TYPE, &kind).body(answer::whole(asked).await?))
            .await
            .map_err(Refusal::unavailable)?;
        if answer.body.len() > ANSWER_BYTES_MAX {
            return Err(Refusal::invalid(&format!(
                "the forge's response exceeds {ANSWER_BYTES_MAX} bytes"
            )));
        }
        let status = StatusCode::from_u16(answer.status).unwrap_or(StatusCode::BAD_GATEWAY);
        Ok(answer::reply(
            status,
            if status.is_success() { &kind } else { "application/json" },
            answer.body.into(),
        ))
    }
}
