//! A fake coordinator that decides which job executes a cached step. It answers these claim
//! requests from a scripted list of decisions.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use steading_agent::step_cache::Claims;
use steading_agent::{Cluster, CoordinatorClient};
use steading_model::Digest;
use steading_proto::v1::agents_server::{Agents, AgentsServer};
use steading_proto::v1::claim_action_response::Decision;
use steading_proto::v1::resolve_claim_request::Resolution;
use steading_proto::v1::{self, ClaimActionResponse, ResolveClaimResponse};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Receives the claim resolutions sent to the fake coordinator.
pub(crate) struct Coordinator {
    resolutions: mpsc::Receiver<Resolution>,
    /// The detail digest of the most recent claim that was resolved as failed.
    pub(crate) detail: String,
    _server: JoinSet<()>,
}

impl Coordinator {
    /// Starts a coordinator that answers claim requests with `decisions`, in order.
    pub(crate) fn start(decisions: Vec<Decision>) -> (Self, Claims) {
        let (near, far) = tokio::io::duplex(64 << 10);
        let (sender, resolutions) = mpsc::channel(8);
        let script = Script { decisions: Mutex::new(decisions.into()), resolutions: sender };
        let incoming = tokio_stream::iter([Ok::<_, std::io::Error>(far)]);
        let router = tonic::transport::Server::builder().add_service(AgentsServer::new(script));
        let mut server = JoinSet::new();
        server.spawn(async move { router.serve_with_incoming(incoming).await.unwrap() });
        let near = Mutex::new(Some(near));
        let channel = tonic::transport::Endpoint::from_static("http://script")
            .connect_with_connector_lazy(tower::service_fn(move |_| {
                let near = near.lock().unwrap().take().map(hyper_util::rt::TokioIo::new);
                async move { near.ok_or(std::io::Error::from(std::io::ErrorKind::NotConnected)) }
            }));
        let claims = Claims {
            agents: CoordinatorClient::new(Cluster::single(channel)),
            lease: v1::Lease { job_id: 1, attempt: 1, epoch: 1 },
            waits: <_>::default(),
        };
        (Self { resolutions, detail: String::new(), _server: server }, claims)
    }

    /// Waits until a job resolves its claim, and returns the kind of resolution.
    pub(crate) async fn resolved(&mut self) -> &'static str {
        let next = tokio::time::timeout(Duration::from_secs(60), self.resolutions.recv());
        match next.await.expect("the claim was not resolved").unwrap() {
            Resolution::Published(_) => "published",
            Resolution::Failed(failed) => {
                self.detail = failed.detail_digest;
                // An empty detail makes all waiting jobs execute the step at once.
                if self.detail.parse::<Digest>().unwrap().size == 0 { "released" } else { "failed" }
            }
            Resolution::Abandoned(_) => "abandoned",
        }
    }
}

/// The fake `Agents` service. It implements only the claim methods.
struct Script {
    decisions: Mutex<VecDeque<Decision>>,
    resolutions: mpsc::Sender<Resolution>,
}

fn unscripted<T>() -> Result<tonic::Response<T>, tonic::Status> {
    Err(tonic::Status::unimplemented("not in the script"))
}

impl Agents for Script {
    type SessionStream = tokio_stream::Empty<Result<v1::CoordinatorMessage, tonic::Status>>;
    type AppendLogStream = tokio_stream::Empty<Result<v1::LogAck, tonic::Status>>;

    type WatchLeaderStream = tokio_stream::Empty<Result<v1::Leadership, tonic::Status>>;

    async fn watch_leader(
        &self,
        _: tonic::Request<v1::WatchLeaderRequest>,
    ) -> Result<tonic::Response<Self::WatchLeaderStream>, tonic::Status> {
        unscripted()
    }

    async fn hand_back(
        &self,
        _: tonic::Request<v1::HandBackRequest>,
    ) -> Result<tonic::Response<v1::HandBackResponse>, tonic::Status> {
        unscripted()
    }

    async fn share_tree(
        &self,
        _: tonic::Request<v1::ShareTreeRequest>,
    ) -> Result<tonic::Response<v1::ShareTreeResponse>, tonic::Status> {
        unscripted()
    }

    async fn find_cache(
        &self,
        _: tonic::Request<v1::FindCacheRequest>,
    ) -> Result<tonic::Response<v1::FindCacheResponse>, tonic::Status> {
        unscripted()
    }

    async fn save_cache(
        &self,
        _: tonic::Request<v1::SaveCacheRequest>,
    ) -> Result<tonic::Response<v1::SaveCacheResponse>, tonic::Status> {
        unscripted()
    }

    async fn claim_action(
        &self,
        _: tonic::Request<v1::ClaimActionRequest>,
    ) -> Result<tonic::Response<ClaimActionResponse>, tonic::Status> {
        let decision = self.decisions.lock().unwrap().pop_front();
        let decision = decision.ok_or_else(|| tonic::Status::failed_precondition("not held"))?;
        Ok(tonic::Response::new(ClaimActionResponse { decision: Some(decision) }))
    }

    async fn resolve_claim(
        &self,
        request: tonic::Request<v1::ResolveClaimRequest>,
    ) -> Result<tonic::Response<ResolveClaimResponse>, tonic::Status> {
        self.resolutions.send(request.into_inner().resolution.unwrap()).await.unwrap();
        Ok(tonic::Response::new(ResolveClaimResponse {}))
    }

    async fn register(
        &self,
        _: tonic::Request<v1::RegisterRequest>,
    ) -> Result<tonic::Response<v1::RegisterResponse>, tonic::Status> {
        unscripted()
    }

    async fn session(
        &self,
        _: tonic::Request<tonic::Streaming<v1::AgentMessage>>,
    ) -> Result<tonic::Response<Self::SessionStream>, tonic::Status> {
        unscripted()
    }

    async fn complete_attempt(
        &self,
        _: tonic::Request<v1::CompleteAttemptRequest>,
    ) -> Result<tonic::Response<v1::CompleteAttemptResponse>, tonic::Status> {
        unscripted()
    }

    async fn begin_side_effects(
        &self,
        _: tonic::Request<v1::BeginSideEffectsRequest>,
    ) -> Result<tonic::Response<v1::BeginSideEffectsResponse>, tonic::Status> {
        unscripted()
    }

    async fn release_lease(
        &self,
        _: tonic::Request<v1::ReleaseLeaseRequest>,
    ) -> Result<tonic::Response<v1::ReleaseLeaseResponse>, tonic::Status> {
        unscripted()
    }

    async fn find_tests(
        &self,
        _: tonic::Request<v1::ListRunArtifactsRequest>,
    ) -> Result<tonic::Response<v1::FindTestsResponse>, tonic::Status> {
        unscripted()
    }

    async fn pin_action(
        &self,
        _: tonic::Request<v1::PinActionRequest>,
    ) -> Result<tonic::Response<v1::PinActionResponse>, tonic::Status> {
        unscripted()
    }

    async fn record_artifact(
        &self,
        _: tonic::Request<v1::RecordArtifactRequest>,
    ) -> Result<tonic::Response<v1::RecordArtifactResponse>, tonic::Status> {
        unscripted()
    }

    async fn list_run_artifacts(
        &self,
        _: tonic::Request<v1::ListRunArtifactsRequest>,
    ) -> Result<tonic::Response<v1::ListArtifactsResponse>, tonic::Status> {
        unscripted()
    }

    async fn append_log(
        &self,
        _: tonic::Request<tonic::Streaming<v1::LogAppend>>,
    ) -> Result<tonic::Response<Self::AppendLogStream>, tonic::Status> {
        unscripted()
    }
}
