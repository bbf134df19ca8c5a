//! HTTP helpers for the runtime API: reading requests, and Twirp errors.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, HttpBody as _};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::StreamExt as _;
use percent_encoding::percent_decode_str;
use steading_base::blocking;

use super::RegisteredJob;
use super::upload::Upload;

/// Maximum size in bytes of a request body other than an upload.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// Buffer size for disk reads and writes, in bytes.
pub(super) const PIECE_BYTES: usize = 1 << 20;

/// Maximum length of a block ID, in bytes. Azure allows 64 bytes before base64 encoding.
const BLOCK_ID_BYTES_MAX: usize = 100;

/// Timeout for a client that stalls while sending a request body.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// An error response in Twirp's format. The body is always JSON, because clients treat anything
/// else as a proxy failure and keep retrying.
#[derive(Clone, Debug)]
pub(super) struct ApiError {
    status: StatusCode,
    code: &'static str,
    message: String,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, code: &'static str, message: &str) -> Self {
        Self { status, code, message: message.to_owned() }
    }

    pub(super) fn invalid(message: &str) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid_argument", message)
    }

    pub(super) fn unreadable(error: impl std::fmt::Display) -> Self {
        Self::invalid(&format!("cannot parse the request body: {error}"))
    }

    /// A transient error that the client may retry.
    pub(super) fn unavailable(why: impl std::fmt::Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", &why.to_string())
    }

    /// A permanent refusal to write to the cache.
    pub(super) fn denied(why: &str) -> Self {
        Self::forbidden(&format!("cache write denied: {why}"))
    }

    pub(super) fn forbidden(message: &str) -> Self {
        Self::new(StatusCode::FORBIDDEN, "permission_denied", message)
    }

    /// A conflict with an existing entry. With any status other than 409, some clients would stop
    /// using the cache for the rest of the build.
    pub(super) fn already_exists(message: &str) -> Self {
        Self::new(StatusCode::CONFLICT, "already_exists", message)
    }

    pub(super) fn not_found(what: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found", what)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        tracing::debug!(refusal = ?self, "rejected a request from an action");
        let error = serde_json::json!({"code": self.code, "msg": self.message});
        (self.status, Json(error)).into_response()
    }
}

/// Runs blocking disk I/O on a worker thread. Every failure is reported as retryable.
pub(super) async fn on_disk<T: Send + 'static, E: std::fmt::Display + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, ApiError> {
    blocking(work).await.map_err(ApiError::unavailable)?.map_err(ApiError::unavailable)
}

pub(super) fn open_upload(job: &RegisteredJob, number: u64) -> Result<Arc<Upload>, ApiError> {
    let found = job.uploads.lock().get(&number).cloned();
    found.ok_or_else(|| {
        ApiError::not_found("upload not found: it has finished or was never started")
    })
}

/// Returns the decoded value of a query parameter.
pub(super) fn parameter(uri: &Uri, name: &str) -> Option<String> {
    query_value(uri.query().unwrap_or_default(), name)
}

/// Returns the `audience` query parameter. Some clients encode a space in it as `+`.
pub(super) fn audience(uri: &Uri) -> Option<String> {
    query_value(&uri.query().unwrap_or_default().replace('+', "%20"), "audience")
}

/// Finds and percent-decodes a query parameter. A `+` is preserved, because block IDs are base64.
fn query_value(query: &str, name: &str) -> Option<String> {
    let parts = query.split('&');
    let value = parts.filter_map(|part| part.split_once('=')).find(|(key, _)| *key == name)?.1;
    Some(percent_decode_str(value).decode_utf8_lossy().into_owned())
}

/// Reads the whole body of a request that is not an upload.
pub(super) async fn read_body(body: Body) -> Result<Bytes, ApiError> {
    let body = steading_cas::read_small_body(body, REQUEST_BYTES_MAX);
    let body = tokio::time::timeout(IDLE_TIMEOUT, body).await;
    let body =
        body.map_err(|_| ApiError::invalid("timed out after 60s while reading the request body"))?;
    body.map(Bytes::from).ok_or_else(|| {
        ApiError::invalid(&format!(
            "the request body is incomplete or exceeds {REQUEST_BYTES_MAX} bytes"
        ))
    })
}

/// Writes the request body into `upload` as the block `id`. `length` is used if the request does
/// not declare the length of its body.
pub(super) async fn receive_block(
    upload: &Arc<Upload>,
    id: &str,
    length: Option<u64>,
    body: Body,
) -> Result<(), ApiError> {
    if id.len() > BLOCK_ID_BYTES_MAX {
        let message =
            format!("the block ID is {} bytes long; the limit is {BLOCK_ID_BYTES_MAX}", id.len());
        return Err(ApiError::invalid(&message));
    }
    let length = body.size_hint().exact().or(length);
    let length = length.ok_or_else(|| ApiError::invalid("missing `Content-Length` header"))?;
    let mut block = upload.begin(length).map_err(|error| ApiError::invalid(&error.to_string()))?;
    let mut body = body.into_data_stream();
    let mut piece = Vec::with_capacity(PIECE_BYTES.min(length as usize));
    loop {
        let next = tokio::time::timeout(IDLE_TIMEOUT, body.next()).await;
        let next =
            next.map_err(|_| ApiError::unavailable("upload timed out: no data received for 60s"))?;
        let next = next.transpose().map_err(ApiError::unavailable)?;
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
    fn plus_decodes_to_a_space_in_audiences_but_not_block_ids() {
        let uri = Uri::from_static("/token?audience=a+b%2Bc&blockid=a+b");
        assert_eq!(audience(&uri).as_deref(), Some("a b+c"));
        assert_eq!(parameter(&uri, "blockid").as_deref(), Some("a+b"));
    }
}
