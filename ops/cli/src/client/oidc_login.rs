//! Authenticates a client inside another CI system without a stored key, by exchanging that
//! system's OIDC token for short-lived certificates.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::Value;
use steading_base::now_ms;
use steading_proto::endpoint::Endpoint;
use steading_proto::tls::{self, EnrollError, Identity, SpkiHash};
use tokio::sync::Mutex;

use crate::client::errors_and_retries::{FIRST_RESPONSE_TIMEOUT, rpc_failure};
use crate::client::http;
use crate::env::non_empty_env_var;
use crate::ui::exit::Failure;
use crate::ui::output::eprintln_wrapped;

/// Environment variable with the hash of the farm's public key. Setting the variable enables OIDC
/// authentication.
pub const PIN_VAR: &str = "STEADING_PIN";

/// Maximum time for which a certificate is used for new connections. This limit applies even if the
/// local clock is wrong.
const CERTIFICATE_REUSE_MAX: Duration = Duration::from_secs(300);

/// Provides short-lived client certificates in exchange for OIDC tokens.
#[derive(Debug)]
pub struct OidcLogin {
    endpoints: Vec<String>,
    pin: SpkiHash,
    /// The current certificate and the time at which to replace it.
    current: Mutex<(Arc<Identity>, Instant)>,
}

impl OidcLogin {
    /// Gets the first certificate, or returns `None` if `STEADING_PIN` is not set.
    ///
    /// This call blocks, so that a rejected token is reported immediately instead of being retried
    /// as a connection error.
    ///
    /// # Errors
    ///
    /// [`Failure`] if no token is available or the farm rejects the token.
    pub fn from_environment(endpoints: &[Endpoint]) -> Result<Option<Self>, Failure> {
        let Some(pin) = non_empty_env_var(PIN_VAR) else { return Ok(None) };
        let pin = pin.parse().map_err(|_| {
            Failure::usage(format!(
                "{PIN_VAR} is not a valid pin\n  hint: `stead issuer list` prints the farm's pin"
            ))
        })?;
        let endpoints = endpoints.iter().filter(|endpoint| matches!(endpoint, Endpoint::Tls(_)));
        let endpoints: Vec<String> = endpoints.map(ToString::to_string).collect();
        let first = || tokio::runtime::Handle::current().block_on(exchange(&endpoints, pin));
        let held = Mutex::new(tokio::task::block_in_place(first)?);
        Ok(Some(Self { endpoints, pin, current: held }))
    }

    /// Returns the client certificate for a new connection, and renews the certificate if
    /// necessary.
    ///
    /// A connection closes when its certificate expires, and its requests then resume on a new
    /// connection.
    pub async fn identity(&self) -> Arc<Identity> {
        let mut held = self.current.lock().await;
        if held.1 <= Instant::now() {
            match exchange(&self.endpoints, self.pin).await {
                Ok(new) => *held = new,
                Err(why) => eprintln_wrapped!("warning: cannot renew the certificate: {why:#}"),
            }
        }
        Arc::clone(&held.0)
    }
}

async fn exchange(
    endpoints: &[String],
    pin: SpkiHash,
) -> Result<(Arc<Identity>, Instant), Failure> {
    let token = token(pin).await.context("cannot get an OIDC token").map_err(Failure::Usage)?;
    let exchanged =
        tokio::time::timeout(FIRST_RESPONSE_TIMEOUT, tls::exchange(endpoints, pin, token));
    let silent = || EnrollError::Refused(tonic::Status::unavailable("timed out"));
    let identity =
        exchanged.await.unwrap_or_else(|_| Err(silent())).map_err(|error| match error {
            EnrollError::Refused(status) => rpc_failure("authenticate with the OIDC token", status),
            error => Failure::Farm(error.into()),
        })?;
    let left_ms = identity.current().certified.not_after.as_ms().saturating_sub(now_ms());
    Ok((identity, Instant::now() + CERTIFICATE_REUSE_MAX.min(Duration::from_millis(left_ms / 2))))
}

/// Gets a current OIDC token from an environment variable, a file or the GitHub Actions token
/// endpoint.
async fn token(pin: SpkiHash) -> anyhow::Result<String> {
    if let Some(token) = non_empty_env_var("STEADING_ID_TOKEN") {
        return Ok(token.trim().to_owned());
    }
    if let Some(file) = non_empty_env_var("STEADING_ID_TOKEN_FILE").map(PathBuf::from) {
        let read = steading_base::read_text_file(&file);
        return Ok(read
            .with_context(|| format!("cannot read `{}`", file.display()))?
            .trim()
            .to_owned());
    }
    let asks = non_empty_env_var("ACTIONS_ID_TOKEN_REQUEST_URL")
        .zip(non_empty_env_var("ACTIONS_ID_TOKEN_REQUEST_TOKEN"));
    let (url, bearer) = asks.context(
        "no token source found; give the job `permissions: {id-token: write}`, or set \
         STEADING_ID_TOKEN or STEADING_ID_TOKEN_FILE",
    )?;
    let audience =
        non_empty_env_var("STEADING_AUDIENCE").unwrap_or_else(|| tls::default_audience(pin));
    let audience: String = audience.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let answer = http::get(&format!("{url}&audience={audience}"), &bearer).await?;
    let answer: Value = serde_json::from_str(&answer).unwrap_or_default();
    Ok(answer["value"].as_str().context("the CI system's response contains no token")?.to_owned())
}
