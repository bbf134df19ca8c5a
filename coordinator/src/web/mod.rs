//! The web server, which receives forge webhooks and serves the web UI.
//!
//! # Design
//!
//! - The web UI calls the gRPC services on behalf of the signed-in user, over a channel that has
//!   only the methods that the UI needs. The UI has no access rules of its own and shows no more
//!   than the CLI would. Any coordinator can serve the UI.
//! - Pages are rendered entirely on the server. To update a page, a script in the browser fetches
//!   the page again and applies the differences. Unlike a stream of updates, this design needs only
//!   one rendering path, and has no stream to resume when a different coordinator answers.
//! - The templates escape all untrusted text. The only exception is text that the `markdown` or
//!   `ansi` module converts to HTML.

mod ansi;
mod listener;
mod markdown;
mod page;
mod session;
mod webhook;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::{HeaderMap, Method, Request, StatusCode};
use steading_cas::hash::digest_of;
use steading_cas::read_small_body;
use steading_model::DigestFunction;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;

use crate::auth::ON_BEHALF_OF;
use crate::forge::events::Events;
pub use listener::HttpCertificate;
pub use page::json_of;

/// The content security policy, which allows only this server's own scripts and images. The hash of
/// [`STYLE`] is appended at startup.
const POLICY: &str = "default-src 'none'; script-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";

/// Security and cache headers added to every response.
const HEADERS: [(&str, &str); 4] = [
    ("x-content-type-options", "nosniff"),
    // With `no-referrer`, browsers would send `Origin: null` when submitting a form.
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The style sheet, inlined in every page. A browser renders nothing without it, and needs 20 ms
/// even to load it from its cache.
const STYLE: &str = include_str!("page/page.css");

/// The static files, as name, content type and content.
const FILES: [(&str, &str, &str); 2] = [
    ("page.js", "text/javascript; charset=utf-8", include_str!("page/page.js")),
    ("icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
];

/// Maximum size of a form, in bytes. Large enough for the URL-encoded inputs of a manual run.
const FORM_BYTES_MAX: usize = 200 << 10;

/// Timeout for reading a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// The identity for gRPC calls that the web server makes for itself, not for a signed-in user.
const WEB_SERVER_IDENTITY: &str = "coordinator/door";

type Response = hyper::Response<Body>;

/// The web server's request handler. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct WebServer {
    events: Events,
    url: Arc<str>,
    channel: Channel,
    /// A channel for log downloads, which last as long as the client takes to read them.
    download_channel: Channel,
    /// Limits how many large webhook bodies are buffered before their signatures are verified.
    large_webhook_permits: Arc<Semaphore>,
    /// A hash of [`FILES`], used in their URLs for cache busting.
    files_hash: Arc<str>,
    policy: HeaderValue,
}

/// The fields of a query string or a submitted form.
#[derive(Debug, Default)]
struct Fields(Vec<(String, String)>);

impl Fields {
    fn read(bytes: &[u8]) -> Self {
        Self(form_urlencoded::parse(bytes).into_owned().collect())
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// The field's value, or an empty string if it is missing.
    fn text(&self, name: &str) -> String {
        self.get(name).unwrap_or_default().to_owned()
    }

    /// The field's numeric value, or 0 if it is missing or invalid.
    fn number<T: std::str::FromStr + Default>(&self, name: &str) -> T {
        self.get(name).and_then(|value| value.parse().ok()).unwrap_or_default()
    }
}

impl WebServer {
    pub(crate) fn new(
        events: Events,
        [channel, download_channel]: [Channel; 2],
    ) -> anyhow::Result<Self> {
        let url =
            events.http_url.as_deref().context("the web UI requires `http_url` to be set")?.into();
        let files_hash =
            blake3::hash(FILES.map(|it| it.2).concat().as_bytes()).to_hex()[..12].into();
        let style =
            BASE64_STANDARD.encode(digest_of(DigestFunction::Sha256, STYLE.as_bytes()).hash);
        Ok(Self {
            events,
            url,
            channel,
            download_channel,
            large_webhook_permits: Arc::new(Semaphore::new(webhook::LARGE_BODIES_MAX)),
            files_hash,
            policy: format!("{POLICY}; style-src 'sha256-{style}'").try_into()?,
        })
    }

    async fn handle(&self, request: Request<Incoming>) -> Response {
        let (head, body) = request.into_parts();
        let path: Vec<&str> = head.uri.path().split('/').skip(1).collect();
        let query = Fields::read(head.uri.query().unwrap_or_default().as_bytes());
        let mut response = match (&head.method, &path[..]) {
            (&Method::POST, ["hooks", project @ ..]) => {
                self.hook(&project.join("/"), &head.headers, body).await
            }
            (&Method::GET | &Method::HEAD, ["files", name]) => self.file(name, &query),
            (&Method::GET | &Method::HEAD, _) => {
                self.handle_page(&head, &path, (query, None)).await
            }
            (&Method::POST, _) if !self.is_same_origin(&head.headers) => plain(
                StatusCode::FORBIDDEN,
                "cross-origin request refused: forms must be submitted from the web UI",
            ),
            (&Method::POST, _) => {
                match tokio::time::timeout(BODY_TIMEOUT, read_small_body(body, FORM_BYTES_MAX))
                    .await
                {
                    Ok(Some(form)) => {
                        self.handle_page(&head, &path, (query, Some(Fields::read(&form)))).await
                    }
                    Ok(None) | Err(_) => {
                        plain(StatusCode::BAD_REQUEST, "the request body is too large or timed out")
                    }
                }
            }
            _ => plain(StatusCode::METHOD_NOT_ALLOWED, "method not allowed: use GET or POST"),
        };
        response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, self.policy.clone());
        for (name, value) in HEADERS {
            response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
        }
        response
    }

    /// Whether the request's `Origin` is the farm's URL or this coordinator's own address. Prevents
    /// cross-site request forgery.
    fn is_same_origin(&self, headers: &HeaderMap) -> bool {
        let [origin, host] = [header::ORIGIN, header::HOST]
            .map(|name| headers.get(name).and_then(|it| it.to_str().ok()));
        let scheme = if self.is_https() { "https://" } else { "http://" };
        origin.is_some_and(|origin| {
            origin == &*self.url || host.is_some() && origin.strip_prefix(scheme) == host
        })
    }

    fn is_https(&self) -> bool {
        self.url.starts_with("https://")
    }

    fn file(&self, name: &str, query: &Fields) -> Response {
        let Some((_, kind, text)) = FILES.iter().find(|it| it.0 == name) else {
            return plain(StatusCode::NOT_FOUND, "file not found");
        };
        let mut response =
            bytes_response(StatusCode::OK, kind, Bytes::from_static(text.as_bytes()));
        // Allow caching only if the hash matches, because the page may have come from a coordinator
        // with different files.
        if query.get("v") == Some(&self.files_hash) {
            response.headers_mut().insert(
                header::CACHE_CONTROL,
                HeaderValue::from_static("max-age=31536000, immutable"),
            );
        }
        response
    }
}

/// Builds a gRPC request on behalf of `who`, given as `ROLE/ID`.
fn call<T>(who: &str, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    // If `who` is not a valid header value, the header is omitted and the service rejects the call.
    if let Ok(who) = who.parse() {
        request.metadata_mut().insert(ON_BEHALF_OF, who);
    }
    request
}

fn bytes_response(status: StatusCode, kind: &'static str, bytes: Bytes) -> Response {
    with_body(status, kind, Body::new(Full::new(bytes)))
}

fn with_body(status: StatusCode, kind: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

fn plain(status: StatusCode, text: &str) -> Response {
    bytes_response(status, "text/plain; charset=utf-8", format!("{text}\n").into())
}

/// Redirects to `to`, a path on this server.
fn see_other(to: &str) -> Result<Response, Status> {
    let mut response = plain(StatusCode::SEE_OTHER, "see other");
    let to =
        HeaderValue::from_str(to).map_err(|_| Status::invalid_argument("invalid redirect URL"))?;
    response.headers_mut().insert(header::LOCATION, to);
    Ok(response)
}
