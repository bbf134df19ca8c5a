//! Authenticates and routes runtime API requests. Also handles blob transfers and version 2 of the
//! cache protocol.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, RANGE};
use hyper::{Method, Request, Response, StatusCode};
use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;
use steading_base::blocking;
use steading_model::DigestFunction;

use super::cache_messages::{
    CreateRequest, CreateResponse, FindRequest, FindResponse, FinishRequest, FinishResponse,
};
use super::caches::{find, finish, local};
use super::http_helpers::{
    ApiError, Body, PIECE_BYTES, audience, build_response, json, on_disk, open_upload, origin,
    parameter, read_body, receive_block, reply,
};
use super::upload::Upload;
use super::{RegisteredJob, RuntimeApi, artifacts, legacy_cache, oidc_token};

const SERVICE: &str = "/twirp/github.actions.results.api.v1.";

/// Handles one request. The first authenticated request stores its job's token hash in `caller`,
/// which attributes the connection to that job.
pub(super) async fn handle(
    results: Option<RuntimeApi>,
    caller: &OnceLock<blake3::Hash>,
    request: Request<Incoming>,
) -> Response<Body> {
    let path = request.uri().path().to_owned();
    let answer = match results {
        Some(results) => route(&results, caller, request).await,
        None => Err(ApiError::unavailable("the agent is shutting down")),
    };
    answer.unwrap_or_else(|refusal| {
        tracing::debug!(path, ?refusal, "rejected a request from an action");
        let error = serde_json::json!({"code": refusal.code, "msg": refusal.message});
        json(refusal.status, &error)
    })
}

async fn route(
    results: &RuntimeApi,
    caller: &OnceLock<blake3::Hash>,
    request: Request<Incoming>,
) -> Result<Response<Body>, ApiError> {
    let path = request.uri().path().to_owned();
    if let Some(number) = path.strip_prefix("/blobs/") {
        let number =
            number.trim_end_matches(".zip").parse().map_err(|_| ApiError::not_found(&path))?;
        let secret = parameter(request.uri(), "sig").unwrap_or_default();
        let job = results.by_secret(&secret).ok_or_else(unauthenticated)?;
        let _ = caller.set(job.token);
        return match *request.method() {
            Method::PUT => put(&job, number, request).await,
            Method::GET | Method::HEAD => get(&job, number, &request).await,
            _ => Err(ApiError::not_found(&path)),
        };
    }
    let token = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let token = token.and_then(|value| value.split_once(' ')).map_or("", |(_, token)| token.trim());
    if path == oidc_token::PATH {
        let job =
            results.job(|job| job.has_oidc_request_token(token)).ok_or_else(unauthenticated)?;
        let _ = caller.set(job.token);
        return oidc_token::answer(results, &job, audience(request.uri())).await;
    }
    let job = results.by_token(token).ok_or_else(unauthenticated)?;
    let _ = caller.set(job.token);
    if let Some(rest) = path.strip_prefix("/_apis/artifactcache/") {
        return legacy_cache::answer(results, &job, rest, request).await;
    }
    let origin = origin(&request);
    let url = |path: &str| format!("{origin}/{path}?sig={}", job.secret);
    match path.strip_prefix(SERVICE) {
        Some("CacheService/GetCacheEntryDownloadURL") => {
            let (payload, kind) = read::<FindRequest>(request).await?;
            let keys = (payload.key, payload.restore_keys, payload.version);
            let found = find(results, &job, keys).await?;
            let answer = found.map(|found| FindResponse {
                ok: true,
                signed_download_url: url(&found.path),
                matched_key: found.key,
            });
            Ok(kind.write(&answer.unwrap_or_default()))
        }
        Some("CacheService/CreateCacheEntry") => {
            let (payload, kind) = read::<CreateRequest>(request).await?;
            let number = results.begin(&job, payload.key, payload.version).await?;
            let signed_upload_url = url(&format!("blobs/{number}"));
            Ok(kind.write(&CreateResponse { ok: true, signed_upload_url }))
        }
        Some("CacheService/FinalizeCacheEntryUpload") => {
            let (payload, kind) = read::<FinishRequest>(request).await?;
            let name = (payload.key, payload.version);
            let size = Some(payload.size_bytes as u64);
            // Match on the size too, because the job may have several uploads for the same key.
            let is_this_upload = |upload: &Upload| upload.name == name && upload.size() == size;
            let number = match job.last_upload(is_this_upload) {
                Some(number) => finish(results, &job, number).await.map(|()| number)?,
                // No upload is open, so this may be a retry of a request that has already
                // succeeded.
                None => job.saved(|_, saved| *saved == name).ok_or_else(|| {
                    let message = format!(
                        "no upload for this cache key has the expected size of {} bytes",
                        payload.size_bytes
                    );
                    ApiError::invalid(&message)
                })?,
            };
            Ok(kind.write(&FinishResponse { ok: true, entry_id: number as i64 }))
        }
        Some(method) if method.starts_with("ArtifactService/") => {
            let method = &method["ArtifactService/".len()..];
            let forge = job.forge.lock().clone();
            match forge {
                Some(forge) => {
                    let _turn = job.forward_permits.acquire().await;
                    forge.forward(method, request).await
                }
                None => artifacts::handle(results, &job, method, request, url).await,
            }
        }
        _ => Err(ApiError::new(
            StatusCode::NOT_FOUND,
            "bad_route",
            &format!("unsupported endpoint `{path}`"),
        )),
    }
}

fn unauthenticated() -> ApiError {
    let message = "the token does not belong to a job that is running on this agent";
    ApiError::new(StatusCode::UNAUTHORIZED, "unauthenticated", message)
}

/// The encoding of a Twirp request and its response.
#[derive(Clone, Copy, Debug)]
enum Encoding {
    Json,
    Protobuf,
}

impl Encoding {
    fn write<M: Message + Serialize>(self, message: &M) -> Response<Body> {
        match self {
            Self::Json => json(StatusCode::OK, message),
            Self::Protobuf => {
                reply(StatusCode::OK, "application/protobuf", message.encode_to_vec().into())
            }
        }
    }
}

async fn read<M: Message + DeserializeOwned + Default>(
    request: Request<Incoming>,
) -> Result<(M, Encoding), ApiError> {
    let kind = request.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    let is_protobuf = kind.is_some_and(|kind| kind.starts_with("application/protobuf"));
    let bytes = read_body(request).await?;
    Ok(match is_protobuf {
        true => (M::decode(bytes).map_err(ApiError::unreadable)?, Encoding::Protobuf),
        false => (serde_json::from_slice(&bytes).map_err(ApiError::unreadable)?, Encoding::Json),
    })
}

/// Receives a blob, a block or a block list. Implements the subset of the Azure Blob Storage API
/// that clients use.
async fn put(
    job: &RegisteredJob,
    number: u64,
    request: Request<Incoming>,
) -> Result<Response<Body>, ApiError> {
    let upload = open_upload(job, number)?;
    let ids = match parameter(request.uri(), "comp").as_deref() {
        Some("block") => {
            let id = parameter(request.uri(), "blockid").unwrap_or_default();
            receive_block(&upload, &id, None, request).await?;
            return Ok(reply(StatusCode::CREATED, "text/plain", Bytes::new()));
        }
        Some("blocklist") => block_ids(&String::from_utf8_lossy(&read_body(request).await?)),
        _ => {
            receive_block(&upload, "", None, request).await?;
            vec![String::new()]
        }
    };
    if !upload.compose(&ids) {
        return Err(ApiError::invalid(
            "the block list contains a duplicate block or a block that was not uploaded",
        ));
    }
    Ok(reply(StatusCode::CREATED, "text/plain", Bytes::new()))
}

/// Extracts the block IDs from an Azure block list, in order.
fn block_ids(xml: &str) -> Vec<String> {
    let elements = xml.split('<').filter_map(|element| element.split_once('>'));
    let ids = elements.filter(|(name, _)| ["Latest", "Uncommitted", "Committed"].contains(name));
    ids.map(|(_, id)| id.trim().to_owned()).collect()
}

async fn get(
    job: &RegisteredJob,
    number: u64,
    request: &Request<Incoming>,
) -> Result<Response<Body>, ApiError> {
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
        .find_map(|name| range_of(request.headers().get(name)?.to_str().ok()?, digest.size));
    if range.is_some_and(|(start, _)| start >= digest.size) {
        let message =
            format!("the requested range starts past the end of the blob ({} bytes)", digest.size);
        return Err(ApiError::new(StatusCode::RANGE_NOT_SATISFIABLE, "out_of_range", &message));
    }
    let (start, end) = range.unwrap_or((0, digest.size));
    let length = (end - start).to_string();
    let whole = format!("bytes {start}-{}/{}", end.saturating_sub(1), digest.size);
    let mut headers = vec![
        (CONTENT_TYPE.as_str(), "application/octet-stream"),
        (CONTENT_LENGTH.as_str(), length.as_str()),
        ("accept-ranges", "bytes"),
    ];
    let status = match range {
        Some(_) => {
            headers.push((CONTENT_RANGE.as_str(), &whole));
            StatusCode::PARTIAL_CONTENT
        }
        None => StatusCode::OK,
    };
    if request.method() == Method::HEAD {
        return Ok(build_response(status, &headers, Body::default()));
    }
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
    let body = BodyExt::boxed_unsync(StreamBody::new(pieces.map_ok(Frame::data)));
    Ok(build_response(status, &headers, body))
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
