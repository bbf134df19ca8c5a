//! The legacy cache protocol, used by `actions/cache` before 4.2 and by actions built on the same
//! client.

use axum::Json;
use axum::body::Body;
use axum::extract::Path;
use axum::http::header::CONTENT_RANGE;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::caches;
use super::caller::Caller;
use super::http_helpers::{ApiError, open_upload, parameter, read_body, receive_block};

#[derive(Deserialize)]
struct Begin {
    key: String,
    version: String,
}

#[derive(Deserialize)]
struct Finish {
    size: u64,
}

pub(super) async fn find(caller: Caller, uri: Uri) -> Result<Response, ApiError> {
    let of = |name| parameter(&uri, name).unwrap_or_default();
    let mut keys = of("keys").split(',').map(str::to_owned).collect::<Vec<_>>().into_iter();
    let version = caller.cache_version(of("version"));
    let keys = (keys.next().unwrap_or_default(), keys.collect(), version);
    let Some(found) = caches::find(&caller.api, &caller.job, keys).await? else {
        return Ok(StatusCode::NO_CONTENT.into_response());
    };
    let url = caller.signed_url(&found.path);
    Ok(Json(json!({"archiveLocation": url, "cacheKey": found.key, "scope": ""})).into_response())
}

pub(super) async fn create(caller: Caller, body: Body) -> Result<Response, ApiError> {
    let Begin { key, version } = read_json(body).await?;
    let number = caller.api.begin(&caller.job, key, caller.cache_version(version)).await?;
    Ok((StatusCode::CREATED, Json(json!({"cacheId": number}))).into_response())
}

pub(super) async fn upload(
    Caller { job, .. }: Caller,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let upload = open_upload(&job, upload_number(&id)?)?;
    let range = headers.get(CONTENT_RANGE).and_then(|range| range.to_str().ok());
    let (offset, length) = range.and_then(place).ok_or_else(|| {
        ApiError::invalid(
            "missing or invalid `Content-Range` header: expected a value like `bytes 0-99/*`",
        )
    })?;
    receive_block(&upload, &offset.to_string(), Some(length), body).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn commit(
    Caller { api, job, .. }: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let number = upload_number(&id)?;
    let Finish { size } = read_json(body).await?;
    if job.saved(|saved, _| saved == number).is_none() {
        let upload = open_upload(&job, number)?;
        let is_whole = upload.in_order().is_some_and(|parts| upload.compose(&parts));
        if !is_whole || upload.size() != Some(size) {
            return Err(ApiError::invalid("the upload is incomplete: a chunk is missing"));
        }
        caches::finish(&api, &job, number).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

fn upload_number(id: &str) -> Result<u64, ApiError> {
    id.parse().map_err(|_| ApiError::invalid(&format!("unsupported endpoint `caches/{id}`")))
}

/// Parses a `Content-Range` header into the offset and length of the chunk.
fn place(range: &str) -> Option<(u64, u64)> {
    let (first, last) = range.strip_prefix("bytes ")?.split_once('/')?.0.split_once('-')?;
    let (first, last): (u64, u64) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
    Some((first, last.checked_sub(first)?.checked_add(1)?))
}

async fn read_json<T: DeserializeOwned>(body: Body) -> Result<T, ApiError> {
    let bytes = read_body(body).await?;
    serde_json::from_slice(&bytes).map_err(|error| ApiError::invalid(&error.to_string()))
}
