//! Assembles the gRPC services and middleware that every listener serves.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use steading_cas::transport::compression::CompressionMiddleware;
use steading_cas::transport::memory_budget::{BudgetMiddleware, Payer};
use steading_model::Role;
use steading_proto::middleware::MiddlewareLayer;
use steading_proto::tls::{FlowWindows, Peer};
use steading_proto::v1::agents_server::AgentsServer;
use steading_proto::v1::backups_server::BackupsServer;
use steading_proto::v1::bridges_server::BridgesServer;
use steading_proto::v1::cache_server::CacheServer;
use steading_proto::v1::cluster_server::ClusterServer;
use steading_proto::v1::costs_server::CostsServer;
use steading_proto::v1::events_server::EventsServer;
use steading_proto::v1::fleet_server::FleetServer;
use steading_proto::v1::identities_server::IdentitiesServer;
use steading_proto::v1::insights_server::InsightsServer;
use steading_proto::v1::join_server::JoinServer;
use steading_proto::v1::oidc_server::OidcServer;
use steading_proto::v1::pipelines_server::PipelinesServer;
use steading_proto::v1::projects_server::ProjectsServer;
use steading_proto::v1::promotion_server::PromotionServer;
use steading_proto::v1::replication_server::ReplicationServer;
use steading_proto::v1::visits_server::VisitsServer;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::Server;
use tonic::transport::server::Router;
use tower::layer::util::{Identity, Stack};

use crate::api::agents::AgentsService;
use crate::api::bridges::BridgesService;
use crate::api::cluster::ClusterService;
use crate::api::events::EventsService;
use crate::api::explain::WaitExplainer;
use crate::api::fleet::FleetService;
use crate::api::insights::InsightsService;
use crate::api::oidc::OidcService;
use crate::api::pipelines::PipelinesService;
use crate::api::projects::ProjectsService;
use crate::api::promotion::PromotionService;
use crate::api::reader_limits::Readers;
use crate::auth::access::cache::CacheAccess;
use crate::auth::identity::{IdentitiesService, JoinService};
use crate::auth::{Caller, Gate, Trust};
use crate::cluster::backup::BackupsService;
use crate::cluster::forward::LeaderForwarder;
use crate::cluster::level_gate::LevelGate;
use crate::cluster::peers::{self, Dialler, ReplicationService};
use crate::scheduler::offers::Offers;
use crate::scheduler::progress::mirror::ProgressMirror;

use super::Coordinator;

/// Maximum size of a client's message, in bytes. Large enough for a submission with every field at
/// its limit. The cache services have their own limit.
const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// Maximum number of concurrent calls per connection. A follower forwards the calls of all its
/// clients over one connection.
const STREAMS_MAX: u32 = 4_096;
/// Interval and timeout for HTTP/2 keep-alive pings. A preempted machine never closes its
/// connections, and each would hold a file descriptor until its certificate expires.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// Maximum size of a message to the `Join` service, whose callers may have no certificate, in
/// bytes.
const JOIN_BYTES_MAX: usize = 64 << 10;

/// The middleware stack in front of the services, innermost layer first.
type Layers = After<
    LeaderForwarder,
    After<
        CompressionMiddleware,
        After<BudgetMiddleware, After<Readers, After<LevelGate, After<Gate, Identity>>>>,
    >,
>;
type After<M, Before> = Stack<MiddlewareLayer<M>, Before>;

/// Determines whose memory budget a request is charged to.
///
/// Local callers, coordinators and the `Agents` service, including its logs, are exempt. Elections
/// and leases must never wait for memory.
fn payer(request: &Request<Body>) -> Option<Payer> {
    let peer = request.extensions().get::<Peer>()?;
    let Some(caller) = request.extensions().get::<Caller>() else {
        return Some(Payer::Unauthenticated(peer.address));
    };
    let is_vital = caller.role == Role::Coordinator
        || request.uri().path().starts_with("/steading.v1.Agents/");
    (!is_vital).then(|| Payer::Member(caller.to_string()))
}

impl Coordinator {
    /// Builds the router with all of the coordinator's gRPC services.
    pub(super) fn router(
        &self,
        trust: Trust,
        stop: &CancellationToken,
    ) -> anyhow::Result<Router<Layers>> {
        let parts = &self.parts;
        let gate = Gate {
            trust,
            replica: parts.replica.clone(),
            connections: Arc::clone(&parts.connections),
        };
        let join = JoinService::new(
            parts.replica.clone(),
            parts.leadership.clone(),
            parts.secured.clone(),
        );
        let identities =
            IdentitiesService { replica: parts.replica.clone(), secured: parts.secured.clone() };
        let dialler = Dialler { secured: parts.secured.clone(), identity: None };
        let forward = LeaderForwarder::new(parts.leadership.clone(), dialler, stop.clone());
        let mirror = ProgressMirror {
            replica: parts.replica.clone(),
            leadership: parts.leadership.clone(),
            forward: forward.clone(),
            watch: Arc::clone(&parts.watch),
            tasks: self.streams.clone(),
            runs: Arc::default(),
        };
        let pipelines = PipelinesService {
            replica: parts.replica.clone(),
            leadership: parts.leadership.clone(),
            documents: Arc::clone(&parts.documents),
            logs: Arc::clone(&parts.logs),
            progress: Arc::clone(&parts.progress),
            watch: Arc::clone(&parts.watch),
            lines: parts.events.lines.clone(),
            deleter: parts.deleter(),
            waits: WaitExplainer::new(&parts.sessions, &parts.leadership, &parts.pools),
            sessions: Arc::clone(&parts.sessions),
            mirror,
            prices: Arc::clone(&parts.costs.prices),
            sources_are_local: self.config.sources_are_local,
            disk: parts.disk.clone(),
            tasks: self.streams.clone(),
            stop: stop.clone(),
        };
        let agents = AgentsService {
            replica: parts.replica.clone(),
            leadership: parts.leadership.clone(),
            documents: Arc::clone(&parts.documents),
            logs: Arc::clone(&parts.logs),
            sessions: Arc::clone(&parts.sessions),
            leases: Arc::clone(&parts.leases),
            claims: Arc::clone(&parts.claims),
            progress: Arc::clone(&parts.progress),
            watch: Arc::clone(&parts.watch),
            offers: Offers {
                waited: parts.insights.waited.clone(),
                replica: parts.replica.clone(),
                documents: Arc::clone(&parts.documents),
            },
            pins: parts.pins.clone(),
            insights: parts.insights.clone(),
            caches: parts.caches.clone(),
            shares: Arc::clone(&parts.shares),
            erasing: Arc::clone(&parts.collector.erasing),
            tasks: self.streams.clone(),
            stop: stop.clone(),
        };
        let cluster = parts.peers.as_ref().map(|peers| {
            ClusterServer::new(ClusterService {
                replica: parts.replica.clone(),
                leadership: parts.leadership.clone(),
                peers: Arc::clone(peers),
                documents: Arc::clone(&parts.documents),
                disk: parts.disk.clone(),
                upgrade_grace_ms: self.config.upgrade_grace_ms,
                backups: parts.backups.clone(),
                collector: parts.collector.clone(),
                driver: parts.driver.clone(),
            })
        });
        let replication = parts.peers.as_ref().map(|peers| {
            let (stop, disk) = (stop.clone(), parts.disk.clone());
            let service = ReplicationService { peers: Arc::clone(peers), stop, disk };
            ReplicationServer::new(service).max_decoding_message_size(peers::MESSAGE_BYTES_MAX)
        });
        let fleet = FleetServer::new(FleetService {
            replica: parts.replica.clone(),
            pools: parts.pools.clone(),
            sessions: Arc::clone(&parts.sessions),
            origin: parts.documents.front().durable_store().cloned(),
        });
        let backups = BackupsServer::new(BackupsService {
            replica: parts.replica.clone(),
            data_dir: self.config.data_dir.clone(),
            shared_origin: parts.documents.front().durable_store().is_some(),
            tasks: self.streams.clone(),
        });
        let access = Arc::new(CacheAccess(parts.replica.clone(), Arc::clone(&parts.documents)));
        let cache = steading_cas::server::services(parts.documents.front().clone(), access);
        let (_, health) = tonic_health::server::health_reporter();
        // Skip gRPC reflection for `stead run`, where nothing uses it and building it delays
        // startup.
        let reflection = (!self.config.sources_are_local).then(|| {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(steading_proto::FILE_DESCRIPTOR_SET)
                .build_v1()
                .context("cannot build the gRPC reflection service")
        });
        let insights = InsightsServer::new(InsightsService {
            runs: pipelines.clone(),
            insights: parts.insights.clone(),
        });
        let pipelines =
            PipelinesServer::new(pipelines).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let agents = AgentsServer::new(agents).max_decoding_message_size(MESSAGE_BYTES_MAX);
        // Ping only over the network. A local process that is suspended will still resume.
        let keepalive = (trust == Trust::Certificates).then_some(KEEPALIVE_INTERVAL);
        Ok(Server::builder()
            .http2_keepalive_interval(keepalive)
            .http2_keepalive_timeout(keepalive)
            .tcp_nodelay(true)
            .max_concurrent_streams(STREAMS_MAX)
            .initial_stream_window_size(FlowWindows::FAST.stream)
            .initial_connection_window_size(FlowWindows::FAST.connection)
            .max_frame_size(FlowWindows::UPLOAD_FRAME_BYTES)
            // Authentication comes first, so that no other layer can be reached without it.
            .layer(MiddlewareLayer(gate))
            .layer(MiddlewareLayer(LevelGate(parts.replica.clone())))
            .layer(MiddlewareLayer(parts.readers.clone()))
            .layer(MiddlewareLayer(BudgetMiddleware { budget: parts.budget.clone(), payer }))
            .layer(MiddlewareLayer(CompressionMiddleware {
                is_enabled: trust == Trust::Certificates,
            }))
            .layer(MiddlewareLayer(forward))
            .add_service(JoinServer::new(join).max_decoding_message_size(JOIN_BYTES_MAX))
            .add_service(IdentitiesServer::new(identities))
            .add_service(OidcServer::new(OidcService {
                replica: parts.replica.clone(),
                documents: Arc::clone(&parts.documents),
                secured: parts.secured.clone(),
                issuer: self.config.issuer.clone(),
            }))
            .add_service(pipelines)
            .add_service(insights)
            .add_service(ProjectsServer::new(ProjectsService {
                replica: parts.replica.clone(),
                documents: Arc::clone(&parts.documents),
            }))
            .add_service(BridgesServer::new(BridgesService(parts.bridges.clone())))
            .add_service(EventsServer::new(EventsService(parts.events.clone())))
            .add_service(VisitsServer::new(EventsService(parts.events.clone())))
            .add_service(PromotionServer::new(PromotionService(parts.promoter.clone())))
            .add_service(agents)
            .add_service(fleet)
            .add_service(backups)
            .add_service(CacheServer::new(parts.collector.clone()))
            .add_service(CostsServer::new(parts.costs.clone()))
            .add_optional_service(cluster)
            .add_optional_service(replication)
            .add_service(cache.cas)
            .add_service(cache.streams)
            .add_service(cache.actions)
            .add_service(cache.results)
            .add_service(cache.capabilities)
            .add_service(health)
            .add_optional_service(reflection.transpose()?))
    }
}
