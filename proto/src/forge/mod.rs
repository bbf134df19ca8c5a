//! What coordinators and agents say to forges: JSON over HTTP, and `runner.v1` of Forgejo and Gitea.

pub mod runner_v1;

use std::sync::OnceLock;
use std::time::Duration;

use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder};
pub use reqwest::{Method, RequestBuilder, Url};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// How long a limit is waited out whose end is not told, seconds: the least that GitHub asks for, in "Rate limits for the
/// REST API".
const LIMITED_S: u64 = 60;

/// Longest that a call may take unless it says otherwise, and that its connection may.
const CALL_MAX: Duration = Duration::from_secs(20);
const CONNECT_MAX: Duration = Duration::from_secs(10);

/// Largest answer, bytes: a job comes with its event.
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// Of what a forge says of a refusal, so many characters are told.
const REASON_CHARS_MAX: usize = 300;

/// Why a forge gave no answer of use. It never holds a token, nor an address's query.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForgeError {
    #[error("cannot reach {0}")]
    Away(String),
    #[error("{call} returned HTTP {status}: {said}")]
    Refused {
        call: String,
        status: u16,
        said: String,
        /// How long to leave it alone, where a limit of calls was reached.
        rest: Option<Duration>,
    },
    #[error("{0} is invalid or unsupported")]
    Unreadable(String),
}

impl ForgeError {
    /// The status of HTTP, where there was an answer.
    pub const fn status(&self) -> Option<u16> {
        match self {
            Self::Refused { status, .. } => Some(*status),
            Self::Away(_) | Self::Unreadable(_) => None,
        }
    }

    /// Whether the same call may go well later.
    pub const fn is_passing(&self) -> bool {
        match self {
            Self::Away(_) | Self::Refused { rest: Some(_), .. } => true,
            Self::Refused { status, .. } => matches!(status, 408 | 429 | 500..),
            Self::Unreadable(_) => false,
        }
    }

    /// Whether the forge has deleted this `runner.v1` runner. Gitea 1.25.5 deletes an ephemeral
    /// runner when its task ends or is cancelled, and then answers with status 500 and
    /// "unregistered runner".
    pub fn is_gone(&self) -> bool {
        self.status() == Some(401) || self.says("unregistered runner")
    }

    /// Whether a task's log is closed, or broken for good.
    pub fn takes_no_rows(&self) -> bool {
        self.says("archived") || self.says("is less than offset")
    }

    /// Whether the refusal has these words.
    pub fn says(&self, words: &str) -> bool {
        matches!(self, Self::Refused { said, .. } if said.contains(words))
    }
}

/// What a server answered, whatever that was.
#[derive(Debug)]
pub struct Answer {
    /// Method and address.
    call: String,
    pub status: u16,
    pub body: Vec<u8>,
    headers: reqwest::header::HeaderMap,
    rest: Option<Duration>,
}

impl Answer {
    /// Empty where there is none.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|it| it.to_str().ok()).unwrap_or_default()
    }

    /// The same, where the server did what it was asked.
    ///
    /// # Errors
    ///
    /// What it refuses.
    pub fn good(self) -> Result<Self, ForgeError> {
        if (200..300).contains(&self.status) {
            return Ok(self);
        }
        let Self { call, status, body, rest, .. } = self;
        let said = reason(body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body));
        // GitHub's secondary limits may have no header, and the status of a right that is lacking.
        let is_limited = matches!(status, 403 | 429) && said.to_lowercase().contains("rate limit");
        let rest = rest.or(is_limited.then_some(Duration::from_secs(LIMITED_S)));
        Err(ForgeError::Refused { call, status, said, rest })
    }

    fn read<T: DeserializeOwned>(self) -> Result<T, ForgeError> {
        let Answer { call, body, .. } = self.good()?;
        // GitHub's service for runners may begin with a byte order mark.
        let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body);

        let body = if body.trim_ascii().is_empty() { b"null" } else { body };
        // What the parser says may quote a secret.
        serde_json::from_slice(body)
            .map_err(|_| ForgeError::Unreadable(format!("the response to {call}")))
    }
}

/// Begins a request. Certificates are those of the machine (`SSL_CERT_FILE`, `SSL_CERT_DIR`), proxies those of
/// the environment. No redirection is followed: it would take a token elsewhere.
///
/// # Errors
///
/// No client can be made.
pub fn request(method: Method, url: &str) -> Result<RequestBuilder, ForgeError> {
    static CLIENT: OnceLock<Result<Client, String>> = OnceLock::new();
    let builder = || {
        let name = concat!("steading/", env!("CARGO_PKG_VERSION"));
        let builder = ClientBuilder::new().user_agent(name).redirect(Policy::none());
        builder.connect_timeout(CONNECT_MAX).timeout(CALL_MAX)
    };
    let client = CLIENT.get_or_init(|| {
        // A machine that knows no CAs can still ask a server without TLS.
        let made = builder().build().or_else(|_| builder().tls_certs_only([]).build());
        made.map_err(|error| steading_base::in_one_line(&error))
    });
    let client = client.as_ref().map_err(|why| {
        ForgeError::Away(format!("any server, because the HTTP client failed to initialize: {why}"))
    })?;
    Ok(client.request(method, url))
}

/// Sends a request, and takes any answer.
///
/// # Errors
///
/// None came, or it is too large.
pub async fn send(request: RequestBuilder) -> Result<Answer, ForgeError> {
    let why = |error: reqwest::Error| steading_base::in_one_line(&error.without_url());
    let (client, request) = request.build_split();
    let request =
        request.map_err(|error| ForgeError::Unreadable(format!("the request ({})", why(error))))?;
    let (origin, path) = (request.url().origin().ascii_serialization(), request.url().path());
    let call = format!("{} {origin}{path}", request.method());
    let away = |error| ForgeError::Away(format!("{origin}: {}", why(error)));
    let mut response = client.execute(request).await.map_err(away)?;
    let number = |name| response.headers().get(name)?.to_str().ok()?.parse::<u64>().ok();
    let spent = number("x-ratelimit-remaining").filter(|left| *left == 0).map(|_| LIMITED_S);
    let rest = number("retry-after").or(spent).map(Duration::from_secs);
    let (status, mut body) = (response.status().as_u16(), Vec::new());
    while let Some(bytes) = response.chunk().await.map_err(away)? {
        if body.len() + bytes.len() > ANSWER_BYTES_MAX {
            return Err(ForgeError::Unreadable(format!(
                "the response to {call} (over {ANSWER_BYTES_MAX} bytes)"
            )));
        }
        body.extend_from_slice(&bytes);
    }
    Ok(Answer { call, status, body, headers: std::mem::take(response.headers_mut()), rest })
}

/// Sends a request, and reads the JSON of a good answer; one without a body is `null`.
///
/// # Errors
///
/// As [`send`], and what the server refuses.
pub async fn ask<T: DeserializeOwned>(request: RequestBuilder) -> Result<T, ForgeError> {
    send(request).await?.read()
}

fn reason(body: &[u8]) -> String {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    // `A.B.SomeException, A.B`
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
    fn a_limit_that_only_its_words_tell_is_waited_out_and_a_lacking_right_is_none() {
        for (message, want) in
            [("You have exceeded a secondary rate limit", true), ("Resource not accessible", false)]
        {
            let body = format!(r#"{{"message": "{message}"}}"#).into_bytes();
            let answer = Answer {
                call: String::new(),
                status: 403,
                body,
                headers: <_>::default(),
                rest: None,
            };
            assert_eq!(answer.good().unwrap_err().is_passing(), want, "{message}");
        }
    }
}
