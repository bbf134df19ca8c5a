//! Client for the agent's Actions cache API. It uses the same protocol as GitHub's clients.
//!
//! The client blocks, because `tar` and zstd read and write synchronously. Its runtime runs only
//! during a call.

use std::env;
use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use reqwest::{Client, RequestBuilder, Response, StatusCode};
use serde_json::{Value, json};
use steading_base::format_error_chain;
use tokio::runtime::{self, Runtime};

/// Size of one upload block, in bytes.
const BLOCK_BYTES: usize = 32 << 20;

/// Response timeout. It is long because the agent may have to fetch the archive from remote storage
/// first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3_600);

const CACHES: &str = "twirp/github.actions.results.api.v1.CacheService";

/// Generic error message for an HTTP 409 response.
const ALREADY_EXISTS: &str = "the cache entry already exists";

/// A cache API client that authenticates with the job's runtime token.
#[derive(Debug)]
pub(crate) struct CacheClient {
    client: Client,
    runtime: Runtime,
    /// Base URL of the API, with a trailing `/`.
    base_url: String,
    token: String,
}

impl CacheClient {
    pub(crate) fn new() -> Result<Self, String> {
        let variable = |name: &str| env::var(name).map_err(|_| format!("{name} is not set"));
        let (base_url, token) =
            (variable("ACTIONS_RESULTS_URL")?, variable("ACTIONS_RUNTIME_TOKEN")?);
        let client = Client::builder()
            // The API server is on this host and uses plain HTTP, so bypass any proxy and do not
            // load the system's CA certificates.
            .no_proxy()
            .tls_certs_only([])
            // Between calls, the runtime cannot notice that the server closed an idle connection.
            .pool_max_idle_per_host(0)
            // A server with a slow disk may stop reading an upload for a long time.
            .tcp_user_timeout(None)
            .build()
            .map_err(describe)?;
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| format!("cannot start the HTTP client: {error}"))?;
        Ok(Self { client, runtime, base_url, token })
    }

    /// Looks up a cache entry. Returns the matched key and the download URL of its archive.
    pub(crate) fn find(
        &self,
        keys: &[String],
        version: &str,
    ) -> Result<Option<(String, String)>, String> {
        let (key, others) = keys.split_first().ok_or("no cache key was given")?;
        let payload = json!({"key": key, "restore_keys": others, "version": version});
        let found =
            self.call_method("GetCacheEntryDownloadURL", &payload)?.ok_or(ALREADY_EXISTS)?;
        let text = |name: &str| found[name].as_str().map(str::to_owned);
        Ok(text("matched_key").zip(text("signed_download_url")))
    }

    /// Starts to download an archive.
    pub(crate) fn read(&self, url: &str) -> Result<impl Read + use<'_>, String> {
        let response = self.require_success(self.send(self.client.get(url))?)?;
        Ok(Download { runtime: &self.runtime, response, chunk: Bytes::new() })
    }

    /// Reserves a cache entry and returns a writer for its archive.
    pub(crate) fn create(&self, key: &str, version: &str) -> Result<Upload<'_>, String> {
        let made =
            self.call_method("CreateCacheEntry", &json!({"key": key, "version": version}))?;
        let made = made.ok_or_else(|| {
            format!(
                "Unable to reserve cache with key {key}, another job has saved or is creating \
                 this cache."
            )
        })?;
        let url =
            made["signed_upload_url"].as_str().ok_or("the cache service returned no upload URL")?;
        Ok(Upload {
            service: self,
            url: url.to_owned(),
            block: BytesMut::new(),
            sent: Vec::new(),
            bytes: 0,
        })
    }

    pub(crate) fn finish(&self, key: &str, version: &str, bytes: u64) -> Result<(), String> {
        let payload = json!({"key": key, "version": version, "size_bytes": bytes.to_string()});
        self.call_method("FinalizeCacheEntryUpload", &payload)?.ok_or(ALREADY_EXISTS)?;
        Ok(())
    }

    /// Calls a Twirp method. Returns `None` on a conflict, which means that another job owns the
    /// entry.
    fn call_method(&self, method: &str, payload: &Value) -> Result<Option<Value>, String> {
        let request = self.client.post(format!("{}{CACHES}/{method}", self.base_url));
        let response = self.send(request.bearer_auth(&self.token).json(payload))?;
        if response.status() == StatusCode::CONFLICT {
            return Ok(None);
        }
        self.runtime.block_on(self.require_success(response)?.json()).map(Some).map_err(describe)
    }

    /// Sends a request and waits for the response's headers.
    fn send(&self, request: RequestBuilder) -> Result<Response, String> {
        let sent = async { tokio::time::timeout(RESPONSE_TIMEOUT, request.send()).await };
        let seconds = RESPONSE_TIMEOUT.as_secs();
        let timed_out = |_| format!("the cache service did not respond within {seconds}s");
        self.runtime.block_on(sent).map_err(timed_out)?.map_err(describe)
    }

    /// Converts an error response into the server's message.
    fn require_success(&self, response: Response) -> Result<Response, String> {
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body: Value = self.runtime.block_on(response.json()).unwrap_or_default();
        Err(body["msg"].as_str().map_or_else(|| status.to_string(), str::to_owned))
    }
}

/// Uploads written data in blocks. `flush` commits the block list.
#[derive(Debug)]
pub(crate) struct Upload<'a> {
    service: &'a CacheClient,
    url: String,
    block: BytesMut,
    sent: Vec<String>,
    /// Total number of bytes written.
    pub(crate) bytes: u64,
}

impl Upload<'_> {
    fn put(&self, query: &str, body: Bytes) -> io::Result<()> {
        let request = self.service.client.put(format!("{}&comp={query}", self.url)).body(body);
        let response = self.service.send(request).and_then(|it| self.service.require_success(it));
        response.map(drop).map_err(io::Error::other)
    }

    fn send(&mut self) -> io::Result<()> {
        let id = format!("{:08}", self.sent.len());
        let block = self.block.split().freeze();
        self.put(&format!("block&blockid={id}"), block)?;
        self.sent.push(id);
        Ok(())
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(BLOCK_BYTES - self.block.len())];
        self.block.extend_from_slice(part);
        self.bytes += part.len() as u64;
        if self.block.len() == BLOCK_BYTES {
            self.send()?;
        }
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if !self.block.is_empty() {
            self.send()?;
        }
        let ids = self.sent.iter().map(|id| format!("<Latest>{id}</Latest>"));
        let list = format!("<BlockList>{}</BlockList>", ids.collect::<String>());
        self.put("blocklist", list.into())
    }
}

/// Streams the body of a response.
struct Download<'a> {
    runtime: &'a Runtime,
    response: Response,
    /// The unread part of the latest chunk.
    chunk: Bytes,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let next = self.runtime.block_on(self.response.chunk());
            let Some(next) = next.map_err(describe).map_err(io::Error::other)? else {
                return Ok(0);
            };
            self.chunk = next;
        }
        (&mut self.chunk).reader().read(buffer)
    }
}

/// Formats an error without its URL, because a signed URL contains a secret.
fn describe(error: reqwest::Error) -> String {
    format_error_chain(&error.without_url())
}
