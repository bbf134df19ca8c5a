//! The right to execute an action: asked for on a miss, given back with what came of it.

use std::time::Duration;

use steading_model::Digest;
use steading_model::limits::FROZEN_MS_MAX;
use steading_proto::v1::claim_action_response::{Build, Decision, Failed, Published};
use steading_proto::v1::resolve_claim_request::{Abandoned, Resolution};
use steading_proto::v1::step_progress::Status;
use steading_proto::v1::{ClaimActionRequest, Lease, ResolveClaimRequest};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::AWAY_WAIT;
use crate::cluster::client::CoordinatorClient;

/// How long a step asks for a claim of a coordinator that is away. Its lease ends before.
const CLAIM_WAIT: Duration = Duration::from_millis(FROZEN_MS_MAX);

/// A decision that takes longer is told of: as a rule another job executes the step.
const DECIDED_WITHIN: Duration = Duration::from_millis(500);

/// How claims are made: on whose behalf, and with whom.
#[derive(Debug, Clone)]
pub struct Claims {
    pub agents: CoordinatorClient,
    pub lease: Lease,
    /// What the step waits for now, if anything.
    pub waits: watch::Sender<Option<Status>>,
}

/// What was decided.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Decided {
    /// Execute it, and say what came of it.
    Build,
    /// Somebody else did: look again.
    Published,
    /// Somebody else did, and it failed; the blob with the details.
    Failed(Digest),
    /// Nobody decides just now: execute it, keep nothing, and owe nobody an answer.
    Unclaimed,
    Cancelled,
}

impl Claims {
    /// Waits for the decision, which may take as long as an execution. Cancelling ends
    /// the waiting, and only this one's.
    pub(super) async fn claim(
        &self,
        scope: &str,
        action: &Digest,
        cancel: &CancellationToken,
    ) -> Decided {
        let request = ClaimActionRequest {
            lease: Some(self.lease),
            action_digest: action.to_string(),
            scope: scope.to_owned(),
        };
        // A coordinator that is away has forgotten nothing: who executes without it does
        // what another one is doing already.
        let ask = self.agents.call_for(CLAIM_WAIT, &request, async |mut client, request| {
            client.claim_action(request).await
        });
        let tell = async {
            tokio::time::sleep(DECIDED_WITHIN).await;
            self.waits.send_replace(Some(Status::Waiting));
            std::future::pending().await
        };
        let answer = tokio::select! {
            () = cancel.cancelled() => None,
            answer = ask => Some(answer),
            never = tell => never,
        };
        self.waits.send_if_modified(|it| it.take().is_some());
        let Some(answer) = answer else { return Decided::Cancelled };
        let decision = match answer {
            Ok(answer) => answer.decision,
            Err(status) => {
                tracing::warn!(%action, %status, "claim failed; the result will not be cached");
                return Decided::Unclaimed;
            }
        };
        match decision {
            Some(Decision::Build(Build {})) => Decided::Build,
            Some(Decision::Published(Published {})) => Decided::Published,
            Some(Decision::Failed(Failed { detail_digest })) => {
                detail_digest.parse().map_or(Decided::Unclaimed, Decided::Failed)
            }
            None => Decided::Unclaimed,
        }
    }

    /// Tells what came of it. Who cannot be told finds out when the lease ends.
    pub(super) async fn resolve(&self, scope: &str, action: &Digest, resolution: Resolution) {
        let request = ResolveClaimRequest {
            lease: Some(self.lease),
            action_digest: action.to_string(),
            resolution: Some(resolution),
            scope: scope.to_owned(),
        };
        let tell = self.agents.call_for(AWAY_WAIT, &request, async |mut client, request| {
            client.resolve_claim(request).await
        });
        if let Err(status) = tell.await {
            tracing::warn!(%action, %status, "cannot resolve the claim on the step");
        }
    }
}

pub(super) fn published() -> Resolution {
    Resolution::Published(Published {})
}

pub(super) fn failed(detail: &Digest) -> Resolution {
    Resolution::Failed(Failed { detail_digest: detail.to_string() })
}

pub(super) fn abandoned() -> Resolution {
    Resolution::Abandoned(Abandoned {})
}
