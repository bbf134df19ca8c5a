//! The `Submit` RPC: authorizes a submission, determines its trust level and admits the run.

use steading_core::Tenancy;
use steading_model::{Digest, Trust};
use steading_planner::ExecutionSite;
use steading_proto::v1;
use tonic::Status;

use super::PipelinesService;
use crate::auth::Caller;
use crate::auth::access::{self, Permit};
use crate::runs::intake::admission::{Sources, admit, existing_run};
use crate::runs::intake::documents::Documents;
use crate::runs::intake::submission::ValidatedRequest;
use crate::runs::intake::trust;

impl PipelinesService {
    /// Admits the submitted run. A repeated request returns the run that was admitted the first
    /// time.
    pub(super) async fn admit(
        &self,
        caller: &Caller,
        request: v1::SubmitRequest,
    ) -> Result<v1::SubmitResponse, Status> {
        let Self { replica, documents, prices, .. } = self;
        let received = ValidatedRequest::from_wire(request)?;
        let permit = access::open(replica, caller, &received.project).await?;
        let principal = permit.principal()?;
        let body = body_digest(documents, &received);
        if let Some(run) = existing_run(replica, prices, &received, &principal, &body)? {
            return Ok(v1::SubmitResponse { run_id: run.counter(), ..Default::default() });
        }
        let (tenancy, trust_notice) = tenancy(documents, &permit, &received)?;
        let sources = Sources { are_local: self.sources_are_local };
        let cap_warning = prices.warning(&replica.view(), &received.project);
        let (run, warnings) =
            admit(replica, documents, sources, (principal, body, tenancy), received).await?;
        let notice = Vec::from_iter(trust_notice.into_iter().chain(cap_warning)).join("; ");
        Ok(v1::SubmitResponse { run_id: run.counter(), warnings, notice })
    }
}

/// Determines the run's project and trust level (its tenancy), with an optional notice for the
/// submitter.
fn tenancy(
    documents: &Documents,
    permit: &Permit,
    received: &ValidatedRequest,
) -> Result<(Tenancy, Option<String>), Status> {
    let project = permit.project();
    // `stead run` is always trusted, because its only agent and cache belong to the user.
    if matches!(documents.site(), ExecutionSite::LocalMachine(_)) {
        return Ok((Tenancy::new(project.id, Trust::Trusted, false, ""), None));
    }
    trust::tenancy(project, permit.rights().vouch, received)
}

/// Computes the digest that identifies a request's content. It covers the plaintext of secrets,
/// because their ciphertext differs each time.
fn body_digest(documents: &Documents, received: &ValidatedRequest) -> Digest {
    let submission = received.submission.to_bytes();
    let mut parts: Vec<&[u8]> = vec![&submission];
    for (name, value) in &received.secrets {
        parts.extend([name.as_bytes(), value.as_bytes()]);
    }
    let trust_max = received.trust_max.to_string();
    parts.extend((received.trust_max != Trust::Trusted).then_some(trust_max.as_bytes()));
    let size = parts.iter().map(|part| part.len() as u64).sum();
    Digest { hash: documents.sealer().request_mac(&parts), size }
}
