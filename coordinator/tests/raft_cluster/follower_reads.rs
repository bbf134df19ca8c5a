//! Tests that clients of a follower receive the run updates and logs that agents send to the
//! leader.

use steading_model::limits::LOG_CHUNK_BYTES_MAX;
use steading_proto::v1;
use steading_proto::v1::pipelines_client::PipelinesClient;
use tonic::Streaming;

use crate::fake_agent::Agent;
use crate::raft_cluster::support::{Member, TestCluster, soon, until};

/// Log size that lets a few stalled readers exceed the buffer of one connection.
const LOG_BYTES: usize = 8 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn one_watch_at_a_follower_shows_every_step_whoever_leads() {
    let place = TestCluster::new();
    let [a, b, c] = place.start_three_voters().await;
    let run_id = a.submit("one").await;
    let mut early = watch(&b, run_id).await;
    assert_eq!(
        wait_for_job(&mut early, |job| job.status() == v1::job::Status::Queued).await.attempt,
        0
    );
    // Only the leader tracks which agents are connected, so this waiting reason must come from the
    // leader.
    let mut agent = Agent::register(a.channel(), "agent").await;
    wait_for_job(&mut early, |job| job.waiting.ends_with("are offline: agent")).await;

    connect(&mut agent, &a, &[]).await;
    let offer = agent.offer().await;
    let lease = agent.accept(&offer).await;
    agent.progress(lease, 1).await;
    assert_eq!(wait_for_job(&mut early, |job| job.steps.len() == 1).await.attempt, 1);
    // A watcher that connects later also receives the earlier progress.
    let mut late = watch(&b, run_id).await;
    wait_for_job(&mut late, |job| job.steps.len() == 1).await;
    agent.progress(lease, 2).await;
    wait_for_job(&mut late, |job| job.steps.len() == 2).await;
    drop(late);

    transfer(&a, 3).await;
    connect(&mut agent, &c, &[lease]).await;
    agent.progress(lease, 3).await;
    wait_for_job(&mut early, |job| job.steps.len() == 3).await;

    // Make the watched coordinator the leader, and then a follower again.
    transfer(&c, 2).await;
    connect(&mut agent, &b, &[lease]).await;
    agent.progress(lease, 4).await;
    wait_for_job(&mut early, |job| job.steps.len() == 4).await;
    transfer(&b, 1).await;
    connect(&mut agent, &a, &[lease]).await;
    agent.progress(lease, 5).await;
    wait_for_job(&mut early, |job| job.steps.len() == 5).await;

    // Restart the agent to end the attempt. The watcher receives both the requeue reason and the
    // next attempt's waiting reason.
    let mut agent = Agent::register(a.channel(), "agent").await;
    assert_ne!(
        wait_for_job(&mut early, |job| job.waiting.contains("are offline")).await.requeued,
        ""
    );
    connect(&mut agent, &a, &[]).await;
    let offer = agent.offer().await;
    let lease = agent.accept(&offer).await;

    agent.complete(lease, String::new()).await.unwrap();
    let done = wait_for_job(&mut early, |job| job.status() == v1::job::Status::Done).await;
    assert_eq!((done.conclusion(), done.attempt), (v1::Conclusion::Success, 2));
    while soon("the end of the watch", early.message()).await.unwrap().is_some() {}
    crate::raft_cluster::stop([vec![a, b, c]]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_log_reader_does_not_block_other_follower_clients() {
    let place = TestCluster::new();
    let [a, b, c] = place.start_three_voters().await;
    let run_id = a.submit("one").await;
    let mut agent = Agent::register(a.channel(), "agent").await;
    connect(&mut agent, &a, &[]).await;
    let offer = agent.offer().await;
    let lease = agent.accept(&offer).await;
    let data = vec![b'x'; LOG_CHUNK_BYTES_MAX];
    let append = |at: usize| v1::LogAppend {
        lease: Some(lease),
        offset: (at * data.len()) as u64,
        data: data.clone().into(),
        ..Default::default()
    };
    let appends: Vec<_> = (0..LOG_BYTES / data.len()).map(append).collect();
    let sent = agent.client.append_log(tokio_stream::iter(appends)).await.unwrap();
    let mut sent = sent.into_inner();
    while soon("an ack", sent.message()).await.unwrap().is_some() {}

    let request = v1::ReadLogRequest { run_id, job_id: lease.job_id, ..Default::default() };
    let mut readers = Vec::new();
    for _ in 0..8 {
        let mut client = PipelinesClient::new(b.channel());
        let mut reading = client.read_log(request.clone()).await.unwrap().into_inner();
        soon("its first bytes", reading.message()).await.unwrap();
        readers.push(reading);
    }
    // Each client has its own connection to the follower, but the follower forwards all requests
    // over one connection to the leader.
    let mut others = PipelinesClient::new(b.channel());
    let asked = v1::GetRunRequest { run_id };
    for _ in 0..100 {
        soon("an answer", others.get_run(asked)).await.unwrap();
    }
    let mut read = 0;
    while let Some(chunk) = soon("the rest", readers[0].message()).await.unwrap() {
        read += chunk.data.len();
    }
    assert!(read > LOG_BYTES / 2, "{read}");
    drop(readers);
    crate::raft_cluster::stop([vec![a, b, c]]).await;
}

/// Transfers leadership to replica `to`. Retries because a newly elected leader may not have had a
/// response from every peer yet.
async fn transfer(leader: &Member, to: u64) {
    let request = v1::TransferLeadershipRequest { replica_id: to };
    until("a transfer", async || leader.cluster().transfer_leadership(request).await.ok()).await;
}

async fn watch(member: &Member, run_id: u64) -> Streaming<v1::WatchRunEvent> {
    let request = v1::WatchRunRequest { run_id, token: 0 };
    PipelinesClient::new(member.channel()).watch_run(request).await.unwrap().into_inner()
}

/// Reads watch events until the run's only job satisfies `wanted`.
async fn wait_for_job(
    events: &mut Streaming<v1::WatchRunEvent>,
    wanted: impl Fn(&v1::Job) -> bool,
) -> v1::Job {
    soon("what is wanted of the job", async {
        loop {
            let event = events.message().await.unwrap().expect("the watch goes on");
            if let Some(job) = event.jobs.into_iter().find(|job| wanted(job)) {
                return job;
            }
        }
    })
    .await
}

/// Opens an agent session with `leader`, retrying until that coordinator has taken over.
async fn connect(agent: &mut Agent, leader: &Member, running: &[v1::Lease]) {
    let channel = leader.channel();
    let welcome =
        until("a welcome", async || agent.try_connect(channel.clone(), running).await.ok()).await;
    assert!(running.iter().all(|lease| welcome.leases.contains(lease)), "{welcome:?}");
}
