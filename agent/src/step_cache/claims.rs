//! Claims are exclusive locks on cache keys, which the coordinators grant to one job at a time.
//!
//! A job claims a step before it executes the step, so that simultaneous identical steps execute
//! once. It also claims each cache entry that it writes, because the coordinators require that.

use std::time::Duration;

use steading_model::Digest;
use steading_model::limits::FROZEN_MS_MAX;
use steading_proto::v1::claim_action_response::{Decision, Failed, Published};
use steading_proto::v1::resolve_claim_request::{Abandoned, Resolution};
use steading_proto::v1::step_progress::Status;
use steading_proto::v1::{ClaimActionRequest, Lease, ResolveClaimRequest};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::OUTAGE_WAIT;
use crate::cluster::client::CoordinatorClient;

/// How long a claim request is retried during a coordinator outage. The job's lease expires before
/// this timeout does.
const CLAIM_WAIT: Duration = Duration::from_millis(FROZEN_MS_MAX);

/// A step is shown as waiting if its claim takes longer than this.
const WAITING_AFTER: Duration = Duration::from_millis(500);

/// Makes claims on behalf of one job.
#[derive(Debug, Clone)]
pub struct Claims {
    pub agents: CoordinatorClient,
    pub lease: Lease,
    /// What the current step is waiting for, if anything.
    pub waits: watch::Sender<Option<Status>>,
}

/// The coordinators' answer to a claim.
#[derive(Debug)]
pub(super) enum Answer {
    Granted(Claim),
    /// Another job held the claim, and has stored its result.
    Published,
    /// Another job held the claim, and has not stored a result. The blob may describe its failure.
    NotStored(Digest),
    Unavailable,
}

/// A granted claim. An unresolved claim is released when the job's lease ends.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    claims: Claims,
    scope: String,
    key: Digest,
}

impl Claims {
    /// Requests the claim on `key`. If another job holds the claim, this call waits, possibly for
    /// that job's entire execution of the step.
    pub(super) async fn claim(&self, scope: &str, key: Digest) -> Answer {
        let (lease, scope) = (Some(self.lease), scope.to_owned());
        let request = ClaimActionRequest { lease, action_digest: key.to_string(), scope };
        let answer = self.agents.call_for(CLAIM_WAIT, &request, async |mut client, request| {
            client.claim_action(request).await
        });
        let answer =
            answer.await.inspect_err(|status| tracing::warn!(%key, %status, "claim failed"));
        match answer.ok().and_then(|answer| answer.decision) {
            Some(Decision::Build(_)) => {
                Answer::Granted(Claim { claims: self.clone(), scope: request.scope, key })
            }
            Some(Decision::Published(_)) => Answer::Published,
            Some(Decision::Failed(Failed { detail_digest })) => {
                detail_digest.parse().map_or(Answer::Unavailable, Answer::NotStored)
            }
            None => Answer::Unavailable,
        }
    }

    /// Like [`Self::claim`], but shows the step as waiting in the meantime. Returns `None` if the
    /// step is cancelled.
    pub(super) async fn claim_for_step(
        &self,
        scope: &str,
        key: Digest,
        cancel: &CancellationToken,
    ) -> Option<Answer> {
        let (claims, scope) = (self.clone(), scope.to_owned());
        let mut claim = Box::pin(async move { claims.claim(&scope, key).await });
        if let Ok(answer) = tokio::time::timeout(WAITING_AFTER, &mut claim).await {
            return Some(answer);
        }
        self.waits.send_replace(Some(Status::Waiting));
        let answer = cancel.run_until_cancelled(&mut claim).await;
        self.waits.send_replace(None);
        if answer.is_none() {
            // The cancelled step's request is still queued at the coordinators. If the claim is
            // granted later, abandon it so that the next waiting job can proceed.
            #[expect(
                clippy::disallowed_methods,
                reason = "the claim is answered when the lease ends"
            )]
            tokio::spawn(async move {
                if let Answer::Granted(claim) = claim.await {
                    claim.abandoned().await;
                }
            });
        }
        answer
    }
}

impl Claim {
    /// Reports that the result is stored, so that the waiting jobs repeat their lookup.
    pub(super) async fn published(self) {
        self.resolve(Resolution::Published(Published {})).await;
    }

    /// Reports that no result was stored, which releases all waiting jobs at once. Each job then
    /// executes the step, unless the job can reuse the failed result in the blob `detail`.
    pub(super) async fn not_stored(self, detail: Option<Digest>) {
        let detail_digest = detail.unwrap_or_else(|| super::digest(b"")).to_string();
        self.resolve(Resolution::Failed(Failed { detail_digest })).await;
    }

    /// Passes the claim on to the next waiting job.
    pub(super) async fn abandoned(self) {
        self.resolve(Resolution::Abandoned(Abandoned {})).await;
    }

    async fn resolve(self, resolution: Resolution) {
        let Self { claims, scope, key } = self;
        let request = ResolveClaimRequest {
            lease: Some(claims.lease),
            action_digest: key.to_string(),
            resolution: Some(resolution),
            scope,
        };
        let resolve = claims.agents.call_for(OUTAGE_WAIT, &request, async |mut client, request| {
            client.resolve_claim(request).await
        });
        if let Err(status) = Box::pin(resolve).await {
            tracing::warn!(%key, %status, "cannot resolve the claim");
        }
    }
}
