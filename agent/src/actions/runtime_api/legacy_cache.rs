//! The legacy cache protocol, used by `actions/cache` before 4.2 and by actions built on the same
//! client.

use std::sync::Arc;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::CONTENT_RANGE;
use hyper::{Method, Request, Response, StatusCode};
use serde::Deserialize;
use serde_json::json;

use super::http_helpers::{ApiError, Body};
use super::{RegisteredJob, RuntimeApi, caches, http_helpers};

#[derive(Deserialize)]
struct Begin {
    key: String,
    version: String,
}

#[derive(Deserialize)]
struct Finish {
    size: u64,
}

/// Handles a legacy cache request. `path` is relative to `_apis/artifactcache/`.
pub(super) async fn answer(
    results: &RuntimeApi,
    job: &Arc<RegisteredJob>,
    path: &str,
    request: Request<Incoming>,
) -> Result<Response<Body>, ApiError> {
    let number = path.strip_prefix("caches/").and_then(|number| number.parse().ok());
    match (request.method(), path, number) {
        (&Method::GET, "cache", _) => find(results, job, &request).await,
        (&Method::POST, "caches", _) => {
            let Begin { key, version } = body(request).await?;
            let number = results.begin(job, key, version).await?;
            Ok(http_helpers::json(StatusCode::CREATED, &json!({"cacheId": number})))
        }
        (&Method::PATCH, _, Some(number)) => {
            let upload = http_helpers::open_upload(job, number)?;
            let range = request.headers().get(CONTENT_RANGE).and_then(|range| range.to_str().ok());
            let range = range.and_then(place).ok_or_else(|| {
                ApiError::invalid(
                    "missing or invalid `Content-Range` header: expected a value like \
                     `bytes 0-99/*`",
                )
            })?;
            http_helpers::receive_block(&upload, &range.0.to_string(), Some(range.1), request)
                .await?;
            Ok(http_helpers::reply(StatusCode::NO_CONTENT, "text/plain", Bytes::new()))
        }
        (&Method::POST, _, Some(number)) => {
            let Finish { size } = body(request).await?;
            if job.saved(|saved, _| saved == number).is_none() {
                let upload = http_helpers::open_upload(job, number)?;
                let is_whole = upload.in_order().is_some_and(|parts| upload.compose(&parts));
                if !is_whole || upload.size() != Some(size) {
                    return Err(ApiError::invalid("the upload is incomplete: a chunk is missing"));
                }
                caches::finish(results, job, number).await?;
            }
            Ok(http_helpers::reply(StatusCode::NO_CONTENT, "text/plain", Bytes::new()))
        }
        _ => Err(ApiError::invalid(&format!("unsupported endpoint `{path}`"))),
    }
}

/// Parses a `Content-Range` header into the offset and length of the chunk.
fn place(range: &str) -> Option<(u64, u64)> {
    let (first, last) = range.strip_prefix("bytes ")?.split_once('/')?.0.split_once('-')?;
    let (first, last): (u64, u64) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
    Some((first, last.checked_sub(first)?.checked_add(1)?))
}

async fn find(
    results: &RuntimeApi,
    job: &Arc<RegisteredJob>,
    request: &Request<Incoming>,
) -> Result<Response<Body>, ApiError> {
    let of = |name| http_helpers::parameter(request.uri(), name).unwrap_or_default();
    let mut keys = of("keys").split(',').map(str::to_owned).collect::<Vec<_>>().into_iter();
    let key = keys.next().unwrap_or_default();
    match caches::find(results, job, (key, keys.collect(), of("version"))).await? {
        Some(found) => {
            let origin = http_helpers::origin(request);
            let place = format!("{origin}/{}?sig={}", found.path, job.secret);
            let entry = json!({"archiveLocation": place, "cacheKey": found.key, "scope": ""});
            Ok(http_helpers::json(StatusCode::OK, &entry))
        }
        None => Ok(http_helpers::reply(StatusCode::NO_CONTENT, "text/plain", Bytes::new())),
    }
}

async fn body<T: for<'a> Deserialize<'a>>(request: Request<Incoming>) -> Result<T, ApiError> {
    let bytes = http_helpers::read_body(request).await?;
    serde_json::from_slice(&bytes).map_err(|error| ApiError::invalid(&error.to_string()))
}
