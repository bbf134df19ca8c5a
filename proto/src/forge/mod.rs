//! The HTTP client that coordinators and agents use to call forges, for both JSON APIs and the
//! `runner.v1` protocol of Forgejo and Gitea.

pub mod runner_v1;

use std::sync::OnceLock;
use std::time::Duration;

use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder};
pub use reqwest::{Method, RequestBuilder, Url};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// How many seconds to wait after a rate limit that gives no reset time. This is the minimum in
/// GitHub's "Rate limits for the REST API".
const RATE_LIMIT_WAIT_S: u64 = 60;

/// Default timeout for a whole request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a response body. The limit is large because a job includes its event payload.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Maximum length of a forge's error message that is included in a `ForgeError`.
const REASON_CHARS_MAX: usize = 300;

/// A failed request to a forge. The error never contains a token or a URL's query string.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForgeError {
    #[error("cannot reach {0}")]
    Unreachable(String),
    #[error("{call} returned HTTP {status}: {said}")]
    Refused {
        call: String,
        status: u16,
        said: String,
        /// How long to wait before retrying, if a rate limit was hit.
        retry_after: Option<Duration>,
    },
    #[error("{0} is invalid or unsupported")]
    Unreadable(String),
}

impl ForgeError {
    /// The HTTP status, if the forge responded with an error.
    pub const fn status(&self) -> Option<u16> {
        match self {
            Self::Refused { status, .. } => Some(*status),
            Self::Unreachable(_) | Self::Unreadable(_) => None,
        }
    }

    /// Whether retrying the same request later may succeed.
    pub const fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable(_) | Self::Refused { retry_after: Some(_), .. } => true,
            Self::Refused { status, .. } => matches!(status, 408 | 429 | 500..),
            Self::Unreadable(_) => false,
        }
    }

    /// Whether the forge has deleted this `runner.v1` runner. Gitea 1.25.5 deletes an ephemeral
    /// runner when its task ends or is cancelled, and then answers with status 500 and
    /// "unregistered runner".
    pub fn is_runner_deleted(&self) -> bool {
        self.status() == Some(401) || self.message_contains("unregistered runner")
    }

    /// Whether the forge will accept no more rows for a task's log, because the log is closed or
    /// permanently out of sync.
    pub fn is_log_closed(&self) -> bool {
        self.message_contains("archived") || self.message_contains("is less than offset")
    }

    /// Whether the forge's error message contains `words`.
    pub fn message_contains(&self, words: &str) -> bool {
        matches!(self, Self::Refused { said, .. } if said.contains(words))
    }
}

/// An HTTP response with any status.
#[derive(Debug)]
pub struct ForgeResponse {
    /// The request's method and URL, for error messages.
    call: String,
    pub status: u16,
    pub body: Vec<u8>,
    headers: reqwest::header::HeaderMap,
    retry_after: Option<Duration>,
}

impl ForgeResponse {
    /// Returns a header's value, or an empty string if the header is missing.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|it| it.to_str().ok()).unwrap_or_default()
    }

    /// Returns the response if its status is 2xx.
    ///
    /// # Errors
    ///
    /// Returns `ForgeError::Refused` for any other status.
    pub fn error_for_status(self) -> Result<Self, ForgeError> {
        if (200..300).contains(&self.status) {
            return Ok(self);
        }
        let Self { call, status, body, retry_after, .. } = self;
        let said = reason(body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body));
        // GitHub's secondary rate limits may come without a header, and with the same status as a
        // missing permission.
        let is_limited = matches!(status, 403 | 429) && said.to_lowercase().contains("rate limit");
        let retry_after =
            retry_after.or(is_limited.then_some(Duration::from_secs(RATE_LIMIT_WAIT_S)));
        Err(ForgeError::Refused { call, status, said, retry_after })
    }

    fn read<T: DeserializeOwned>(self) -> Result<T, ForgeError> {
        let ForgeResponse { call, body, .. } = self.error_for_status()?;
        // Responses from GitHub's runner service may start with a byte order mark.
        let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body);

        let body = if body.trim_ascii().is_empty() { b"null" } else { body };
        // Discard the JSON parser's message, which may quote a secret.
        serde_json::from_slice(body)
            .map_err(|_| ForgeError::Unreadable(format!("the response to {call}")))
    }
}

/// Starts building a request.
///
/// The client uses the system's CA certificates (`SSL_CERT_FILE`, `SSL_CERT_DIR`) and the proxy
/// settings from the environment. It never follows redirects, which could leak a token to another
/// server.
///
/// # Errors
///
/// Fails if the HTTP client cannot be initialized.
pub fn request(method: Method, url: &str) -> Result<RequestBuilder, ForgeError> {
    static CLIENT: OnceLock<Result<Client, String>> = OnceLock::new();
    let builder = || {
        let name = concat!("steading/", env!("CARGO_PKG_VERSION"));
        let builder = ClientBuilder::new().user_agent(name).redirect(Policy::none());
        builder.connect_timeout(CONNECT_TIMEOUT).timeout(REQUEST_TIMEOUT)
    };
    let client = CLIENT.get_or_init(|| {
        // Fall back to an empty trust store, so that a machine without CA certificates can still
        // use plain HTTP.
        let made = builder().build().or_else(|_| builder().tls_certs_only([]).build());
        made.map_err(|error| steading_base::format_error_chain(&error))
    });
    let client = client.as_ref().map_err(|why| {
        ForgeError::Unreachable(format!(
            "any server, because the HTTP client failed to initialize: {why}"
        ))
    })?;
    Ok(client.request(method, url))
}

/// Sends a request and returns the response, whatever its status.
///
/// # Errors
///
/// Fails if no response arrives or the body is too large.
pub async fn send(request: RequestBuilder) -> Result<ForgeResponse, ForgeError> {
    let why = |error: reqwest::Error| steading_base::format_error_chain(&error.without_url());
    let (client, request) = request.build_split();
    let request =
        request.map_err(|error| ForgeError::Unreadable(format!("the request ({})", why(error))))?;
    let (origin, path) = (request.url().origin().ascii_serialization(), request.url().path());
    let call = format!("{} {origin}{path}", request.method());
    let away = |error| ForgeError::Unreachable(format!("{origin}: {}", why(error)));
    let mut response = client.execute(request).await.map_err(away)?;
    let number = |name| response.headers().get(name)?.to_str().ok()?.parse::<u64>().ok();
    let spent =
        number("x-ratelimit-remaining").filter(|left| *left == 0).map(|_| RATE_LIMIT_WAIT_S);
    let retry_after = number("retry-after").or(spent).map(Duration::from_secs);
    let (status, mut body) = (response.status().as_u16(), Vec::new());
    while let Some(bytes) = response.chunk().await.map_err(away)? {
        if body.len() + bytes.len() > RESPONSE_BYTES_MAX {
            return Err(ForgeError::Unreadable(format!(
                "the response to {call} (over {RESPONSE_BYTES_MAX} bytes)"
            )));
        }
        body.extend_from_slice(&bytes);
    }
    Ok(ForgeResponse {
        call,
        status,
        body,
        headers: std::mem::take(response.headers_mut()),
        retry_after,
    })
}

/// Sends a request and parses the JSON body of a successful response. An empty body is treated as
/// `null`.
///
/// # Errors
///
/// Same as [`send`]. Also fails for an error status or an invalid body.
pub async fn send_json<T: DeserializeOwned>(request: RequestBuilder) -> Result<T, ForgeError> {
    send(request).await?.read()
}

fn reason(body: &[u8]) -> String {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    // `typeName` is a .NET type name such as `A.B.SomeException, A.B`. Keep only `SomeException`.
    let kind =
        json["typeName"].as_str().and_then(|name| name.split(',').next()?.rsplit('.').next());
    let said: Vec<&str> = [kind, json["message"].as_str(), json["error"]["message"].as_str()]
        .into_iter()
        .flatten()
        .collect();
    let said = match said.is_empty() {
        true => String::from_utf8_lossy(body).trim().to_owned(),
        false => said.join(": "),
    };
    said.chars().map(|c| if c.is_control() { ' ' } else { c }).take(REASON_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_headerless_rate_limit_is_transient_but_a_denial_is_not() {
        for (message, want) in
            [("You have exceeded a secondary rate limit", true), ("Resource not accessible", false)]
        {
            let body = format!(r#"{{"message": "{message}"}}"#).into_bytes();
            let answer = ForgeResponse {
                call: String::new(),
                status: 403,
                body,
                headers: <_>::default(),
                retry_after: None,
            };
            assert_eq!(answer.error_for_status().unwrap_err().is_transient(), want, "{message}");
        }
    }
}
