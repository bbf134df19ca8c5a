//! Binds the listener for the coordinator's web UI (`--http`).

use anyhow::Context as _;
use steading_coordinator::HttpCertificate;
use tokio::net::TcpListener;

use crate::args;
use crate::ui::exit::Failure;

pub(super) struct WebListener {
    pub(super) listener: TcpListener,
    pub(super) certificate: Option<HttpCertificate>,
    /// The URL of the bound address.
    pub(super) url: String,
}

/// Binds the `--http` address. Returns `None` if the option was not passed.
pub(super) async fn bind(args: &args::Coordinator) -> Result<Option<WebListener>, Failure> {
    let Some(address) = args.http else { return Ok(None) };
    let read = |chain: &std::path::PathBuf| {
        HttpCertificate::read(chain.clone(), args.http_key.as_ref().unwrap_or(chain).clone())
    };
    let certificate = args.http_cert.as_ref().map(read).transpose().map_err(Failure::Usage)?;
    if certificate.is_none() && !address.ip().is_loopback() {
        return Err(Failure::usage(format!(
            "serving the web UI on {address} without TLS would expose web sessions to the \
             network\n  \
             hint: pass --http-cert, or listen on 127.0.0.1 behind a reverse proxy"
        )));
    }
    let listener = TcpListener::bind(address)
        .await
        .with_context(|| format!("cannot serve the web UI on {address}"))?;
    let bound = listener.local_addr()?;
    let url = match certificate.is_some() {
        true => format!("https://{bound}").trim_end_matches(":443").to_owned(),
        false => format!("http://{bound}").trim_end_matches(":80").to_owned(),
    };
    Ok(Some(WebListener { listener, certificate, url }))
}
