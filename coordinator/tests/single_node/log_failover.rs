//! Tests reading logs after failover to a leader that has no local copy of them.

use steading_coordinator::ObjectStore;
use steading_model::DigestFunction;
use steading_model::limits::JOB_LOG_STREAM;
use steading_proto::v1;
use steading_proto::v1::agents_client::AgentsClient;
use steading_workflow::job::JobResult;
use tonic::Code;

use crate::single_node::support::{Agent, Farm, config, soon};
use crate::single_node::{ONE_JOB, append};

#[tokio::test]
async fn a_reader_sees_each_byte_once_though_a_new_leader_has_none_of_them() {
    let dir = tempfile::tempdir().unwrap();
    let farm = Farm::start(dir.path()).await;
    let mut agent = Agent::join(&farm, "a").await;
    let run = farm.submit("r1", ONE_JOB).await;
    let offer = agent.offer().await;
    let lease = agent.accept(&offer).await;
    append(&mut agent, &[(lease, 0, "one ")]).await;
    let job = append_job(&mut agent, lease, 0, "job ").await;
    assert_eq!(job, 4);
    let mut reader = Reader::new(run, lease.job_id);
    reader.read_until(&farm, &[(0, 4), (JOB_LOG_STREAM, 4)]).await;
    farm.stop().await;

    // Delete the local logs to simulate a different leader's disk.
    std::fs::remove_dir_all(dir.path().join("logs")).unwrap();
    let farm = Farm::start(dir.path()).await;
    let mut following = reader.follow(&farm).await;
    agent.connect(&farm, &[lease]).await;
    agent.client = AgentsClient::new(farm.channel());
    // The new leader answers appends past the end of its log with offset 0. The agent then resends
    // the whole log with new output.
    let appends = [(lease, 4, ""), (lease, 4, "two"), (lease, 0, "one two ")];
    assert_eq!(append(&mut agent, &appends).await, [(false, 0), (false, 0), (false, 8)]);
    assert_eq!(append_job(&mut agent, lease, 0, "job more").await, 8);
    reader.take(&mut following, &[(0, 8), (JOB_LOG_STREAM, 8)]).await;

    // Output that the agent never appended is read from the log blobs in the job's result.
    let put =
        |text: &str| farm.store().put(DigestFunction::Blake3, text.as_bytes()).unwrap().to_string();
    let logs = [(0, put("one two three")), (JOB_LOG_STREAM, put("job more end"))];
    let result = JobResult { logs: logs.into(), ..Default::default() };
    let digest = put(&serde_json::to_string(&result).unwrap());
    agent.complete(lease, digest).await.unwrap();
    while let Some(chunk) = soon("the rest", following.message()).await.unwrap() {
        reader.push(chunk);
    }
    assert_eq!(reader.text(0), "one two three");
    assert_eq!(reader.text(JOB_LOG_STREAM), "job more end");
    farm.stop().await;
}

#[tokio::test]
async fn a_reader_that_comes_back_misses_neither_the_end_of_an_attempt_nor_the_next_one() {
    let dir = tempfile::tempdir().unwrap();
    let farm = Farm::start(dir.path()).await;
    let mut agent = Agent::join(&farm, "a").await;
    let run_id = farm.submit("r1", ONE_JOB).await;
    let offer = agent.offer().await;
    let first = agent.accept(&offer).await;
    append(&mut agent, &[(first, 0, "one two")]).await;
    // Restart the agent, which ends the attempt.
    let mut agent = Agent::join(&farm, "a").await;
    let offer = agent.offer().await;
    let second = agent.accept(&offer).await;
    append(&mut agent, &[(second, 0, "once more")]).await;
    let request = v1::ReadLogRequest {
        run_id,
        job_id: first.job_id,
        offsets: [(0, 4)].into(),
        offsets_attempt: first.attempt,
        follow: true,
        ..Default::default()
    };
    let mut following = farm.pipelines().read_log(request).await.unwrap().into_inner();
    for (attempt, offset, text) in [(first.attempt, 4, "two"), (second.attempt, 0, "once more")] {
        let chunk = soon("a chunk", following.message()).await.unwrap().unwrap();
        assert_eq!(
            (chunk.attempt, chunk.offset, &chunk.data[..]),
            (attempt, offset, text.as_bytes())
        );
    }
    farm.stop().await;
}

#[tokio::test]
async fn new_leader_reads_a_lost_attempts_log_from_the_object_store() {
    let (dir, origin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let start = async || {
        let mut config = config(dir.path());
        let directory = Some(origin.path().into());
        config.object_store = Some(ObjectStore { directory, ..Default::default() });
        Farm::start_with(config).await
    };
    let farm = start().await;
    let mut agent = Agent::join(&farm, "a").await;
    let run = farm.submit("r1", ONE_JOB).await;
    let offer = agent.offer().await;
    let lease = agent.accept(&offer).await;
    append(&mut agent, &[(lease, 0, "the last words")]).await;
    // Restart the agent, which ends the attempt without a result.
    let mut agent = Agent::join(&farm, "a").await;
    let again = agent.offer().await;
    let second = agent.accept(&again).await;
    assert_eq!(second.job_id, lease.job_id);
    let cluster = cluster_id(dir.path());
    let logs = origin.path().join("logs");
    let kept = logs.join(format!("{cluster}.{run}"));
    let index = kept.join(format!("{}-1", lease.job_id));
    let mut looks = tokio::time::interval(std::time::Duration::from_millis(10));
    soon("what is kept of the log", async {
        while !index.exists() {
            looks.tick().await;
        }
    })
    .await;
    farm.stop().await;

    // Delete the local logs and blobs to simulate a different leader's disk.
    for own in ["logs", "cas"] {
        std::fs::remove_dir_all(dir.path().join(own)).unwrap();
    }
    let farm = start().await;
    let read = async || {
        let request =
            v1::ReadLogRequest { run_id: run, job_id: lease.job_id, attempt: 1, ..<_>::default() };
        let mut chunks = farm.pipelines().read_log(request).await.unwrap().into_inner();
        soon("a chunk", chunks.message()).await.unwrap().unwrap()
    };
    let chunk = read().await;
    assert_eq!((&chunk.data[..], chunk.attempt), (&b"the last words"[..], 1));
    // A restored cluster can read the logs of its predecessor. Logs of unrelated clusters are
    // ignored, because run numbers can collide.
    let earlier = logs.join(format!("earlier.{run}"));
    std::fs::rename(&kept, &earlier).unwrap();
    assert!(read().await.data.is_empty(), "another cluster's");
    std::fs::create_dir_all(logs.join(&cluster)).unwrap();
    std::fs::write(logs.join(&cluster).join("earlier"), "earlier").unwrap();
    assert_eq!(&read().await.data[..], b"the last words");
    // If no copy of the log remains, the reader receives a notice.
    std::fs::remove_dir_all(earlier).unwrap();
    let chunk = read().await;
    assert!(
        chunk.data.is_empty()
            && chunk.notice.contains("no log is available: the attempt ended without a result")
    );
    farm.stop().await;
}

fn cluster_id(dir: &std::path::Path) -> String {
    let names = std::fs::read(dir.join("replica/node.json")).unwrap();
    let names: serde_json::Value = serde_json::from_slice(&names).unwrap();
    names["cluster_id"].as_str().unwrap().to_owned()
}

/// Appends to the job-level log stream and returns the stream's durable length.
async fn append_job(agent: &mut Agent, lease: v1::Lease, offset: u64, text: &str) -> u64 {
    let append = v1::LogAppend {
        lease: Some(lease),
        stream: JOB_LOG_STREAM,
        offset,
        data: text.as_bytes().to_vec().into(),
        last: false,
    };
    let sent = tokio_stream::iter([append]);
    let mut acks = agent.client.append_log(sent).await.unwrap().into_inner();
    soon("the job's ack", acks.message()).await.unwrap().unwrap().durable
}

/// A log client that resumes each stream after the bytes it has already received.
struct Reader {
    request: v1::ReadLogRequest,
    seen: std::collections::BTreeMap<u32, Vec<u8>>,
}

impl Reader {
    fn new(run_id: u64, job_id: u64) -> Self {
        let request = v1::ReadLogRequest { run_id, job_id, follow: true, ..Default::default() };
        Self { request, seen: Default::default() }
    }

    async fn follow(&self, farm: &Farm) -> tonic::Streaming<v1::LogChunk> {
        let mut request = self.request.clone();
        request.offsets =
            self.seen.iter().map(|(stream, log)| (*stream, log.len() as u64)).collect();
        farm.pipelines().read_log(request).await.unwrap().into_inner()
    }

    async fn read_until(&mut self, farm: &Farm, want: &[(u32, usize)]) {
        let mut following = self.follow(farm).await;
        self.take(&mut following, want).await;
    }

    async fn take(
        &mut self,
        following: &mut tonic::Streaming<v1::LogChunk>,
        want: &[(u32, usize)],
    ) {
        let len = |reader: &Self, stream| reader.seen.get(&stream).map_or(0, Vec::len);
        while want.iter().any(|(stream, end)| len(self, *stream) < *end) {
            match soon("a chunk", following.message()).await {
                Ok(Some(chunk)) => self.push(chunk),
                Ok(None) => panic!("the log ends before its job does"),
                Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status}"),
            }
        }
    }

    fn push(&mut self, chunk: v1::LogChunk) {
        let log = self.seen.entry(chunk.stream).or_default();
        assert_eq!(chunk.offset, log.len() as u64, "no gap and no repetition");
        log.extend_from_slice(&chunk.data);
    }

    fn text(&self, stream: u32) -> String {
        String::from_utf8(self.seen[&stream].clone()).unwrap()
    }
}
