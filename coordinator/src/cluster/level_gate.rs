//! Middleware that keeps clients and agents out until the state has reached the feature level of
//! release 0.2.0, so that no handler needs to support an earlier level.
//!
//! The state is below that level for a moment in a new farm and on a coordinator that is catching
//! up. In a farm of release 0.1.0, it stays there until every coordinator has been upgraded.
//! Readiness must not depend on this gate, or a StatefulSet would never upgrade its second pod.

use std::time::Duration;

use steading_core::LEVEL_0_2;
use steading_proto::Reason;
use steading_proto::middleware::{Middleware, Next, ResponseFuture};
use steading_raft::Replica;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tower::ServiceExt as _;

/// How long a call waits for the level to rise before it is refused.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The services that work at every level. Coordinators need the first three to form a cluster.
const ALWAYS_OPEN: [&str; 4] = [
    "/steading.v1.Replication/",
    "/steading.v1.Cluster/",
    "/steading.v1.Join/",
    "/steading.v1.Backups/",
];

#[derive(Clone, Debug)]
pub(crate) struct LevelGate(pub(crate) Replica);

impl LevelGate {
    fn is_open(&self) -> bool {
        self.0.view().feature_level() >= LEVEL_0_2
    }
}

impl Middleware for LevelGate {
    fn call(&self, request: Request<Body>, next: &mut impl Next) -> ResponseFuture {
        let path = request.uri().path();
        if self.is_open() || ALWAYS_OPEN.iter().any(|service| path.starts_with(service)) {
            return Box::pin(next.call(request));
        }
        let (gate, next) = (self.clone(), next.clone());
        Box::pin(async move {
            let mut changes = gate.0.changes();
            let _ = tokio::time::timeout(WAIT_MAX, changes.wait_for(|_| gate.is_open())).await;
            if gate.is_open() {
                return next.oneshot(request).await;
            }
            let refusal = Reason::TryAnotherCoordinator.status(
                "this coordinator is not ready: it has not caught up with a leader, or another \
                 coordinator still runs release 0.1.0; `stead cluster commit-upgrade` names it",
            );
            Ok(refusal.into_http())
        })
    }
}
