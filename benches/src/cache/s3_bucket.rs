//! Measures uploads and cache hits for a tree of 20,000 small files, in an S3 bucket with 30 ms of
//! latency per request.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::json;
use steading_cas::client::actions::Actions;
use steading_cas::hash::digest_of;
use steading_cas::{Blobs, RemoteBlobs, source};
use steading_model::Digest;
use steading_model::DigestFunction::Blake3;
use steading_proto::{reapi, reapi_digest};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::{make_tree, output, store};
use crate::report;
use crate::submit_latency::{connect, start};

const FILES: usize = 20_000;
const FILE_BYTES: usize = 5_000;
const ROUNDS: usize = 5;
const LATENCY: Duration = Duration::from_millis(30);
/// Timeout for a restarted coordinator to answer a lookup from the bucket.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const PROJECT: &str = "default";
const SCOPE: &str = "default/own/bench";

/// Runs the benchmark against the S3 bucket at `url` (`http://HOST:PORT/BUCKET`). Credentials come
/// from the environment.
pub(crate) async fn measure(stead: &Path, scratch: &Path, url: &str) -> anyhow::Result<()> {
    let parts = url.strip_prefix("http://").and_then(|it| it.split_once('/'));
    let (server, bucket) = parts.context("--bucket is http://HOST:PORT/BUCKET")?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let slow = format!("http://{}", listener.local_addr()?);
    let mut beside = JoinSet::new();
    beside.spawn(latency_proxy(listener, server.to_owned()));

    let sockets = tempfile::tempdir()?;
    let socket = sockets.path().join("s");
    let place = format!("s3://{bucket}/{}", std::time::UNIX_EPOCH.elapsed()?.as_nanos());
    let coordinator = || {
        let mut command = Command::new(stead);
        command.args(["coordinator", "--object-store", &place, "--listen"]);
        command.arg(format!("unix:{}", socket.display()));
        command.env("AWS_ENDPOINT", &slow).env("AWS_ALLOW_HTTP", "true");
        start(command, scratch, "in-bucket")
    };
    let local = store(&scratch.join("layers"))?;
    let action = |round: usize| digest_of(Blake3, &round.to_le_bytes());
    let (mut durable, mut written, mut hits) = (Vec::new(), Vec::new(), Vec::new());

    let running = coordinator()?;
    let channel = connect(socket.clone()).await?;
    let farm = format!("unix:{}", socket.display());
    output(Command::new(stead).args(["project", "add", PROJECT, "--coordinator", &farm]))?;
    let remote = RemoteBlobs::new(channel.clone(), PROJECT.to_owned());
    let (blobs, actions) =
        (Blobs::Tiered { local: local.clone(), remote }, Actions::remote(channel));
    for round in 0..ROUNDS {
        let dir = scratch.join(format!("layer-{round}"));
        make_tree(&dir, FILES, FILE_BYTES)?;
        let root = source::snapshot(&local, &dir, &scratch.join(format!("memo-{round}")))?.root;
        let began = Instant::now();
        blobs.upload_tree(&root).await?;
        durable.push(began.elapsed());
        let root_directory_digest = Some(reapi_digest(&root));
        let layer = reapi::OutputDirectory { root_directory_digest, ..<_>::default() };
        let result = reapi::ActionResult { output_directories: vec![layer], ..<_>::default() };
        let began = Instant::now();
        actions.update_action_result(SCOPE, &action(round), result).await?;
        written.push(began.elapsed());
    }
    drop(running);

    // Restart the coordinator without its local cache, to measure hits as a new leader would serve
    // them.
    std::fs::remove_dir_all(scratch.join("in-bucket/cas"))?;
    let _running = coordinator()?;
    let actions = Actions::remote(connect(socket).await?);
    wait_until_ready(&actions, &action(ROUNDS)).await?;
    for round in 0..ROUNDS {
        let began = Instant::now();
        actions
            .get_action_result(SCOPE, &action(round))
            .await?
            .context("the stored result is not a cache hit")?;
        hits.push(began.elapsed());
    }
    report::print(
        "layer_of_20000_files_in_a_bucket",
        &json!({
            "request_ms": report::ms(LATENCY),
            "durable_p50_ms": report::ms(report::percentile(&mut durable, 0.5)),
            "budget_durable_ms": 3_000,
            "result_written_p50_ms": report::ms(report::percentile(&mut written, 0.5)),
            "hit_p50_ms": report::ms(report::percentile(&mut hits, 0.5)),
            "hit_max_ms": report::ms(report::percentile(&mut hits, 1.0)),
            "budget_hit_ms": 100,
        }),
    );
    Ok(())
}

/// Looks up `action` until the coordinator answers, for at most `READY_TIMEOUT`.
async fn wait_until_ready(actions: &Actions, action: &Digest) -> anyhow::Result<()> {
    let mut last_error = anyhow::anyhow!("the lookup got no response");
    let poll = async {
        while let Err(error) = actions.get_action_result(SCOPE, action).await {
            last_error = error.into();
            tokio::time::sleep(LATENCY).await;
        }
    };
    let ready = tokio::time::timeout(READY_TIMEOUT, Box::pin(poll)).await;
    ready.map_err(|_| last_error).with_context(|| {
        format!("the coordinator is not ready after {READY_TIMEOUT:?}; check the S3 server")
    })
}

/// Proxies TCP connections to `server` and delays each HTTP response by `LATENCY`.
async fn latency_proxy(listener: TcpListener, server: String) -> std::io::Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (near, far) = (listener.accept().await?.0, TcpStream::connect(&server).await?);
        near.set_nodelay(true).and(far.set_nodelay(true))?;
        let ((mut asked, mut told), (mut answers, mut asks)) =
            (near.into_split(), far.into_split());
        connections.spawn(async move { tokio::io::copy(&mut asked, &mut asks).await.map(drop) });
        connections.spawn(async move {
            let mut buffer = vec![0; 256 << 10];
            while let read @ 1.. = answers.read(&mut buffer).await? {
                if buffer.starts_with(b"HTTP/1.") {
                    tokio::time::sleep(LATENCY).await;
                }
                told.write_all(&buffer[..read]).await?;
            }
            Ok(())
        });
    }
}
