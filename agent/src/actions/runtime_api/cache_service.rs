//! Version 2 of the cache protocol, a Twirp service that accepts JSON and protobuf.

use axum::Json;
use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::cache_messages::{
    CreateRequest, CreateResponse, FindRequest, FindResponse, FinishRequest, FinishResponse,
};
use super::caches;
use super::caller::Caller;
use super::http_helpers::{ApiError, read_body};
use super::upload::Upload;

pub(super) async fn find(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let (payload, encoding) = read::<FindRequest>(request).await?;
    let keys = (payload.key, payload.restore_keys, caller.cache_version(payload.version));
    let found = caches::find(&caller.api, &caller.job, keys).await?;
    let response = found.map(|found| FindResponse {
        ok: true,
        signed_download_url: caller.signed_url(&found.path),
        matched_key: found.key,
    });
    Ok(encoding.write(&response.unwrap_or_default()))
}

pub(super) async fn create(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let (payload, encoding) = read::<CreateRequest>(request).await?;
    let version = caller.cache_version(payload.version);
    let number = caller.api.begin(&caller.job, payload.key, version).await?;
    let signed_upload_url = caller.signed_url(&format!("blobs/{number}"));
    Ok(encoding.write(&CreateResponse { ok: true, signed_upload_url }))
}

pub(super) async fn finalize(caller: Caller, request: Request) -> Result<Response, ApiError> {
    let (payload, encoding) = read::<FinishRequest>(request).await?;
    let name = (payload.key, caller.cache_version(payload.version));
    let Caller { api, job, .. } = caller;
    let size = Some(payload.size_bytes as u64);
    // Match on the size too, because the job may have several uploads for the same key.
    let is_this_upload = |upload: &Upload| upload.name == name && upload.size() == size;
    let number = match job.last_upload(is_this_upload) {
        Some(number) => caches::finish(&api, &job, number).await.map(|()| number)?,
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
    Ok(encoding.write(&FinishResponse { ok: true, entry_id: number as i64 }))
}

/// The encoding of a Twirp request and its response.
#[derive(Clone, Copy, Debug)]
enum Encoding {
    Json,
    Protobuf,
}

impl Encoding {
    fn write<M: Message + Serialize>(self, message: &M) -> Response {
        match self {
            Self::Json => Json(message).into_response(),
            Self::Protobuf => {
                ([(CONTENT_TYPE, "application/protobuf")], message.encode_to_vec()).into_response()
            }
        }
    }
}

async fn read<M: Message + DeserializeOwned + Default>(
    request: Request,
) -> Result<(M, Encoding), ApiError> {
    let kind = request.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    let is_protobuf = kind.is_some_and(|kind| kind.starts_with("application/protobuf"));
    let bytes = read_body(request.into_body()).await?;
    Ok(match is_protobuf {
        true => (M::decode(bytes).map_err(ApiError::unreadable)?, Encoding::Protobuf),
        false => (serde_json::from_slice(&bytes).map_err(ApiError::unreadable)?, Encoding::Json),
    })
}
