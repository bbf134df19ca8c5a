//! Makes HTTP requests by running the system's `curl`.
//!
//! `curl` uses the machine's CA certificates and proxy settings, whereas the client in this binary
//! trusts only the farm's CAs.

use std::process::Stdio;

use anyhow::{Context as _, ensure};
use tokio::io::AsyncWriteExt as _;
use tonic::transport::Uri;

use crate::ui::text::clean;

/// Request timeout in seconds, and maximum response size in bytes.
const TIMEOUT_SECONDS: &str = "20";
const RESPONSE_BYTES_MAX: &str = "262144";

/// Returns the response body of a GET request. Plain HTTP is allowed only for loopback addresses,
/// and redirects are not followed.
///
/// # Errors
///
/// Fails if `curl` cannot run, the request fails, or the status is not 200.
pub(crate) async fn get(url: &str, bearer: Option<&str>) -> anyhow::Result<String> {
    let uri: Uri = url.parse().unwrap_or_default();
    let is_loopback = matches!(uri.host(), Some("127.0.0.1" | "localhost" | "[::1]"));
    let mut curl = tokio::process::Command::new("curl");
    // `--disable` stops curl from reading `.curlrc`, but only if it is the first argument.
    curl.args(["--disable", "--silent", "--show-error", "--globoff", "--header", "@-"]);
    curl.args(["--max-time", TIMEOUT_SECONDS, "--max-filesize", RESPONSE_BYTES_MAX]);
    match is_loopback {
        true => curl.args(["--proto", "=http,https", "--noproxy", "*"]),
        false => curl.args(["--proto", "=https"]),
    };
    curl.args(["--write-out", "\n%{http_code}", "--url", url]).kill_on_drop(true);
    let piped = curl.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().context("cannot run `curl`; check that it is installed")?;
    // Pass the token on stdin, because other users can see a process's arguments.
    if let (Some(mut input), Some(bearer)) = (child.stdin.take(), bearer) {
        input.write_all(format!("Authorization: Bearer {bearer}\n").as_bytes()).await?;
    }
    let output = child.wait_with_output().await?;
    ensure!(output.status.success(), "{}", clean(String::from_utf8_lossy(&output.stderr).trim()));
    let answer = String::from_utf8_lossy(&output.stdout);
    let (body, code) = answer.rsplit_once('\n').unwrap_or_default();
    ensure!(
        code == "200",
        "the server returned HTTP {code}: {}",
        clean(steading_model::limits::truncate_utf8(body, 400))
    );
    Ok(body.to_owned())
}
