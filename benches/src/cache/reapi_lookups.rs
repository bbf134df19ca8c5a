//! Measures the REAPI lookup throughput of the farm's cache proxy, and of other REAPI servers for
//! comparison.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bazel_remote_apis::google::bytestream::ReadRequest;
use bazel_remote_apis::google::bytestream::byte_stream_client::ByteStreamClient;
use prost::Message as _;
use serde_json::json;
use steading_cas::hash::digest_of;
use steading_model::DigestFunction::Sha256;
use steading_proto::reapi::action_cache_client::ActionCacheClient;
use steading_proto::reapi::content_addressable_storage_client::ContentAddressableStorageClient;
use steading_proto::{reapi, reapi_digest};
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

use super::{output, printed_text};
use crate::report;
use crate::submit_latency::{connect, process};

const ACTIONS: usize = 500;
/// Output sizes. Every action has one output of each size.
const OUTPUT_BYTES: [usize; 3] = [500, 8_000, 120_000];
const CONCURRENCY: usize = 32;
const ROUNDS: usize = 5;
const ROUND: Duration = Duration::from_secs(1);

#[derive(Clone)]
struct Server {
    channel: Channel,
    instance: String,
}

/// Runs the benchmark. Each entry of `others` is a server to compare with, as
/// `NAME=http://HOST:PORT`, and must serve the instance name `bench`.
pub(crate) async fn measure(stead: &Path, scratch: &Path, others: &[String]) -> anyhow::Result<()> {
    let home = tempfile::tempdir()?;
    let farm = format!("unix:{}/s", home.path().display());
    let _coordinator = process(stead, &["coordinator", "--listen", &farm], scratch, "behind")?;
    connect(home.path().join("s")).await?;
    let command = |words: &[&str]| {
        let mut command = Command::new(stead);
        command.args(words).env("STEADING_COORDINATOR", &farm).env("XDG_CONFIG_HOME", home.path());
        command
    };
    output(&mut command(&["project", "add", "default"]))?;
    let _door = crate::submit_latency::start(
        command(&["door", "--listen", "127.0.0.1:0"]),
        scratch,
        "door",
    )?;
    let address = printed_text(scratch, "door", "listening on http://").await?;
    let lines = output(&mut command(&["door", "--listen", &address, "--lines", "bazel"]))?;
    let token = lines.lines().find_map(|it| it.strip_prefix("build --remote_instance_name="));
    let mut named = vec![("steading", format!("http://{address}"), token.context("no token")?)];
    for other in others {
        let (name, url) = other.split_once('=').context("--reapi is NAME=URL")?;
        named.push((name, url.to_owned(), "bench"));
    }
    let mut servers = Vec::new();
    for (name, url, instance) in named {
        let channel =
            Endpoint::new(url)?.connect().await.with_context(|| format!("reach {name}"))?;
        let server = Server { channel, instance: instance.to_owned() };
        server.fill().await.with_context(|| format!("fill {name}"))?;
        servers.push((name, server));
    }
    for (measure, reads) in [("lookups_a_second", false), ("mixed_reads_a_second", true)] {
        let mut rates = vec![Vec::new(); servers.len()];
        for _ in 0..ROUNDS {
            for ((name, server), rates) in servers.iter().zip(&mut rates) {
                rates.push(server.rate(reads).await.with_context(|| format!("ask {name}"))?);
                rates.sort_by(f64::total_cmp);
            }
        }
        let mut figures = json!({});
        for ((name, _), own) in servers.iter().zip(&rates) {
            let ratio = report::rounded(rates[0][ROUNDS / 2] / own[ROUNDS / 2]);
            figures[name] = json!({ "p50": own[ROUNDS / 2].round(), "steading_over_it": ratio });
        }
        report::print(measure, &figures);
    }
    Ok(())
}

impl Server {
    async fn fill(&self) -> anyhow::Result<()> {
        for number in 0..ACTIONS {
            let made = |bytes| format!("{number:09}\n").repeat(bytes / 10).into_bytes();
            let outputs = OUTPUT_BYTES.map(made);
            let output_files = outputs.iter().map(|bytes| reapi::OutputFile {
                path: bytes.len().to_string(),
                digest: digest(bytes),
                ..<_>::default()
            });
            let result =
                reapi::ActionResult { output_files: output_files.collect(), ..<_>::default() };
            let requests = outputs.into_iter().chain([action(number)]).map(|data| {
                reapi::batch_update_blobs_request::Request {
                    digest: digest(&data),
                    data,
                    compressor: 0,
                }
            });
            let (instance_name, requests) = (self.instance.clone(), requests.collect());
            let put =
                reapi::BatchUpdateBlobsRequest { instance_name, requests, digest_function: 0 };
            ContentAddressableStorageClient::new(self.channel.clone())
                .batch_update_blobs(put)
                .await?;
            let put = reapi::UpdateActionResultRequest {
                instance_name: self.instance.clone(),
                action_digest: digest(&action(number)),
                action_result: Some(result),
                ..<_>::default()
            };
            ActionCacheClient::new(self.channel.clone()).update_action_result(put).await?;
        }
        Ok(())
    }

    /// Measures lookup throughput, in actions per second.
    async fn rate(&self, reads: bool) -> anyhow::Result<f64> {
        let (began, mut askers) = (Instant::now(), JoinSet::new());
        for asker in 0..CONCURRENCY {
            let server = self.clone();
            askers.spawn(async move {
                let mut done = 0;
                while began.elapsed() < ROUND {
                    server.look_up((asker + done * CONCURRENCY) % ACTIONS, reads).await?;
                    done += 1;
                }
                anyhow::Ok(done)
            });
        }
        let done: usize = askers.join_all().await.into_iter().sum::<anyhow::Result<_>>()?;
        Ok(done as f64 / began.elapsed().as_secs_f64())
    }

    /// Looks up an action result. If `reads` is set, also checks that the outputs exist and
    /// downloads them, as Bazel does.
    async fn look_up(&self, number: usize, reads: bool) -> anyhow::Result<()> {
        let (instance_name, action_digest) = (self.instance.clone(), digest(&action(number)));
        let get = reapi::GetActionResultRequest { instance_name, action_digest, ..<_>::default() };
        let result = ActionCacheClient::new(self.channel.clone()).get_action_result(get).await?;
        if !reads {
            return Ok(());
        }
        let outputs = result.into_inner().output_files.into_iter().filter_map(|it| it.digest);
        let (instance_name, blob_digests) = (self.instance.clone(), outputs.collect::<Vec<_>>());
        let find =
            reapi::FindMissingBlobsRequest { instance_name, blob_digests, digest_function: 0 };
        let mut blobs = ContentAddressableStorageClient::new(self.channel.clone());
        let missing = blobs.find_missing_blobs(find.clone()).await?.into_inner();
        anyhow::ensure!(missing.missing_blob_digests.is_empty(), "outputs are missing");
        for reapi::Digest { hash, size_bytes } in find.blob_digests {
            let resource_name = format!("{}/blobs/{hash}/{size_bytes}", self.instance);
            let read = ReadRequest { resource_name, read_offset: 0, read_limit: 0 };
            let mut parts =
                ByteStreamClient::new(self.channel.clone()).read(read).await?.into_inner();
            let mut bytes = 0;
            while let Some(part) = parts.message().await? {
                bytes += part.data.len() as i64;
            }
            anyhow::ensure!(bytes == size_bytes, "an output is cut short");
        }
        Ok(())
    }
}

fn action(number: usize) -> Vec<u8> {
    reapi::Action { salt: number.to_le_bytes().to_vec(), ..<_>::default() }.encode_to_vec()
}

fn digest(bytes: &[u8]) -> Option<reapi::Digest> {
    Some(reapi_digest(&digest_of(Sha256, bytes)))
}
