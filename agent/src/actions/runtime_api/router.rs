//! The routes of the runtime API. Unknown routes are authenticated too, and get a JSON error.

use std::sync::Weak;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, Uri};
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use axum::routing::{any, get, post};
use tracing::Instrument as _;

use super::caller::{Caller, SignedCaller};
use super::http_helpers::ApiError;
use super::{Inner, artifacts, blobs, cache_service, legacy_cache, oidc_token};

const TWIRP: &str = "/twirp/github.actions.results.api.v1";
const LEGACY: &str = "/_apis/artifactcache/";

/// Builds the router. The reference is weak because the shared state owns the listener task.
pub(super) fn router(api: Weak<Inner>) -> Router {
    let cache = |method: &str| format!("{TWIRP}.CacheService/{method}");
    let legacy = |path: &str| format!("{LEGACY}{path}");
    Router::new()
        .route(&cache("GetCacheEntryDownloadURL"), any(cache_service::find))
        .route(&cache("CreateCacheEntry"), any(cache_service::create))
        .route(&cache("FinalizeCacheEntryUpload"), any(cache_service::finalize))
        .route(&format!("{TWIRP}.ArtifactService/{{method}}"), any(artifacts::call))
        .route(&legacy("cache"), get(legacy_cache::find).fallback(unknown_route))
        .route(&legacy("caches"), post(legacy_cache::create).fallback(unknown_route))
        .route(
            &legacy("caches/{id}"),
            post(legacy_cache::commit).patch(legacy_cache::upload).fallback(unknown_route),
        )
        .route(
            "/blobs/{name}",
            get(blobs::download).put(blobs::upload).fallback(unknown_blob_method),
        )
        .route(oidc_token::PATH, any(oidc_token::issue))
        .fallback(unknown_route)
        .layer(from_fn(trace_and_add_request_id))
        .with_state(api)
}

async fn unknown_route(_: Caller, uri: Uri) -> ApiError {
    let unsupported = |path: &str| format!("unsupported endpoint `{path}`");
    match uri.path().strip_prefix(LEGACY) {
        Some(path) => ApiError::invalid(&unsupported(path)),
        None => ApiError::new(StatusCode::NOT_FOUND, "bad_route", &unsupported(uri.path())),
    }
}

async fn unknown_blob_method(_: SignedCaller, uri: Uri) -> ApiError {
    ApiError::not_found(uri.path())
}

async fn trace_and_add_request_id(request: Request, next: Next) -> Response {
    let span = tracing::debug_span!("runtime_api", path = request.uri().path());
    let mut response = next.run(request).instrument(span).await;
    // Some clients abort if this header is missing.
    response.headers_mut().insert("x-ms-request-id", HeaderValue::from_static("0"));
    response
}
