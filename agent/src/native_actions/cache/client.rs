//! Client for the agent's Actions cache API. It uses the same protocol as GitHub's clients.

use std::env;
use std::io::{self, Read, Write};
use std::time::Duration;

use serde_json::{Value, json};
use ureq::Agent;
use ureq::http::Response;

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
    agent: Agent,
    /// Base URL of the API, with a trailing `/`.
    base_url: String,
    token: String,
}

impl CacheClient {
    pub(crate) fn new() -> Result<Self, String> {
        let variable = |name: &str| env::var(name).map_err(|_| format!("{name} is not set"));
        let agent = Agent::config_builder()
            .http_status_as_error(false)
            // The API server is on this host, so bypass any proxy.
            .proxy(None)
            .timeout_recv_response(Some(RESPONSE_TIMEOUT))
            .build();
        let (origin, token) =
            (variable("ACTIONS_RESULTS_URL")?, variable("ACTIONS_RUNTIME_TOKEN")?);
        Ok(Self { agent: agent.into(), base_url: origin, token })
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

    pub(crate) fn read(&self, url: &str) -> Result<impl Read + use<>, String> {
        let response = self.agent.get(url).call().map_err(|error| error.to_string())?;
        match response.status().is_success() {
            true => Ok(response.into_body().into_reader()),
            false => Err(error_message(response)),
        }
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
            block: Vec::new(),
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
        let request = self.agent.post(format!("{}{CACHES}/{method}", self.base_url));
        let request = request
            .header("authorization", format!("Bearer {}", self.token))
            .header("content-type", "application/json");
        let mut response = request.send(payload.to_string()).map_err(|error| error.to_string())?;
        if response.status() == 409 {
            return Ok(None);
        }
        if !response.status().is_success() {
            return Err(error_message(response));
        }
        let text = response.body_mut().read_to_string().map_err(|error| error.to_string())?;
        serde_json::from_str(&text).map(Some).map_err(|error| error.to_string())
    }
}

fn error_message(mut response: Response<ureq::Body>) -> String {
    let text = response.body_mut().read_to_string().unwrap_or_default();
    let body: Value = serde_json::from_str(&text).unwrap_or_default();
    body["msg"].as_str().map_or_else(|| response.status().to_string(), str::to_owned)
}

/// Uploads written data in blocks. `flush` commits the block list.
#[derive(Debug)]
pub(crate) struct Upload<'a> {
    service: &'a CacheClient,
    url: String,
    block: Vec<u8>,
    sent: Vec<String>,
    /// Total number of bytes written.
    pub(crate) bytes: u64,
}

impl Upload<'_> {
    fn put(&self, query: &str, body: &[u8]) -> io::Result<()> {
        let url = format!("{}&comp={query}", self.url);
        let response = self.service.agent.put(url).send(body).map_err(io::Error::other)?;
        if response.status().is_success() {
            Ok(())
        } else {
            Err(io::Error::other(error_message(response)))
        }
    }

    fn send(&mut self) -> io::Result<()> {
        let id = format!("{:08}", self.sent.len());
        self.put(&format!("block&blockid={id}"), &self.block)?;
        self.block.clear();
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
        self.put("blocklist", list.as_bytes())
    }
}
