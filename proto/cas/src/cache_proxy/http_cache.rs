//! HTTP key-value caches (ccache, sccache, Gradle, Turborepo and Nx), which GET and PUT one archive
//! per key. Each entry is stored as an action result with one output file.
//!
//! These tools fail a build on many HTTP statuses. A PUT therefore returns exactly 200 even if
//! nothing was stored, and a failed GET returns 404. An interrupted upload is never stored.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use steading_base::{format_error_chain, now_ms, off_thread};
use steading_model::Digest;
use steading_proto::{reapi, reapi_digest};
use tonic::body::Body;

use super::CacheProxy;
use crate::action_cache::ActionCacheError;
use crate::action_entry::ActionEntry;
use crate::hash::{FUNCTION, digest_of};
use crate::store::Store;
use crate::tree::wire_digest;

/// URL path prefixes, and the tool that each prefix serves.
const PATHS: [(&str, &str); 5] = [
    ("/ccache/", "ccache"),
    ("/sccache/", "sccache"),
    ("/gradle/", "gradle"),
    ("/v8/artifacts/", "turbo"),
    ("/v1/cache/", "nx"),
];

/// Headers that Turborepo sends with an entry and expects back on a hit. Turborepo treats a signed
/// entry without its tag as a miss.
const STORED_HEADERS: [&str; 4] =
    ["x-artifact-tag", "x-artifact-duration", "x-artifact-sha", "x-artifact-dirty-hash"];
const HEADER_BYTES_MAX: usize = 1_024;

/// The key that sccache writes at startup to test for write access.
const PROBE: &str = ".sccache_check";

/// The WebDAV response for a directory that exists. Without `getlastmodified`, sccache 0.16.0 never
/// writes to the cache and reports no error.
const WEBDAV_DIRECTORY: &str = "<D:multistatus xmlns:D=\"DAV:\"><D:response><D:href>/</D:href><D:propstat><D:prop>\
    <D:resourcetype><D:collection/></D:resourcetype>\
    <D:getlastmodified>Sat, 01 Jan 2000 00:00:00 GMT</D:getlastmodified>\
    </D:prop><D:status>HTTP/1.1 200 OK</D:status></D:propstat></D:response></D:multistatus>";

/// Size of each disk read and write.
const CHUNK_BYTES: usize = 1 << 20;

/// Timeout for each frame of a request body.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

impl CacheProxy {
    pub(super) async fn handle_http_cache(&self, request: Request<Incoming>) -> Response<Body> {
        let (head, mut body) = request.into_parts();
        if !token_of(&head.headers).is_some_and(|token| self.access.accepts_token(&token)) {
            let mut answer = text(
                StatusCode::UNAUTHORIZED,
                "text/plain",
                "missing or invalid cache proxy token\n",
            );
            let challenge = HeaderValue::from_static("Basic realm=\"steading\"");
            answer.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
            return answer;
        }
        let of = |(path, tool): &(&str, &'static str)| {
            Some((*tool, head.uri.path().strip_prefix(path)?))
        };
        let Some((tool, key)) = PATHS.iter().find_map(of) else {
            return text(
                StatusCode::NOT_FOUND,
                "text/plain",
                "no build tool cache is served at this path\n",
            );
        };
        let plain = |status| text(status, "text/plain", "");
        let (scope, action) = (self.access.scope(tool).name, digest_of(FUNCTION, key.as_bytes()));
        let answer = match (head.method.as_str(), tool, key) {
            ("GET", "turbo", "status") => {
                text(StatusCode::OK, "application/json", r#"{"status":"enabled"}"#)
            }
            ("PROPFIND", ..) => text(StatusCode::MULTI_STATUS, "application/xml", WEBDAV_DIRECTORY),
            // Without this header, Turborepo omits its token from later requests.
            ("OPTIONS", ..) => {
                let (mut answer, allowed) =
                    (plain(StatusCode::OK), HeaderValue::from_static("Authorization"));
                answer.headers_mut().insert(header::ACCESS_CONTROL_ALLOW_HEADERS, allowed);
                answer
            }
            ("PUT", ..) if head.headers.contains_key(header::CONTENT_RANGE) => {
                plain(StatusCode::BAD_REQUEST)
            }
            ("MKCOL", ..) => plain(StatusCode::CREATED),
            ("GET" | "HEAD", ..) if self.access.reads && key != PROBE => {
                let found = self.get(&scope, &action, head.method == Method::HEAD).await;
                let failed = |error: &ActionCacheError| {
                    tracing::warn!(
                        tool,
                        why = format_error_chain(error),
                        "cache lookup failed; treating it as a miss"
                    )
                };
                found
                    .inspect_err(failed)
                    .ok()
                    .flatten()
                    .unwrap_or_else(|| plain(StatusCode::NOT_FOUND))
            }
            ("GET" | "HEAD", ..) => plain(StatusCode::NOT_FOUND),
            ("PUT", ..) if self.access.may_write() && key != PROBE => {
                if let Err(error) = self.put(&scope, &action, &head.headers, &mut body).await {
                    tracing::warn!(
                        tool,
                        why = format_error_chain(&error),
                        "cannot store a cache entry"
                    );
                    self.farm.iter().for_each(|farm| farm.record_lost(format_error_chain(&error)));
                }
                plain(StatusCode::OK)
            }
            ("PUT" | "DELETE", ..) | ("POST", "turbo", "events") => plain(StatusCode::OK),
            _ => plain(StatusCode::METHOD_NOT_ALLOWED),
        };
        // Drain the request body, because tools report an error if the connection closes during an
        // upload.
        while let Ok(Some(_)) = next(&mut body).await {}
        answer
    }

    async fn get(
        &self,
        scope: &str,
        action: &Digest,
        is_head: bool,
    ) -> Result<Option<Response<Body>>, ActionCacheError> {
        let Some(ActionEntry { result, .. }) =
            self.tiered.get_action(scope, FUNCTION, action).await?
        else {
            return Ok(None);
        };
        let digest = result.output_files.first().and_then(|file| file.digest.as_ref());
        let Ok(digest) = wire_digest(digest) else { return Ok(None) };
        let mut answer = Response::new(Body::empty());
        if is_head {
            // Undo the hit that the lookup counted. Only the download that follows a HEAD request
            // counts as a hit.
            self.farm.iter().for_each(|farm| farm.retract_hit(false));
        } else {
            let opened = self.open(digest).await;
            if !matches!(opened, Ok(Some(_))) {
                self.farm.iter().for_each(|farm| farm.retract_hit(true));
            }
            let Some(file) = opened? else { return Ok(None) };
            *answer.body_mut() = content(file, digest.size);
        }
        let headers = answer.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        headers.insert(header::CONTENT_LENGTH, digest.size.into());
        for (name, value) in
            STORED_HEADERS.into_iter().zip(result.stdout_raw.split(|it| *it == b'\n'))
        {
            if let (false, Ok(value)) = (value.is_empty(), HeaderValue::from_bytes(value)) {
                headers.insert(HeaderName::from_static(name), value);
            }
        }
        Ok(Some(answer))
    }

    /// Opens a blob after verifying its digest. These tools cannot verify the content themselves,
    /// and bytes cannot be recalled once they are sent.
    async fn open(&self, digest: Digest) -> Result<Option<File>, ActionCacheError> {
        let open = |store: Store| {
            off_thread(move || match store.verify(FUNCTION, &digest)? {
                true => store.open_blob(FUNCTION, &digest),
                false => Ok(None),
            })
        };
        Ok(self.tiered.read_through(FUNCTION, digest, open).await?)
    }

    async fn put(
        &self,
        scope: &str,
        action: &Digest,
        headers: &HeaderMap,
        body: &mut Incoming,
    ) -> Result<(), ActionCacheError> {
        // Pin the blob until it is queued for upload or an action result references it.
        let store = self.tiered.store().pinning();
        let (bytes_max, own) = (store.bytes_max() / 2, store.clone());
        let mut writer = off_thread(move || own.writer(FUNCTION, None)).await?;
        let mut piece = Vec::new();
        while let Some(bytes) = next(body).await? {
            piece.extend_from_slice(&bytes);
            if writer.written() + piece.len() as u64 > bytes_max {
                let why = format!(
                    "the entry exceeds {bytes_max} bytes, half the size of this machine's blob \
                     store"
                );
                return Err(ActionCacheError::Malformed(why));
            }
            if piece.len() >= CHUNK_BYTES {
                let piece = std::mem::take(&mut piece);
                writer = off_thread(move || writer.push(&piece).map(|()| writer)).await?;
            }
        }
        let digest = off_thread(move || writer.push(&piece).and_then(|()| writer.commit())).await?;
        self.tiered.publish(FUNCTION, vec![digest]).await?;
        let header_value = |name| headers.get(name).map(HeaderValue::as_bytes);
        let header_value =
            STORED_HEADERS.map(|name| header_value(name).filter(|it| it.len() <= HEADER_BYTES_MAX));
        let (path, digest) = ("entry".to_owned(), Some(reapi_digest(&digest)));
        let result = reapi::ActionResult {
            output_files: vec![reapi::OutputFile { path, digest, ..<_>::default() }],
            stdout_raw: header_value.map(Option::unwrap_or_default).join(&b'\n'),
            ..<_>::default()
        };
        let entry = ActionEntry { result, written_ms: now_ms(), ..ActionEntry::default() };
        self.tiered.put_action(scope, FUNCTION, action, entry).await
    }
}

/// Extracts the token from `Bearer TOKEN`, or from the password of `Basic` authentication with any
/// user name.
fn token_of(headers: &HeaderMap) -> Option<Vec<u8>> {
    let (scheme, header_value) =
        headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return Some(header_value.trim().into());
    }
    let pair = BASE64_STANDARD.decode(header_value.trim()).ok()?;
    pair.splitn(2, |byte| *byte == b':').nth(1).map(<[u8]>::to_vec)
}

async fn next(body: &mut Incoming) -> Result<Option<Bytes>, ActionCacheError> {
    let broke = |why: &dyn std::fmt::Display| {
        ActionCacheError::Malformed(format!("the upload was interrupted: {why}"))
    };
    let frame =
        tokio::time::timeout(IDLE_TIMEOUT, body.frame()).await.map_err(|late| broke(&late))?;
    let frame = frame.transpose().map_err(|error| broke(&error))?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

fn text(status: StatusCode, kind: &'static str, text: &'static str) -> Response<Body> {
    let mut answer = Response::new(Body::new(Full::new(Bytes::from_static(text.as_bytes()))));
    *answer.status_mut() = status;
    answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    answer
}

fn content(file: File, size: u64) -> Body {
    let held = Arc::new(file);
    let piece = move |at: u64| {
        let held = Arc::clone(&held);
        off_thread(move || {
            let mut piece = vec![0; CHUNK_BYTES.min((size - at) as usize)];
            held.read_exact_at(&mut piece, at).map(|()| Frame::data(Bytes::from(piece)))
        })
    };
    Body::new(StreamBody::new(stream::iter((0..size).step_by(CHUNK_BYTES)).then(piece)))
}
