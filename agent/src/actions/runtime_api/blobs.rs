//! Uploads and downloads through signed URLs. Implements the subset of the Azure Blob Storage API
//! that clients use.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Path;
use axum::http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, RANGE};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use steading_base::blocking;
use steading_model::DigestFunction;

use super::caches::local;
use super::caller::{Caller, SignedCaller};
use super::http_helpers::{
    ApiError, PIECE_BYTES, on_disk, open_upload, parameter, read_body, receive_block,
};

/// Receives a blob, a block or a block list.
pub(super) async fn upload(
    SignedCaller(Caller { job, .. }): SignedCaller,
    Path(name): Path<String>,
    uri: Uri,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let upload = open_upload(&job, blob_number(&name)?)?;
    let ids = match parameter(&uri, "comp").as_deref() {
        Some("block") => {
            let id = parameter(&uri, "blockid").unwrap_or_default();
            receive_block(&upload, &id, None, body).await?;
            return Ok(StatusCode::CREATED);
        }
        Some("blocklist") => block_ids(&String::from_utf8_lossy(&read_body(body).await?)),
        _ => {
            receive_block(&upload, "", None, body).await?;
            vec![String::new()]
        }
    };
    if !upload.compose(&ids) {
        return Err(ApiError::invalid(
            "the block list contains a duplicate block or a block that was not uploaded",
        ));
    }
    Ok(StatusCode::CREATED)
}

/// Sends a blob, or the requested range of it.
pub(super) async fn download(
    SignedCaller(Caller { job, .. }): SignedCaller,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let number = blob_number(&name)?;
    let found = job.downloads.lock().get(&number).cloned();
    let (digest, pin) =
        found.ok_or_else(|| ApiError::not_found("this download URL has expired"))?;
    let store = local(&job.blobs)?.clone();
    let open = move || store.open_blob(DigestFunction::Blake3, &digest);
    let file = on_disk(open).await?;
    let file =
        Arc::new(file.ok_or_else(|| {
            ApiError::not_found("the blob is missing from the agent's blob store")
        })?);
    let range = ["x-ms-range", RANGE.as_str()]
        .into_iter()
        .find_map(|name| range_of(headers.get(name)?.to_str().ok()?, digest.size));
    if range.is_some_and(|(start, _)| start >= digest.size) {
        let message =
            format!("the requested range starts past the end of the blob ({} bytes)", digest.size);
        return Err(ApiError::new(StatusCode::RANGE_NOT_SATISFIABLE, "out_of_range", &message));
    }
    let (start, end) = range.unwrap_or((0, digest.size));
    let status = if range.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    let content_range = range.map(|_| {
        [(CONTENT_RANGE, format!("bytes {start}-{}/{}", end.saturating_sub(1), digest.size))]
    });
    let length = [(CONTENT_LENGTH, end - start)];
    let headers = [(CONTENT_TYPE, "application/octet-stream"), (ACCEPT_RANGES, "bytes")];
    let pieces = futures_util::stream::try_unfold((start, pin), move |(at, pin)| {
        let file = Arc::clone(&file);
        async move {
            if at >= end {
                return Ok(None);
            }
            let length = PIECE_BYTES.min((end - at) as usize);
            let read = blocking(move || {
                let mut piece = vec![0; length];
                file.read_exact_at(&mut piece, at).map(|()| piece)
            });
            let piece = read.await.map_err(io::Error::other)??;
            Ok::<_, io::Error>(Some((Bytes::from(piece), (at + length as u64, pin))))
        }
    });
    Ok((status, headers, length, content_range, Body::from_stream(pieces)).into_response())
}

/// Parses `bytes=A-B` or `bytes=A-` into a half-open range. The end is clamped to `size`, but the
/// start may exceed `size`.
pub(super) fn range_of(text: &str, size: u64) -> Option<(u64, u64)> {
    let (start, end) = text.trim().strip_prefix("bytes=")?.split_once('-')?;
    let start: u64 = start.parse().ok()?;
    let end = end.parse().map_or(u64::MAX, |last: u64| last.saturating_add(1));
    // Treat a range from 0 in an empty blob as a request for the whole blob.
    (start < end && (start, size) != (0, 0)).then_some((start, end.min(size)))
}

fn blob_number(name: &str) -> Result<u64, ApiError> {
    name.trim_end_matches(".zip")
        .parse()
        .map_err(|_| ApiError::not_found(&format!("/blobs/{name}")))
}

/// Extracts the block IDs from an Azure block list, in order.
fn block_ids(xml: &str) -> Vec<String> {
    let elements = xml.split('<').filter_map(|element| element.split_once('>'));
    let ids = elements.filter(|(name, _)| ["Latest", "Uncommitted", "Committed"].contains(name));
    ids.map(|(_, id)| id.trim().to_owned()).collect()
}
