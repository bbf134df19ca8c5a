//! How requests are read, and in what words they are answered.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE};
use hyper::{Request, Response, StatusCode, Uri};
use percent_encoding::percent_decode_str;
use serde::Serialize;
use steading_base::blocking;

use super::Job;
use super::upload::Upload;

/// Largest request that is no upload, bytes.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// Read from the disk and written to it at once, bytes.
pub(super) const PIECE_BYTES: usize = 1 << 20;

/// Longest name of a block, bytes. Azure allows 64, in Base64.
const BLOCK_ID_BYTES_MAX: usize = 100;

/// How long a client may say nothing within a request.
const IDLE_MAX: Duration = Duration::from_secs(60);

pub(super) type Body = UnsyncBoxBody<Bytes, io::Error>;

/// Why a request is refused, in words that clients of Twirp understand. Always JSON: what is not
/// they take for a broken proxy, and ask again and again.
#[derive(Clone, Debug)]
pub(super) struct Refusal {
    pub(super) status: StatusCode,
    pub(super) code: &'static str,
    pub(super) message: String,
}

impl Refusal {
    pub(super) fn new(status: StatusCode, code: &'static str, message: &str) -> Self {
        Self { status, code, message: message.to_owned() }
    }

    pub(super) fn invalid(message: &str) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid_argument", message)
    }

    pub(super) fn unreadable(error: impl std::fmt::Display) -> Self {
        Self::invalid(&format!("cannot parse the request body: {error}"))
    }

    /// Worth another try.
    pub(super) fn unavailable(why: impl std::fmt::Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", &why.to_string())
    }

    /// No other try will do.
    pub(super) fn denied(why: &str) -> Self {
        Self::forbidden(&format!("cache write denied: {why}"))
    }

    pub(super) fn forbidden(message: &str) -> Self {
        Self::new(StatusCode::FORBIDDEN, "permission_denied", message)
    }

    /// Any other answer stops some clients for the rest of the build.
    pub(super) fn taken(message: &str) -> Self {
        Self::new(StatusCode::CONFLICT, "already_exists", message)
    }

    pub(super) fn not_found(what: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found", what)
    }
}

/// Does work that blocks. However it fails, the action may ask again.
pub(super) async fn on_disk<T: Send + 'static, E: std::fmt::Display + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Refusal> {
    blocking(work).await.map_err(Refusal::unavailable)?.map_err(Refusal::unavailable)
}

pub(super) fn open_upload(job: &Job, number: u64) -> Result<Arc<Upload>, Refusal> {
    let found = job.uploads.lock().get(&number).cloned();
    found
        .ok_or_else(|| Refusal::not_found("upload not found: it has finished or was never started"))
}

/// What the client calls us.
pub(super) fn origin(request: &Request<Incoming>) -> String {
    let host = request.headers().get("host").and_then(|host| host.to_str().ok());
    format!("http://{}", host.unwrap_or_default())
}

/// A part of the query.
pub(super) fn parameter(uri: &Uri, name: &str) -> Option<String> {
    within(uri.query().unwrap_or_default(), name)
}

/// Some clients write a space as `+`.
pub(super) fn audience(uri: &Uri) -> Option<String> {
    within(&uri.query().unwrap_or_default().replace('+', "%20"), "audience")
}

/// A `+` stays: ids of blocks are base64.
fn within(query: &str, name: &str) -> Option<String> {
    let parts = query.split('&');
    let value = parts.filter_map(|part| part.split_once('=')).find(|(key, _)| *key == name)?.1;
    Some(percent_decode_str(value).decode_utf8_lossy().into_owned())
}

/// The body of a request that is no upload.
pub(super) async fn whole(request: Request<Incoming>) -> Result<Bytes, Refusal> {
    let body = steading_cas::read_whole(request.into_body(), REQUEST_BYTES_MAX);
    let body = tokio::time::timeout(IDLE_MAX, body).await;
    let body =
        body.map_err(|_| Refusal::invalid("timed out after 60s while reading the request body"))?;
    body.map(Bytes::from).ok_or_else(|| {
        Refusal::invalid(&format!(
            "the request body is incomplete or exceeds {REQUEST_BYTES_MAX} bytes"
        ))
    })
}

pub(super) fn json(status: StatusCode, message: &impl Serialize) -> Response<Body> {
    let bytes = serde_json::to_vec(message).unwrap_or_default();
    reply(status, "application/json", bytes.into())
}

pub(super) fn reply(status: StatusCode, kind: &str, bytes: Bytes) -> Response<Body> {
    let length = bytes.len();
    let body = Full::new(bytes).map_err(|never| match never {}).boxed_unsync();
    answer(
        status,
        &[(CONTENT_TYPE.as_str(), kind), (CONTENT_LENGTH.as_str(), &length.to_string())],
        body,
    )
}

pub(super) fn answer(status: StatusCode, headers: &[(&str, &str)], body: Body) -> Response<Body> {
    let mut response = Response::builder()
        .status(status)
        // Without it some clients end.
        .header("x-ms-request-id", "0");
    for (name, value) in headers {
        response = response.header(*name, *value);
    }
    response.body(body).unwrap_or_else(|_| Response::new(Body::default()))
}

/// Takes the body of a request as a block. `length`: where the body itself does not say it.
pub(super) async fn take(
    upload: &Arc<Upload>,
    id: &str,
    length: Option<u64>,
    request: Request<Incoming>,
) -> Result<(), Refusal> {
    if id.len() > BLOCK_ID_BYTES_MAX {
        let message =
            format!("the block ID is {} bytes long; the limit is {BLOCK_ID_BYTES_MAX}", id.len());
        return Err(Refusal::invalid(&message));
    }
    let length = request.body().size_hint().exact().or(length);
    let length = length.ok_or_else(|| Refusal::invalid("missing `Content-Length` header"))?;
    let mut block = upload.begin(length).map_err(|error| Refusal::invalid(&error.to_string()))?;
    let mut body = request.into_body().into_data_stream();
    let mut piece = Vec::with_capacity(PIECE_BYTES.min(length as usize));
    loop {
        let next = tokio::time::timeout(IDLE_MAX, body.next()).await;
        let next =
            next.map_err(|_| Refusal::unavailable("upload timed out: no data received for 60s"))?;
        let next = next.transpose().map_err(Refusal::unavailable)?;
        let is_last = next.is_none();
        piece.extend_from_slice(&next.unwrap_or_default());
        if piece.len() >= PIECE_BYTES || is_last {
            let (to, mut at, bytes) = (Arc::clone(upload), block, std::mem::take(&mut piece));
            let write = move || to.write(&mut at, &bytes).map(|()| (at, bytes));
            (block, piece) = on_disk(write).await?;
            piece.clear();
        }
        if is_last {
            upload.end(&block, id);
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plus_is_a_space_in_an_audience_and_itself_in_the_id_of_a_block() {
        let uri = Uri::from_static("/token?audience=a+b%2Bc&blockid=a+b");
        assert_eq!(audience(&uri).as_deref(), Some("a b+c"));
        assert_eq!(parameter(&uri, "blockid").as_deref(), Some("a+b"));
    }
}
