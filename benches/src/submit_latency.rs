//! Measures the latency from submission to the start of the first step on an idle farm.
//!
//! The coordinator and the agent are real processes, and the client runs in this process. Other
//! benchmarks share this module's helpers for starting processes.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use serde_json::json;
use steading_proto::v1;
use steading_proto::v1::pipelines_client::PipelinesClient;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::disk_baseline::Disk;
use crate::report;

const SAMPLES: usize = 40;
/// Timeout for the coordinator to start listening.
const START_MAX: Duration = Duration::from_secs(20);

/// The digest of the empty `Directory`, which every store has: BLAKE3 of no bytes.
pub(crate) const EMPTY_ROOT: &str =
    "af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262/0";

/// Prints how long a submission takes until its first step's shell runs.
pub(crate) fn submit_to_start(stead: &Path, scratch: &Path, disk: &Disk) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(measure(stead, scratch, disk))
}

async fn measure(stead: &Path, scratch: &Path, disk: &Disk) -> anyhow::Result<()> {
    // Unix socket paths are limited to 108 bytes, and the scratch directory's path may be longer.
    let socket_dir = tempfile::tempdir()?;
    let endpoint = format!("unix:{}", socket_dir.path().join("s").display());
    let _coordinator =
        process(stead, &["coordinator", "--listen", &endpoint], scratch, "coordinator")?;
    let channel = connect(socket_dir.path().join("s")).await?;
    let _agent =
        process(stead, &["agent", "--user", "self", "--coordinator", &endpoint], scratch, "agent")?;
    let mut client = PipelinesClient::new(channel);
    let started_file = scratch.join("started");
    let mut samples = Vec::new();
    // Discard the first five runs as a warm-up. They start helper processes and open connections.
    for index in 0..SAMPLES + 5 {
        let sample = time_one_submission(&mut client, &started_file, index).await?;
        if index >= 5 {
            samples.push(sample);
        }
    }
    let budget = Duration::from_millis(10) + 3 * disk.overwrite_p50;
    report::print(
        "submit_to_step_start",
        &json!({
            "p50_ms": report::ms(report::percentile(&mut samples, 0.5)),
            "p90_ms": report::ms(report::percentile(&mut samples, 0.9)),
            "budget_p50_ms": report::ms(budget),
            "samples": SAMPLES,
        }),
    );
    Ok(())
}

async fn time_one_submission(
    client: &mut PipelinesClient<Channel>,
    started_file: &Path,
    index: usize,
) -> anyhow::Result<Duration> {
    let pipeline = "on: push\njobs:\n  j:\n    runs-on: ubuntu-latest\n    steps:\n      - run: date +%s%N > \"$STARTED\"\n";
    let submitted = SystemTime::now();
    let env = HashMap::from([("STARTED".to_owned(), started_file.display().to_string())]);
    run_to_success(client, format!("bench-{index}"), pipeline, env).await?;
    let nanos: u64 = std::fs::read_to_string(started_file)?.trim().parse()?;
    let started = UNIX_EPOCH + Duration::from_nanos(nanos);
    started.duration_since(submitted).context("the step started before it was submitted")
}

/// Submits a workflow without sources and waits until its run has succeeded.
pub(crate) async fn run_to_success(
    client: &mut PipelinesClient<Channel>,
    request_id: String,
    pipeline: &str,
    env: HashMap<String, String>,
) -> anyhow::Result<()> {
    let run_id = client
        .submit(v1::SubmitRequest {
            request_id,
            file: ".github/workflows/bench.yml".into(),
            pipeline: pipeline.to_owned().into(),
            source_digest: EMPTY_ROOT.into(),
            event_name: "push".into(),
            env,
            ..Default::default()
        })
        .await?
        .into_inner()
        .run_id;
    let mut watch = client.watch_run(v1::WatchRunRequest { run_id, token: 0 }).await?.into_inner();
    let mut conclusion = v1::Conclusion::Unspecified;
    while let Some(event) = watch.message().await? {
        conclusion = event.run.map(|run| run.conclusion()).unwrap_or_default();
    }
    anyhow::ensure!(conclusion == v1::Conclusion::Success, "run {run_id} ended as {conclusion:?}");
    Ok(())
}

/// Connects to the coordinator's socket, retrying for up to `START_MAX`.
pub(crate) async fn connect(socket: PathBuf) -> anyhow::Result<Channel> {
    let deadline = tokio::time::Instant::now() + START_MAX;
    loop {
        let path = socket.clone();
        let connector = tower::service_fn(move |_: Uri| {
            let path = path.clone();
            async move { UnixStream::connect(path).await.map(hyper_util::rt::TokioIo::new) }
        });
        match Endpoint::from_static("http://steading").connect_with_connector(connector).await {
            Ok(channel) => return Ok(channel),
            Err(error) if tokio::time::Instant::now() > deadline => {
                return Err(error).context("connect to the coordinator");
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

/// A process that is killed when it is dropped.
pub(crate) struct Process(Child);

impl Process {
    pub(crate) fn pid(&self) -> nix::unistd::Pid {
        nix::unistd::Pid::from_raw(self.0.id().cast_signed())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) fn process(
    stead: &Path,
    args: &[&str],
    scratch: &Path,
    name: &str,
) -> anyhow::Result<Process> {
    let mut command = Command::new(stead);
    command.args(args);
    start(command, scratch, name)
}

/// Starts `command` with `scratch/NAME` as its data directory and `scratch/NAME.log` as its log.
pub(crate) fn start(mut command: Command, scratch: &Path, name: &str) -> anyhow::Result<Process> {
    let data = scratch.join(name);
    std::fs::create_dir_all(&data)?;
    let log = std::fs::File::create(scratch.join(format!("{name}.log")))?;
    let child = command
        .arg("--data-dir")
        .arg(&data)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .with_context(|| format!("start {command:?}"))?;
    Ok(Process(child))
}
