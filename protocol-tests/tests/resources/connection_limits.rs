//! Tests that many long-lived log readers cannot exhaust a coordinator's file descriptors and lock
//! out agents or admins.

use crate::STEAD;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use steading_proto::tls::{self, Identity, JoinToken};
use steading_proto::v1;
use steading_proto::v1::pipelines_client::PipelinesClient;
use steading_protocol_tests::job_workloads::{LongJobs, submit_short, wait_for_success};
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::wait_for;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

/// The coordinator's limit on open files.
const FILES: usize = 256;

/// Number of clients that follow one job's log, each over its own connection.
const READERS: usize = 300;
/// How long a client waits for a connection before the test fails.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval at which a rejected reader retries.
const RETRY: Duration = Duration::from_secs(1);

#[test]
fn log_readers_do_not_starve_agents_or_admins() {
    let programs = tempfile::tempdir().unwrap();
    let mut farm = Cluster::start(&with_few_files(programs.path()), 1, 1, 2);
    let jobs = LongJobs::start(&farm, 1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let token = farm.token(&["--role", "client", "--name", "ci"]).parse::<JoinToken>().unwrap();
    let (endpoint, home) = (farm.endpoint(0), farm.farm().dir().join("ci"));
    let endpoints = [endpoint.clone()];
    let joined = runtime.block_on(tls::join(&endpoints, &token, "ci", &home, Vec::new())).unwrap();
    let socket = farm.data_dir(0).join("admin.sock");

    for way in [Transport::Member(endpoint, joined.identity), Transport::Socket(socket)] {
        let mut readers = JoinSet::new();
        let (came, mut coming) = mpsc::channel(READERS);
        for _ in 0..READERS {
            readers.spawn_on(read(way.clone(), came.clone()), runtime.handle());
        }
        runtime.block_on(async {
            for _ in 0..FILES / 8 {
                coming.recv().await.unwrap();
            }
        });
        let run = submit_short(&farm, "ubuntu-latest");
        wait_for_success(&farm, &[run]);
        let late = format!("late{}", farm.agents().len());
        let agent = farm.start_agent(&late, 1, &[]);
        farm.agents().push(agent);
        wait_for("an agent to join", || farm.stead(&["agents"]).contains(&late));
        runtime.block_on(readers.shutdown());
    }
    jobs.finish(&farm);
}

#[test]
fn a_crowd_at_the_socket_leaves_files_for_the_store_and_for_members() {
    let programs = tempfile::tempdir().unwrap();
    let farm = Cluster::start(&with_few_files(programs.path()), 1, 1, 2);
    let socket = farm.data_dir(0).join("admin.sock");
    let crowd = Vec::from_iter((0..READERS).map(|_| UnixStream::connect(&socket).unwrap()));
    // Wait for the server's HTTP/2 greeting, which shows that the connection was accepted.
    for mut connection in &crowd[..FILES / 4] {
        connection.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
        connection.read_exact(&mut [0]).unwrap();
    }
    let run = submit_short(&farm, "ubuntu-latest");
    wait_for_success(&farm, &[run]);
    drop(crowd);
    farm.token(&["--role", "agent"]);
}

#[test]
fn readers_that_keep_their_connections_do_not_lock_others_out_of_the_socket() {
    let programs = tempfile::tempdir().unwrap();
    let farm = Cluster::start(&with_few_files(programs.path()), 1, 1, 2);
    let jobs = LongJobs::start(&farm, 1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let way = Transport::Socket(farm.data_dir(0).join("admin.sock"));
    runtime.block_on(async {
        let request =
            v1::ReadLogRequest { run_id: 1, job_id: 1, follow: true, ..Default::default() };
        // Like `stead watch`, each reader stays connected after it is turned away.
        let mut readers = Vec::new();
        for number in 0..FILES / 2 {
            let mut client = PipelinesClient::new(way.channel());
            let answer =
                tokio::time::timeout(CONNECT_TIMEOUT, client.read_log(request.clone())).await;
            readers
                .push((answer.unwrap_or_else(|_| panic!("client {number} is locked out")), client));
        }
        drop(readers);
    });
    jobs.finish(&farm);
}

/// How a reader connects: over mTLS or through the admin socket.
#[derive(Clone)]
enum Transport {
    Member(String, Arc<Identity>),
    Socket(PathBuf),
}

impl Transport {
    fn channel(&self) -> Channel {
        match self {
            Self::Member(endpoint, identity) => {
                tls::channel(endpoint, Arc::clone(identity)).expect("an endpoint")
            }
            Self::Socket(path) => {
                let endpoint = Endpoint::from_shared(format!("unix://{}", path.display()));
                endpoint.expect("a socket").connect_lazy()
            }
        }
    }
}

/// Follows the log of the farm's first job, and reconnects whenever the stream ends or is rejected.
async fn read(way: Transport, came: mpsc::Sender<()>) {
    let request = v1::ReadLogRequest { run_id: 1, job_id: 1, follow: true, ..Default::default() };
    let mut tries = tokio::time::interval(RETRY);
    loop {
        tries.tick().await;
        if let Ok(reading) = PipelinesClient::new(way.channel()).read_log(request.clone()).await {
            let _ = came.try_send(());
            let mut reading = reading.into_inner();
            while let Ok(Some(_)) = reading.message().await {}
        }
    }
}

/// Writes a wrapper script for `stead` that limits coordinators to `FILES` open files, and returns
/// its path.
fn with_few_files(dir: &Path) -> String {
    let program = dir.join("stead");
    let text = format!(
        "#!/bin/sh\n[ \"$1\" != coordinator ] || ulimit -n {FILES}\nexec '{STEAD}' \"$@\"\n"
    );
    std::fs::write(&program, text).expect("write a script");
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755))
        .expect("make it a program");
    program.display().to_string()
}
