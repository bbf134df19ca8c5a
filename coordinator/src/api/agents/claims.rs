//! The RPCs with which agents claim a step cache key and resolve the claim. While one job holds the
//! claim, other jobs wait for its result instead of running the same step.

use steading_core::{Effect, Lease, Proposal, Rejection, Resolution};
use steading_model::{ProjectName, Trust};
use steading_proto::v1;
use steading_proto::v1::claim_action_response::{
    Build, Decision as WireDecision, Failed, Published,
};
use steading_proto::v1::resolve_claim_request::Resolution as WireResolution;
use steading_raft::ProposeError;
use tonic::{Request, Response, Status};

use super::AgentsService;
use crate::api::errors::lease_stale;
use crate::api::{RpcResult, convert};
use crate::auth;
use crate::auth::access::cache::claim_scope;
use crate::scheduler::claim_waiters::{ClaimWaiters, Decision, Wait};
use crate::util::leadership::Term;
use crate::util::rpc::shutting_down;

impl AgentsService {
    pub(super) async fn handle_claim_action(
        &self,
        request: Request<v1::ClaimActionRequest>,
    ) -> RpcResult<v1::ClaimActionResponse> {
        let term = self.leadership.term()?;
        let caller = auth::caller(&request)?;
        let request = request.into_inner();
        let lease = convert::lease(request.lease)?;
        caller.check_holds_lease(&self.replica.view(), lease)?;
        let action = convert::parse("action_digest", &request.action_digest)?;
        let scope = self.scope(lease, &request.scope)?;
        if self.is_in_quarantine(lease) {
            // A quarantined (distrusted) agent's results are not cached, so other jobs would wait
            // for its claim in vain.
            return Err(Status::permission_denied("a quarantined agent cannot claim actions"));
        }
        let decision = self.claim(term, (lease, scope, action)).await?;
        let decision = match decision {
            Decision::Build => WireDecision::Build(Build {}),
            Decision::Published => WireDecision::Published(Published {}),
            Decision::Failed(detail) => {
                WireDecision::Failed(Failed { detail_digest: detail.to_string() })
            }
            Decision::LeaseEnded => return Err(lease_stale()),
            Decision::AskAgain => {
                return Err(Status::unavailable("the decision on the claim was missed; try again"));
            }
        };
        Ok(Response::new(v1::ClaimActionResponse { decision: Some(decision) }))
    }

    pub(super) async fn handle_resolve_claim(
        &self,
        request: Request<v1::ResolveClaimRequest>,
    ) -> RpcResult<v1::ResolveClaimResponse> {
        let (_, lease) = self.check_lease(&request, request.get_ref().lease)?;
        let request = request.into_inner();
        let action = convert::parse("action_digest", &request.action_digest)?;
        let resolution = match request.resolution {
            Some(WireResolution::Published(_)) => Resolution::Published,
            Some(WireResolution::Failed(failed)) => Resolution::Failed {
                detail: convert::parse("detail_digest", &failed.detail_digest)?,
            },
            Some(WireResolution::Abandoned(_)) => Resolution::Abandoned,
            None => return Err(Status::invalid_argument("`resolution` is missing")),
        };
        let (scope, must_abandon) = match self.scope(lease, &request.scope) {
            // A quarantined agent's failure reports are as untrusted as its results.
            Ok(scope) => (scope, self.is_in_quarantine(lease)),
            // When the claim was granted, the project may have let regular runs write to the cache
            // scope of trusted runs, and revoked that since. Abandon the claim, or trusted runs
            // would keep waiting for it.
            Err(refusal) => (self.shared_scope(lease, &request.scope).ok_or(refusal)?, true),
        };
        let resolution = if must_abandon { Resolution::Abandoned } else { resolution };
        let proposal = Proposal::ResolveClaim { scope, action, lease, resolution };
        match self.replica.propose(proposal).await {
            // `ClaimNotHeld` means that an earlier try of this request already resolved the claim.
            Ok(_) | Err(ProposeError::Rejected(Rejection::ClaimNotHeld)) => {
                Ok(Response::new(v1::ResolveClaimResponse {}))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the cache scope `wanted`, if the trust level of the lease's run permits claims in
    /// it.
    fn scope(&self, lease: Lease, wanted: &str) -> Result<ProjectName, Status> {
        let state = self.replica.view();
        let run = state.leased_job(lease).and_then(|job| state.run(job.run));
        let run = &run.ok_or_else(lease_stale)?.definition;
        claim_scope(&state, run, wanted).ok_or_else(|| {
            let (trust, own) = (run.trust(), run.scope());
            Status::permission_denied(format!(
                "the job cannot write to the requested cache scope: its run has trust level \
                 `{trust}` and scope `{own}`"
            ))
        })
    }

    /// Returns the project's trusted scope, if `wanted` names that scope and the lease belongs to a
    /// regular (`Trust::Own`) run.
    fn shared_scope(&self, lease: Lease, wanted: &str) -> Option<ProjectName> {
        let state = self.replica.view();
        let tenancy = state.run(state.leased_job(lease)?.run)?.definition.tenancy.as_ref()?;
        let trusted = tenancy.trusted_scope();
        (tenancy.trust == Trust::Own && wanted == trusted.as_str()).then_some(trusted)
    }

    fn is_in_quarantine(&self, lease: Lease) -> bool {
        let state = self.replica.view();
        let agent = state.leased_job(lease).and_then(|job| state.agent(job.agent?));
        agent.is_some_and(|agent| state.quarantine(&agent.definition.name).is_some())
    }

    async fn claim(&self, term: Term, wait: Wait) -> Result<Decision, Status> {
        // Declared first so that the guard is dropped after the receiver.
        let _forget = ForgetOnDrop { claims: &self.claims, wait: &wait };
        // Register before proposing, because the decision may be applied before the proposal
        // returns.
        let decided = self.claims.wait(wait.clone());
        let (lease, scope, action) = wait.clone();
        let proposed = self.replica.propose(Proposal::ClaimAction { scope, action, lease }).await;
        let granted = |effect: &Effect| matches!(effect, Effect::ClaimGranted { lease: holder, .. } if *holder == lease);
        if proposed?.iter().any(granted) {
            return Ok(Decision::Build);
        }
        tokio::select! {
            decision = decided => Ok(decision.unwrap_or(Decision::AskAgain)),
            // The next leader will decide the claim.
            refusal = term.ended() => Err(refusal),
            () = self.stop.cancelled() => Err(shutting_down()),
        }
    }
}

/// Unregisters a waiter when its request ends or is cancelled. The receiver must be dropped first.
struct ForgetOnDrop<'a> {
    claims: &'a ClaimWaiters,
    wait: &'a Wait,
}

impl Drop for ForgetOnDrop<'_> {
    fn drop(&mut self) {
        self.claims.forget(self.wait);
    }
}
