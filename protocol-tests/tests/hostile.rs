//! The story of a farm with a client that means it harm. `STEADING_HOSTILE_SECONDS` says for how
//! long, and `STEADING_HOSTILE_JOBS` with how many jobs of 256 legs each; a run takes 39.

use crate::STEAD;
use std::collections::VecDeque;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use steading_model::limits;
use steading_proto::tls::{self, JoinToken, Windows};
use steading_proto::v1;
use steading_proto::v1::pipelines_client::PipelinesClient;
use steading_protocol_tests::cluster::Cluster;
use steading_protocol_tests::farm::wait_for_lines;
use steading_protocol_tests::jobs::{next_short, number};
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

/// How long it goes on unless somebody says otherwise.
const SECONDS: usize = 10;

/// Runs of one short job that the other client submits before, to compare with.
const BEFORE: usize = 5;

/// Legs of the largest matrix, and how many such jobs a run may have.
const LEGS: usize = 256;
const JOBS_MAX: usize = 39;

/// How many it has in a story that is short.
const JOBS: usize = 4;

/// Says far more than waits for one reader, and goes on for as long as the farm is there.
const TALKS: &str = r#"on: push
jobs:
  talks:
    runs-on: ubuntu-latest
    steps:
      - run: |
          seq 1000000
          echo "it talked" >> "DIR/talked"
          exec sleep infinity
"#;

/// Logs and runs that are followed at a time, and not read.
const FOLLOWED: usize = 100;
/// How soon another one takes the place of the oldest: who leads may change.
const ANOTHER: Duration = Duration::from_secs(1);

/// Most memory that a coordinator may take: a state that is as full as it may be. And most of the
/// disk for all and their origin. Bytes.
const MEMORY_MAX: u64 = limits::JOBS_MAX as u64 * limits::JOB_ROW_BYTES_MAX as u64;
const DISK_MAX: u64 = 8 << 30;

/// By how much the hostile client's threads give way to all others.
const GIVES_WAY: i32 = 19;

/// How much longer another client's job may wait than before, and what a busy machine adds.
const SLOWER: u32 = 3;
const BUSY: Duration = Duration::from_secs(5);

/// BLAKE3 of the empty `Directory`, which every store has.
const EMPTY_ROOT: &str = "af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262/0";

#[test]
fn a_hostile_client_neither_fills_the_farm_nor_holds_up_others() {
    let farm = Cluster::start(STEAD, 3, 2, 2);
    let dir = farm.farm().dir();
    farm.farm().shared_file("talked");
    let talks = TALKS.replace("DIR", &dir.display().to_string());
    let talking = farm.submit(&farm.farm().project("talks", &talks, &[]));
    wait_for_lines(&dir.join("talked"), 1);
    let mut before: Vec<_> = (0..BEFORE).map(|_| next_short(&farm, SystemTime::now())).collect();

    // Nobody waits for its end where the test fails.
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    // On a machine of its own it would take no processor from the farm.
    runtime.enable_all().on_thread_start(|| {
        let _ = rustix::process::nice(GIVES_WAY);
    });
    let runtime: &'static _ = Box::leak(Box::new(runtime.build().unwrap()));
    let token = farm.token(&["--role", "client", "--name", "mallory"]);
    farm.stead(&["grant", "add", "mallory", "run", "--project", "*"]);
    let token = token.parse::<JoinToken>().unwrap();
    let endpoint = farm.endpoint(farm.leader());
    let home = dir.join("mallory");
    let joined = tls::join(std::slice::from_ref(&endpoint), &token, "mallory", &home, Vec::new());
    let identity = runtime.block_on(joined).unwrap().identity;
    let _entered = runtime.enter();
    let channel = || tls::channel(&endpoint, Arc::clone(&identity)).unwrap();
    let tally = Arc::new(Tally::default());
    let mut attacks = JoinSet::new();
    attacks.spawn(fills(channel(), Arc::clone(&tally)));
    attacks.spawn(asks_for_too_much(channel(), Arc::clone(&tally)));
    attacks.spawn(repeats(channel(), Arc::clone(&tally)));
    // One that is not read leaves room for the others of its connection.
    let patient = tls::channel_with(&endpoint, Arc::clone(&identity), Windows::PATIENT).unwrap();
    attacks.spawn(reads_nothing(patient, Arc::clone(&tally)));

    let seconds = number("STEADING_HOSTILE_SECONDS", SECONDS) as u64;
    let until = Instant::now() + Duration::from_secs(seconds);
    let mut meanwhile = Vec::new();
    while meanwhile.len() < BEFORE || Instant::now() < until || !tally.has_all() {
        meanwhile.push(next_short(&farm, SystemTime::now()));
    }
    if let Some(ended) = attacks.try_join_next() {
        panic!("an attack ended: {ended:?}\n{}", farm.logs());
    }
    runtime.block_on(attacks.shutdown());

    let (before, meanwhile) = (median(&mut before), median(&mut meanwhile));
    let memory: Vec<u64> = (0..3).map(|number| farm.most_memory(number)).collect();
    let disk = size(dir);
    println!(
        "a job started {before:?} after its submission, and {meanwhile:?} meanwhile; coordinators \
         took {:?} MiB of memory and, with their origin, {} MiB of the disk; {tally:?}",
        memory.iter().map(|bytes| bytes >> 20).collect::<Vec<_>>(),
        disk >> 20
    );
    let run_id = talking.trim_start_matches("run-").parse().unwrap();
    let run = runtime.block_on(client(channel()).get_run(v1::GetRunRequest { run_id }));
    let conclusion = run.unwrap().into_inner().conclusion();
    let goes_on = v1::Conclusion::Unspecified;
    assert_eq!(conclusion, goes_on, "its log was to be followed all the time");
    assert!(meanwhile < before * SLOWER + BUSY, "{meanwhile:?}, before {before:?}");
    assert!(memory.iter().all(|bytes| *bytes < MEMORY_MAX), "{memory:?}");
    assert!(disk < DISK_MAX, "{disk}");
}

/// What the hostile client got.
#[derive(Debug, Default)]
struct Tally {
    /// The largest runs that were taken.
    large: AtomicU64,
    /// Runs that are too large, all refused.
    refused: AtomicU64,
    /// Requests that were said again and again.
    repeated: AtomicU64,
    /// Logs and runs under way of which something came, and the rest was never taken.
    held: AtomicU64,
}

impl Tally {
    /// Whether each was tried with success.
    fn has_all(&self) -> bool {
        let all = [&self.large, &self.refused, &self.repeated];
        all.into_iter().all(|count| count.load(Ordering::Relaxed) > 0)
            && self.held.load(Ordering::Relaxed) >= FOLLOWED as u64
    }
}

/// Submits the largest runs there may be, cancels them, has them retried and cancels them again.
async fn fills(channel: Channel, tally: Arc<Tally>) {
    let mut client = client(channel);
    let event = format!("{{\"text\": \"{}\"}}", "x".repeat(1_000_000));
    loop {
        let request = v1::SubmitRequest {
            event_payload: event.clone().into(),
            ..submission(&tally, "large", &matrix(number("STEADING_HOSTILE_JOBS", JOBS)))
        };
        match client.submit(request).await {
            Ok(run) => {
                tally.large.fetch_add(1, Ordering::Relaxed);
                let run_id = run.into_inner().run_id;
                for again in 0..3 {
                    let request_id = format!("cancel-{run_id}-{again}");
                    let cancel = v1::CancelRunRequest { run_id, request_id, ..Default::default() };
                    expected(client.cancel_run(cancel).await);
                    let retry = v1::RetryRunRequest { run_id, ..Default::default() };
                    expected(client.retry_run(retry).await);
                }
                let cancel = v1::CancelRunRequest { run_id, ..Default::default() };
                expected(client.cancel_run(cancel).await);
            }
            Err(status) => expected::<()>(Err(status)),
        }
    }
}

/// Submits runs with one job too many.
async fn asks_for_too_much(channel: Channel, tally: Arc<Tally>) {
    let mut client = client(channel);
    loop {
        let taken = client.submit(submission(&tally, "too-large", &matrix(JOBS_MAX + 1))).await;
        let status = taken.expect_err("it has too many jobs");
        if status.code() != Code::InvalidArgument {
            expected::<()>(Err(status));
            continue;
        }
        assert!(status.message().contains("more than 10000 jobs"), "{status}");
        tally.refused.fetch_add(1, Ordering::Relaxed);
    }
}

/// Says one submission again and again, and makes many that differ in nothing but their ids.
async fn repeats(channel: Channel, tally: Arc<Tally>) {
    let mut client = client(channel);
    let small = "on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [{run: 'true'}]}}\n";
    let same = submission(&tally, "the-same", small);
    let mut first = None;
    loop {
        if let Ok(run) = client.submit(same.clone()).await {
            let run = run.into_inner().run_id;
            assert_eq!(*first.get_or_insert(run), run, "one request has one effect");
        }
        expected(client.submit(submission(&tally, "small", small)).await);
        tally.repeated.fetch_add(1, Ordering::Relaxed);
    }
}

/// Follows the log and the run of the farm's first job, which goes on, again and again, and
/// takes nothing of them but the first message.
async fn reads_nothing(channel: Channel, tally: Arc<Tally>) {
    let mut client = client(channel);
    let mut held = VecDeque::new();
    let mut turns = tokio::time::interval(ANOTHER);
    loop {
        if held.len() == FOLLOWED {
            turns.tick().await;
            held.pop_front();
        }
        let log = v1::ReadLogRequest { run_id: 1, job_id: 1, follow: true, ..Default::default() };
        let run = v1::WatchRunRequest { run_id: 1, token: 0 };
        match (first(client.read_log(log).await).await, first(client.watch_run(run).await).await) {
            (Ok(log), Ok(run)) => held.push_back((log, run)),
            (Err(status), _) | (_, Err(status)) => expected::<()>(Err(status)),
        }
        tally.held.store(held.len() as u64, Ordering::Relaxed);
    }
}

/// The answer, once something of it came.
async fn first<T>(answer: Result<Response<Streaming<T>>, Status>) -> Result<Streaming<T>, Status> {
    let mut stream = answer?.into_inner();
    let message = stream.message().await?;
    message.map(|_| stream).ok_or_else(|| Status::unavailable("it ended with nothing in it"))
}

fn client(channel: Channel) -> PipelinesClient<Channel> {
    PipelinesClient::new(channel)
}

/// Whatever is refused is refused for a reason that a client can act on.
fn expected<T>(answer: Result<T, Status>) {
    let Err(status) = answer else { return };
    let known =
        [Code::ResourceExhausted, Code::Unavailable, Code::FailedPrecondition, Code::Aborted];
    // No answer of the farm's: on a busy machine this client gives way until it loses its connection. That the
    // coordinator lives is seen at the end.
    let is_cut_off =
        std::error::Error::source(&status).is_some_and(|it| it.is::<tonic::transport::Error>());
    assert!(known.contains(&status.code()) || is_cut_off, "{status}");
}

fn submission(tally: &Tally, what: &str, pipeline: &str) -> v1::SubmitRequest {
    let counts = [&tally.large, &tally.refused, &tally.repeated];
    let number: u64 = counts.iter().map(|count| count.load(Ordering::Relaxed)).sum();
    v1::SubmitRequest {
        project: "mallory".into(),
        request_id: format!("{what}-{number}"),
        file: ".github/workflows/main.yml".into(),
        pipeline: pipeline.as_bytes().to_vec().into(),
        source_digest: EMPTY_ROOT.into(),
        event_name: "push".into(),
        ..Default::default()
    }
}

/// So many jobs of the largest matrix each.
fn matrix(jobs: usize) -> String {
    let legs: Vec<String> = (0..LEGS).map(|leg| leg.to_string()).collect();
    let job = |number| {
        format!(
            "  j{number}:\n    runs-on: ubuntu-latest\n    strategy: {{matrix: {{leg: [{}]}}}}\n    \
             steps: [{{run: 'true'}}]\n",
            legs.join(", ")
        )
    };
    format!("on: push\njobs:\n{}", (0..jobs).map(job).collect::<String>())
}

fn median(times: &mut [Duration]) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

/// What a folder takes of the disk.
fn size(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| {
        let about = entry.path().symlink_metadata().ok()?;
        Some(if about.is_dir() { size(&entry.path()) } else { about.blocks() * 512 })
    });
    sizes.sum()
}
