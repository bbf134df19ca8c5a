//! Test fixtures: a single coordinator served over in-memory connections, and helpers that make the
//! fake agent complete jobs.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::Path;

use steading_coordinator::{Config, Coordinator};
use steading_model::DigestFunction;
use steading_proto::v1;
use steading_proto::v1::pipelines_client::PipelinesClient;
use steading_workflow::job::{JobResult, JobSpec};
use tonic::transport::Channel;

pub(crate) use crate::fake_agent::Agent;
use crate::in_memory_server::InMemoryServer;
pub(crate) use crate::in_memory_server::soon;

/// A workflow with two independent jobs.
pub(crate) const TWO_JOBS: &str = "
on: push
jobs:
  first: {runs-on: ubuntu-latest, steps: [{run: 'true'}]}
  second: {runs-on: ubuntu-latest, steps: [{run: 'true'}]}
";

pub(crate) struct Farm {
    served: InMemoryServer,
}

impl Deref for Farm {
    type Target = InMemoryServer;

    fn deref(&self) -> &InMemoryServer {
        &self.served
    }
}

/// Returns a configuration that accepts work even if the test machine's disk is nearly full.
pub(crate) fn config(dir: &Path) -> Config {
    let mut config = Config::new(dir);
    (config.disk_low_bytes, config.ballast_bytes) = (Some(0), 0);
    config
}

impl Farm {
    pub(crate) async fn start(dir: &Path) -> Self {
        Self::start_with(config(dir)).await
    }

    pub(crate) async fn start_with(mut config: Config) -> Self {
        config.segment_bytes = 4 << 20;
        Self { served: InMemoryServer::new(Coordinator::start(config).await.unwrap()) }
    }

    /// Shuts the coordinator down gracefully, which closes client connections.
    pub(crate) async fn stop(self) {
        self.served.stop().await;
    }

    /// The blobs of the first project that a test uses.
    pub(crate) fn store(&self) -> steading_cas::Store {
        self.coordinator.store().for_space(steading_model::Space::from_number(1))
    }

    pub(crate) fn pipelines(&self) -> PipelinesClient<Channel> {
        PipelinesClient::new(self.channel())
    }

    /// Builds a valid submission with an empty source tree.
    pub(crate) fn request(&self, id: &str, pipeline: &str) -> v1::SubmitRequest {
        let source = self.store().put(DigestFunction::Blake3, b"").unwrap();
        v1::SubmitRequest {
            request_id: id.into(),
            file: "ci.yml".into(),
            pipeline: pipeline.as_bytes().to_vec().into(),
            source_digest: source.to_string(),
            event_name: "push".into(),
            ..Default::default()
        }
    }

    pub(crate) async fn submit(&self, id: &str, pipeline: &str) -> u64 {
        let request = self.request(id, pipeline);
        self.pipelines().submit(request).await.unwrap().into_inner().run_id
    }

    pub(crate) async fn run(&self, run_id: u64) -> v1::Run {
        let request = v1::GetRunRequest { run_id };
        self.pipelines().get_run(request).await.unwrap().into_inner()
    }

    /// Watches the run from `token` until the run finishes, and returns all events.
    pub(crate) async fn watch(&self, run_id: u64, token: u64) -> Vec<v1::WatchRunEvent> {
        let request = v1::WatchRunRequest { run_id, token };
        let mut events = self.pipelines().watch_run(request).await.unwrap().into_inner();
        let mut seen = Vec::new();
        while let Some(event) = soon("an event", events.message()).await.unwrap() {
            seen.push(event);
        }
        seen
    }

    /// Stores a job result with the given outputs and returns its digest.
    pub(crate) fn put_result(&self, outputs: &[(&str, &str)]) -> String {
        let outputs = outputs.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        let result = JobResult { outputs: outputs.collect(), ..Default::default() };
        let bytes = serde_json::to_vec(&result).unwrap();
        self.store().put(DigestFunction::Blake3, &bytes).unwrap().to_string()
    }
}

impl From<&Farm> for Channel {
    fn from(farm: &Farm) -> Self {
        farm.channel()
    }
}

impl Agent {
    /// Accepts the next two offers.
    pub(crate) async fn accept_two(&mut self) -> [v1::Lease; 2] {
        let offers = [self.offer().await, self.offer().await];
        [self.accept(&offers[0]).await, self.accept(&offers[1]).await]
    }

    /// Accepts the next offer and completes the job successfully with the given outputs.
    pub(crate) async fn complete_next_job(
        &mut self,
        farm: &Farm,
        outputs: &[(&str, &str)],
    ) -> JobSpec {
        let offer = self.offer().await;
        let lease = self.accept(&offer).await;
        self.complete(lease, farm.put_result(outputs)).await.unwrap();
        spec(&offer)
    }
}

pub(crate) fn spec(offer: &v1::Offer) -> JobSpec {
    serde_json::from_slice(&offer.spec).unwrap()
}

/// Returns the conclusion of each job by name, and the conclusion of the run.
pub(crate) fn conclusions(run: &v1::Run) -> (BTreeMap<String, v1::Conclusion>, v1::Conclusion) {
    let jobs = run.jobs.iter().map(|job| (job.name.clone(), job.conclusion()));
    (jobs.collect(), run.conclusion())
}
