//! HTTP requests to another CI system. They use the machine's CA certificates and proxy settings,
//! whereas the gRPC client trusts only the farm's CAs.

use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use http_body_util::{BodyExt as _, Limited};
use reqwest::redirect::Policy;
use reqwest::{Body, Certificate, Client, StatusCode, Url};
use steading_model::limits::truncate_utf8;

use crate::env::non_empty_env_var;
use crate::ui::text::clean;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const RESPONSE_BYTES_MAX: usize = 256 << 10;

/// Returns the response body of a GET request. Plain HTTP is allowed only for loopback addresses,
/// and redirects are not followed.
///
/// # Errors
///
/// Fails if the request fails, the response is too large, or the status is not 200.
pub(crate) async fn get(url: &str, bearer: &str) -> anyhow::Result<String> {
    let url = Url::parse(url).context("invalid URL")?;
    let request = client_for(&url)?.get(url).bearer_auth(bearer);
    let response = request.send().await.map_err(reqwest::Error::without_url)?;
    let status = response.status();
    let body = Limited::new(Body::from(response), RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(|error| anyhow!(error)).context("cannot read the response")?.to_bytes();
    let body = String::from_utf8_lossy(&body);
    ensure!(
        status == StatusCode::OK,
        "the server returned HTTP {}: {}",
        status.as_u16(),
        clean(truncate_utf8(&body, 400))
    );
    Ok(body.into_owned())
}

fn client_for(url: &Url) -> anyhow::Result<Client> {
    let is_loopback = matches!(url.host_str(), Some("127.0.0.1" | "localhost" | "[::1]"));
    let is_https = url.scheme() == "https";
    ensure!(
        is_https || is_loopback,
        "the URL must use HTTPS, unless its host is a loopback address"
    );
    let mut builder = Client::builder()
        .user_agent(concat!("steading/", env!("CARGO_PKG_VERSION")))
        .redirect(Policy::none())
        .timeout(REQUEST_TIMEOUT);
    if is_loopback {
        builder = builder.no_proxy();
    }
    if !is_https {
        // Plain HTTP must work on a machine without CA certificates.
        builder = builder.tls_certs_only([]);
    } else if let Some(file) = non_empty_env_var("CURL_CA_BUNDLE") {
        // reqwest itself reads only `SSL_CERT_FILE` and `SSL_CERT_DIR`.
        let pem = std::fs::read(&file).with_context(|| format!("cannot read `{file}`"))?;
        builder = builder.tls_certs_only(Certificate::from_pem_bundle(&pem)?);
    }
    Ok(builder.build()?)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// Calls `get` on a local server that sends one response.
    async fn get_from_server(status_and_headers: &str, body: &str) -> anyhow::Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut lines = BufReader::new(&mut stream).lines();
            while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
            let response = format!("HTTP/1.1 {status_and_headers}\r\n\r\n{body}");
            // The client stops reading an oversized response.
            let _ = stream.write_all(response.as_bytes()).await;
        };
        tokio::join!(get(&url, "token"), serve).0
    }

    #[tokio::test]
    async fn only_a_small_response_with_status_200_is_accepted() {
        assert_eq!(get_from_server("200 OK", "value").await.unwrap(), "value");
        let redirected = get_from_server("302 Found\r\nlocation: /other", "moved").await;
        assert_eq!(redirected.unwrap_err().to_string(), "the server returned HTTP 302: moved");
        let oversized = get_from_server("200 OK", &"x".repeat(RESPONSE_BYTES_MAX + 1)).await;
        assert_eq!(oversized.unwrap_err().to_string(), "cannot read the response");
    }

    #[test]
    fn plain_http_is_allowed_only_for_loopback_addresses() {
        for (url, is_allowed) in [("http://[::1]/", true), ("http://ci.invalid/", false)] {
            assert_eq!(client_for(&url.parse().unwrap()).is_ok(), is_allowed, "{url}");
        }
    }
}
