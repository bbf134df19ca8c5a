//! Answers requests: which one it is, whose, and in what words.

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HeaderMap, RANGE};
use hyper::{Method, Request, Response, StatusCode, Uri};
use percent_encoding::percent_decode_str;
use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use steading_base::blocking;

use steading_model::DigestFunction;

use super::caches::{Found, local};
use super::messages::{
    CreateRequest, CreateResponse, FindRequest, FindResponse, FinishRequest, FinishResponse,
};
use super::upload::Upload;
use super::{Job, Results, artifacts, id_token, legacy};

/// Largest request that is no upload, bytes.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// Read from the disk and written to it at once, bytes.
const PIECE_BYTES: usize = 1 << 20;

/// Longest name of a block, bytes. Azure allows 64, in Base64.
const BLOCK_ID_BYTES_MAX: usize = 100;

/// How long a client may say nothing within a request.
const IDLE_MAX: Duration = Duration::from_secs(60);

const SERVICE: &str = "/twirp/github.actions.results.api.v1.";

pub(super) type Body = UnsyncBoxBody<Bytes, io::Error>;

/// Why a request is refused, in words that clients of Twirp understand. Always JSON: what is not
/// they take for a broken proxy, and ask again and again.
#[derive(Clone, Debug)]
pub(super) struct Refusal {
    status: StatusCode,
    code: &'static str,
    message: String,
}

impl Refusal {
    fn new(status: StatusCode, code: &'static str, message: &str) -> Self {
        Self { status, code, message: message.to_owned() }
    }

    pub(super) fn invalid(message: &str) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid_argument", message)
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

/// `caller`: the token of the job that the connection is of, from the first request on.
pub(super) async fn to(
    results: Option<Results>,
    caller: &OnceLock<blake3::Hash>,
    request: Request<Incoming>,
) -> Response<Body> {
    let path = request.uri().path().to_owned();
    let answer = match results {
        Some(results) => route(&results, caller, request).await,
        None => Err(Refusal::unavailable("the agent ends")),
    };
    answer.unwrap_or_else(|refusal| {
        tracing::debug!(path, ?refusal, "an action is refused");
        let error = serde_json::json!({"code": refusal.code, "msg": refusal.message});
        json(refusal.status, &error)
    })
}

async fn route(
    results: &Results,
    caller: &OnceLock<blake3::Hash>,
    request: Request<Incoming>,
) -> Result<Response<Body>, Refusal> {
    let path = request.uri().path().to_owned();
    if let Some(number) = path.strip_prefix("/blobs/") {
        let number =
            number.trim_end_matches(".zip").parse().map_err(|_| Refusal::not_found(&path))?;
        let secret = parameter(request.uri(), "sig").unwrap_or_default();
        let job = results.by_secret(&secret).ok_or_else(unauthenticated)?;
        let _ = caller.set(job.token);
        return match *request.method() {
            Method::PUT => put(&job, number, request).await,
            Method::GET | Method::HEAD => get(&job, number, &request).await,
            _ => Err(Refusal::not_found(&path)),
        };
    }
    let token = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let token = token.and_then(|value| value.split_once(' ')).map_or("", |(_, token)| token.trim());
    if path == id_token::PATH {
        let job = results.job(|job| job.asks_with(token)).ok_or_else(unauthenticated)?;
        let _ = caller.set(job.token);
        return id_token::answer(results, &job, audience(request.uri())).await;
    }
    let job = results.by_token(token).ok_or_else(unauthenticated)?;
    let _ = caller.set(job.token);
    if let Some(rest) = path.strip_prefix("/_apis/artifactcache/") {
        return legacy::answer(results, &job, rest, request).await;
    }
    let origin = origin(&request);
    let url = |path: &str| format!("{origin}/{path}?sig={}", job.secret);
    match path.strip_prefix(SERVICE) {
        Some("CacheService/GetCacheEntryDownloadURL") => {
            let (asked, kind) = read::<FindRequest>(request).await?;
            let keys = (asked.key, asked.restore_keys, asked.version);
            let found = find(results, &job, keys).await?;
            let answer = found.map(|found| FindResponse {
                ok: true,
                signed_download_url: url(&found.path),
                matched_key: found.key,
            });
            Ok(kind.write(&answer.unwrap_or_default()))
        }
        Some("CacheService/CreateCacheEntry") => {
            let (asked, kind) = read::<CreateRequest>(request).await?;
            let number = results.begin(&job, asked.key, asked.version).await?;
            let signed_upload_url = url(&format!("blobs/{number}"));
            Ok(kind.write(&CreateResponse { ok: true, signed_upload_url }))
        }
        Some("CacheService/FinalizeCacheEntryUpload") => {
            let (asked, kind) = read::<FinishRequest>(request).await?;
            let name = (asked.key, asked.version);
            let size = Some(asked.size_bytes as u64);
            // Others of the job may save under the same key.
            let is_it = |upload: &Upload| upload.name == name && upload.size() == size;
            let number = match job.last_upload(is_it) {
                Some(number) => finish(results, &job, number).await.map(|()| number)?,
                // It asks again, because it did not wait for the answer.
                None => job.saved(|_, saved| *saved == name).ok_or_else(|| {
                    let message = format!("no upload of this key has {} bytes", asked.size_bytes);
                    Refusal::invalid(&message)
                })?,
            };
            Ok(kind.write(&FinishResponse { ok: true, entry_id: number as i64 }))
        }
        Some(method) if method.starts_with("ArtifactService/") => {
            let method = &method["ArtifactService/".len()..];
            let forge = job.forge.lock().clone();
            match forge {
                Some(forge) => {
                    let _turn = job.passed_on.acquire().await;
                    forge.ask(method, request).await
                }
                None => artifacts::to(results, &job, method, request, url).await,
            }
        }
        _ => Err(Refusal::new(
            StatusCode::NOT_FOUND,
            "bad_route",
            &format!("`{path}` is not served here"),
        )),
    }
}

/// What the job gets for these keys.
pub(super) async fn find(
    results: &Results,
    job: &Arc<Job>,
    keys: (String, Vec<String>, String),
) -> Result<Option<Found>, Refusal> {
    let (what, results, of) = (format!("find {keys:?}"), results.clone(), Arc::clone(job));
    job.once(what, async move { results.find(&of, keys).await }).await
}

/// Ends an upload.
pub(super) async fn finish(results: &Results, job: &Arc<Job>, number: u64) -> Result<(), Refusal> {
    let (results, of) = (results.clone(), Arc::clone(job));
    let work = async move { results.finish(&of, number).await.map(|()| None) };
    job.once(format!("finish {number}"), work).await.map(drop)
}

fn unauthenticated() -> Refusal {
    let message = "this token is not of a job that runs here";
    Refusal::new(StatusCode::UNAUTHORIZED, "unauthenticated", message)
}

/// Does work that blocks. However it fails, the action may ask again.
pub(super) async fn on_disk<T: Send + 'static, E: std::fmt::Display + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Refusal> {
    blocking(work).await.map_err(Refusal::unavailable)?.map_err(Refusal::unavailable)
}

pub(super) fn open_upload(job: &Job, number: u64) -> Result<Arc<Upload>, Refusal> {
    let found = job.uploads.lock().get(&number).cloned();
    found.ok_or_else(|| Refusal::not_found("this upload is over, or never began"))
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
fn audience(uri: &Uri) -> Option<String> {
    within(&uri.query().unwrap_or_default().replace('+', "%20"), "audience")
}

/// A `+` stays: ids of blocks are base64.
fn within(query: &str, name: &str) -> Option<String> {
    let parts = query.split('&');
    let value = parts.filter_map(|part| part.split_once('=')).find(|(key, _)| *key == name)?.1;
    Some(percent_decode_str(value).decode_utf8_lossy().into_owned())
}

/// How a client speaks.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Json,
    Protobuf,
}

impl Kind {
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
) -> Result<(M, Kind), Refusal> {
    let is_json = is_json(request.headers());
    let bytes = whole(request).await?;
    let unreadable =
        |error: &dyn std::fmt::Display| Refusal::invalid(&format!("it is unreadable: {error}"));
    match is_json {
        true => {
            let message = serde_json::from_slice(&bytes).map_err(|error| unreadable(&error))?;
            Ok((message, Kind::Json))
        }
        false => Ok((M::decode(bytes).map_err(|error| unreadable(&error))?, Kind::Protobuf)),
    }
}

fn is_json(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    !kind.starts_with("application/protobuf")
}

/// The body of a request that is no upload.
pub(super) async fn whole(request: Request<Incoming>) -> Result<Bytes, Refusal> {
    let body = steading_cas::read_whole(request.into_body(), REQUEST_BYTES_MAX);
    let body = tokio::time::timeout(IDLE_MAX, body).await;
    let body = body.map_err(|_| Refusal::invalid("it did not end within a minute"))?;
    body.map(Bytes::from).ok_or_else(|| {
        Refusal::invalid(&format!("it broke off, or has more than {REQUEST_BYTES_MAX} bytes"))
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

fn answer(status: StatusCode, headers: &[(&str, &str)], body: Body) -> Response<Body> {
    let mut response = Response::builder()
        .status(status)
        // Without it some clients end.
        .header("x-ms-request-id", "0");
    for (name, value) in headers {
        response = response.header(*name, *value);
    }
    response.body(body).unwrap_or_else(|_| Response::new(Body::default()))
}

/// Takes a blob, or a block of one: the part of Azure's protocol that clients use.
async fn put(
    job: &Job,
    number: u64,
    request: Request<Incoming>,
) -> Result<Response<Body>, Refusal> {
    let upload = open_upload(job, number)?;
    let ids = match parameter(request.uri(), "comp").as_deref() {
        Some("block") => {
            let id = parameter(request.uri(), "blockid").unwrap_or_default();
            take(&upload, &id, None, request).await?;
            return Ok(reply(StatusCode::CREATED, "text/plain", Bytes::new()));
        }
        Some("blocklist") => block_ids(&String::from_utf8_lossy(&whole(request).await?)),
        _ => {
            take(&upload, "", None, request).await?;
            vec![String::new()]
        }
    };
    if !upload.compose(&ids) {
        return Err(Refusal::invalid("a block of the list was never sent, or is named twice"));
    }
    Ok(reply(StatusCode::CREATED, "text/plain", Bytes::new()))
}

/// The ids of a block list, in order.
fn block_ids(xml: &str) -> Vec<String> {
    let elements = xml.split('<').filter_map(|element| element.split_once('>'));
    let ids = elements.filter(|(name, _)| ["Latest", "Uncommitted", "Committed"].contains(name));
    ids.map(|(_, id)| id.trim().to_owned()).collect()
}

/// Takes the body of a request as a block. `length`: where the body itself does not say it.
pub(super) async fn take(
    upload: &Arc<Upload>,
    id: &str,
    length: Option<u64>,
    request: Request<Incoming>,
) -> Result<(), Refusal> {
    if id.len() > BLOCK_ID_BYTES_MAX {
        let message = format!("a block's id has {} bytes, want {BLOCK_ID_BYTES_MAX}", id.len());
        return Err(Refusal::invalid(&message));
    }
    let length = request.body().size_hint().exact().or(length);
    let length = length.ok_or_else(|| Refusal::invalid("`Content-Length` is missing"))?;
    let mut block = upload.begin(length).map_err(|error| Refusal::invalid(&error.to_string()))?;
    let mut body = request.into_body().into_data_stream();
    let mut piece = Vec::with_capacity(PIECE_BYTES.min(length as usize));
    loop {
        let next = tokio::time::timeout(IDLE_MAX, body.next()).await;
        let next = next.map_err(|_| Refusal::unavailable("nothing came for a minute"))?;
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

async fn get(
    job: &Job,
    number: u64,
    request: &Request<Incoming>,
) -> Result<Response<Body>, Refusal> {
    let found = job.downloads.lock().get(&number).cloned();
    let (digest, pin) = found.ok_or_else(|| Refusal::not_found("this address is too old"))?;
    let store = local(&job.blobs)?.clone();
    let open = move || store.open_blob(DigestFunction::Blake3, &digest);
    let file = on_disk(open).await?;
    let file = Arc::new(file.ok_or_else(|| Refusal::not_found("the blob is gone"))?);
    let range = ["x-ms-range", RANGE.as_str()]
        .into_iter()
        .find_map(|name| range_of(request.headers().get(name)?.to_str().ok()?, digest.size));
    if range.is_some_and(|(start, _)| start >= digest.size) {
        let message = format!("the blob has {} bytes, and ends before this range", digest.size);
        return Err(Refusal::new(StatusCode::RANGE_NOT_SATISFIABLE, "out_of_range", &message));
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
        return Ok(answer(status, &headers, Body::default()));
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
    Ok(answer(status, &headers, body))
}

/// `bytes=A-B` or `bytes=A-`, as the first byte, which may lie behind the end, and the one behind
/// the last.
pub(super) fn range_of(text: &str, size: u64) -> Option<(u64, u64)> {
    let (start, end) = text.trim().strip_prefix("bytes=")?.split_once('-')?;
    let start: u64 = start.parse().ok()?;
    let end = end.parse().map_or(u64::MAX, |last: u64| last.saturating_add(1));
    // Of nothing everything is asked for.
    (start < end && (start, size) != (0, 0)).then_some((start, end.min(size)))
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
