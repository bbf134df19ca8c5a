//! Receives forge webhooks at `POST /hooks/PROJECT`. The body is not parsed until its signature has
//! been verified.

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hmac;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use http_body_util::BodyExt as _;
use serde_json::Value;
use steading_base::blocking;
use steading_model::limits::{EVENT_BYTES_MAX, truncate_utf8};
use steading_model::{Digest, DigestFunction};
use steading_proto::v1;
use steading_proto::v1::events_client::EventsClient;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Code;

use super::{BODY_TIMEOUT, FORM_TYPE, WEB_SERVER_IDENTITY, WebServer, call, header_text, plain};

/// How long a webhook waits for a leader to be elected. Gitea waits five seconds for a response,
/// and GitHub ten.
const ELECTION_WAIT: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(100);

const NO_LEADER: &str = "the cluster has no leader; the farm will poll for missed changes";

/// Maximum size of a body, in bytes. GitHub sends nothing larger.
const BYTES_MAX: usize = 25 << 20;

/// Bodies larger than this many bytes need one of `LARGE_BODIES_MAX` permits. A client that holds
/// all permits cannot block webhooks of normal size.
const SMALL_BYTES_MAX: usize = 128 << 10;
pub(super) const LARGE_BODIES_MAX: usize = 4;

/// The fields that are emptied, in this order, until an oversized payload fits.
const DROPPABLE_FIELDS: [&str; 6] = [
    "/commits",
    "/head_commit/added",
    "/head_commit/modified",
    "/head_commit/removed",
    "/head_commit/message",
    "/pull_request/body",
];

pub(super) async fn receive(
    State(server): State<Arc<WebServer>>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let project = uri.path().strip_prefix("/hooks/").unwrap_or_default();
    let not_found =
        || plain(StatusCode::NOT_FOUND, "project not found, or the webhook signature is invalid");
    let text = |name| header_text(&headers, name);
    // All three forges send GitHub's headers.
    let signature =
        text("x-hub-signature-256").strip_prefix("sha256=").and_then(|it| hex::decode(it).ok());
    let (Some(signature), Ok(Some(body))) =
        (signature, tokio::time::timeout(BODY_TIMEOUT, server.body(body)).await)
    else {
        return not_found();
    };
    let began = tokio::time::Instant::now();
    // Catch up with the leader first, because the repository may have been connected only
    // moments ago.
    let is_current = server.events.replica.read_barrier_anywhere().await.is_ok();
    let (keys, is_form) = (server.keys(project), text("content-type").starts_with(FORM_TYPE));
    let Ok(Some(((repository, repository_id), payload, digest))) =
        blocking(move || verify_and_parse(&keys, &signature, is_form, body)).await
    else {
        return match is_current {
            true => not_found(),
            false => plain(StatusCode::SERVICE_UNAVAILABLE, NO_LEADER),
        };
    };
    let Some(payload) = payload else {
        return plain(
            StatusCode::ACCEPTED,
            "ignored: the payload is not a JSON object, or is too large even without its \
                 commits",
        );
    };
    let (kind, body_digest) =
        (truncate_utf8(text("x-github-event"), 64).to_owned(), digest.to_string());
    let request = v1::DeliverRequest {
        repository,
        repository_id,
        kind,
        payload: payload.into(),
        body_digest,
    };
    // Retry during an election, because forges do not redeliver a failed webhook. The body's
    // digest makes a repeated delivery idempotent.
    let delivered = loop {
        match EventsClient::new(server.channel.clone())
            .deliver(call(WEB_SERVER_IDENTITY, request.clone()))
            .await
        {
            Err(status)
                if status.code() == Code::Unavailable && began.elapsed() < ELECTION_WAIT =>
            {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            delivered => break delivered,
        }
    };
    match delivered {
        Ok(answer) => plain(StatusCode::ACCEPTED, &answer.into_inner().said),
        Err(status) if matches!(status.code(), Code::InvalidArgument | Code::NotFound) => {
            plain(StatusCode::ACCEPTED, status.message())
        }
        Err(status) => plain(StatusCode::SERVICE_UNAVAILABLE, status.message()),
    }
}

impl WebServer {
    /// Reads the request body. Returns `None` if it is incomplete or too large.
    async fn body(&self, mut body: Body) -> Option<(Vec<u8>, Option<OwnedSemaphorePermit>)> {
        let (mut bytes, mut permit) = (Vec::new(), None);
        while let Some(frame) = body.frame().await {
            bytes.extend_from_slice(&frame.ok()?.into_data().unwrap_or_default());
            if bytes.len() > BYTES_MAX {
                return None;
            }
            if bytes.len() > SMALL_BYTES_MAX && permit.is_none() {
                permit = Some(Arc::clone(&self.large_webhook_permits).acquire_owned().await.ok()?);
            }
        }
        Some((bytes, permit))
    }

    /// The webhook signing key of each of the project's repositories, with the repository's name
    /// and ID.
    fn keys(&self, project: &str) -> Vec<((String, u64), hmac::Key)> {
        let state = self.events.replica.view();
        let its =
            state.repositories().filter(|(_, it)| it.definition.project.name.as_str() == project);
        let key = |(name, it): (&str, &steading_core::Repository)| {
            let secret = self.events.secrets(&state, &it.definition)?.hook;
            Some((
                (name.to_owned(), it.definition.id),
                hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()),
            ))
        };
        its.filter_map(key).collect()
    }
}

/// Verifies the signature and parses the body. Returns the matching key's repository, the payload
/// and the body's digest. CPU-intensive.
fn verify_and_parse<T: Clone>(
    keys: &[(T, hmac::Key)],
    signature: &[u8],
    is_form: bool,
    (body, _permit): (Vec<u8>, Option<OwnedSemaphorePermit>),
) -> Option<(T, Option<String>, Digest)> {
    if keys.is_empty() {
        // Compute a dummy signature, so that the response time does not reveal whether the project
        // exists.
        std::hint::black_box(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b""), &body));
    }
    let (repository, _) =
        keys.iter().find(|(_, key)| hmac::verify(key, &body, signature).is_ok())?;
    // A webhook created manually on GitHub is form-encoded by default.
    let field = is_form
        .then(|| form_urlencoded::parse(&body).find(|(name, _)| name == "payload"))
        .flatten();
    let json = field.as_ref().map_or(&body[..], |(_, json)| json.as_bytes());
    let payload =
        serde_json::from_slice(json).ok().filter(Value::is_object).and_then(within_bounds);
    Some((
        repository.clone(),
        payload,
        steading_cas::hash::digest_of(DigestFunction::Blake3, &body),
    ))
}

fn within_bounds(mut payload: Value) -> Option<String> {
    let mut spared = DROPPABLE_FIELDS.iter();
    loop {
        let text = payload.to_string();
        if text.len() <= EVENT_BYTES_MAX {
            return Some(text);
        }
        if let Some(part) = payload.pointer_mut(spared.next()?) {
            *part = if part.is_array() { Value::Array(Vec::new()) } else { "".into() };
        }
    }
}
