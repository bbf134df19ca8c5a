//! Admits a submission whose trust level has been decided: plans it, makes its documents durable
//! and proposes the run.

use std::sync::Arc;

use steading_base::now_ms;
use steading_cas::tree::{self, Entry, TreeError};
use steading_cas::{BlobsError, Pin, TieredStore};
use steading_core::{Effect, NewRun, Proposal, Rejection, Request, State, Tenancy, ValueKind};
use steading_model::limits::JOBS_PER_PROPOSAL_MAX;
use steading_model::{Digest, DigestFunction, Principal, RunId, Timestamp, Trust};
use steading_raft::{ProposeError, Replica};
use steading_workflow::job::DIALECT;
use tonic::Status;

use crate::runs::intake::documents::{Documents, ProjectDocuments};
use crate::runs::intake::planner::{self, Planned, chunk_by_key};
use crate::runs::intake::submission::{Submission, ValidatedRequest};
use crate::runs::prices::Prices;
use crate::util::blocking::blocking;
use crate::util::rpc::{internal, invalid};

/// A validated and planned submission whose documents are durable.
struct Prepared {
    run: NewRun,
    planned: Planned,
    warnings: Vec<String>,
    /// Protects the source snapshot and its Git data from eviction until the state refers to them.
    _held: [Option<Pin>; 2],
}

/// Admits the run, and returns its ID with the workflow's warnings. `body` is the digest of the
/// request's content.
pub(crate) async fn admit(
    replica: &Replica,
    documents: &Arc<Documents>,
    sources: Sources,
    (principal, body, tenancy): (Principal, Digest, Tenancy),
    mut received: ValidatedRequest,
) -> Result<(RunId, Vec<String>), Status> {
    if !received.submission.order.as_ref().is_some_and(|it| it.rollback) {
        let room = replica.view().check_queue_limit(&received.project, tenancy.trust);
        room.map_err(ProposeError::Rejected)?;
    }
    add_project_variables(&replica.view(), &tenancy, &mut received.submission);
    let documents = documents.of(tenancy.project.into());
    let prepared =
        blocking(move || prepare(&documents, sources, principal, body, received)).await??;
    let Prepared { run, planned, warnings, _held } = prepared;
    Ok((propose(replica, NewRun { tenancy: Some(tenancy), ..run }, planned).await?, warnings))
}

/// Copies the project's variables into the submission, so that every plan of the run sees the same
/// values. The submission's own variables take precedence.
fn add_project_variables(state: &State, tenancy: &Tenancy, submission: &mut Submission) {
    submission.has_secrets = tenancy.trust != Trust::Foreign
        && state.values(tenancy.project, ValueKind::Secret).next().is_some();
    submission.is_protected = tenancy.trust == Trust::Trusted && tenancy.vouched;
    for (name, _) in state.environments(tenancy.project).filter(|_| tenancy.trust != Trust::Foreign)
    {
        for (key, value) in state.values_of(tenancy.project, name, ValueKind::Variable) {
            let vars = submission.environment_vars.entry(name.to_owned()).or_default();
            vars.insert(key.to_owned(), String::from_utf8_lossy(&value.definition.bytes).into());
        }
        submission.has_secrets |=
            state.values_of(tenancy.project, name, ValueKind::Secret).next().is_some();
    }
    let vars = &mut submission.vars;
    for (name, value) in state.values(tenancy.project, ValueKind::Variable) {
        if !vars.keys().any(|given| given.eq_ignore_ascii_case(name)) {
            vars.insert(name.to_owned(), String::from_utf8_lossy(&value.definition.bytes).into());
        }
    }
}

/// Returns the run that an earlier try of this request created, if all its initial jobs were
/// admitted. For a new request, checks the run limits and the cost cap.
pub(crate) fn existing_run(
    replica: &Replica,
    prices: &Prices,
    received: &ValidatedRequest,
    principal: &Principal,
    body: &Digest,
) -> Result<Option<RunId>, Status> {
    let key = (received.project.clone(), principal.clone(), received.request_id.clone());
    let state = replica.view();
    let run = state
        .remembered_response(Timestamp::from_ms(now_ms()), key, body)
        .map_err(ProposeError::Rejected)?;
    if run.is_none() {
        // Check the limits now, to avoid planning a run that would be rejected.
        state.check_run_quota(principal).map_err(ProposeError::Rejected)?;
        prices.check_cap(&state, &received.project, Timestamp::from_ms(now_ms()))?;
    }
    Ok(run.filter(|run| state.run(*run).is_some_and(|run| run.sealed)))
}

/// Parses and plans the submission and stores its documents. Blocks on I/O.
fn prepare(
    documents: &ProjectDocuments,
    sources: Sources,
    principal: Principal,
    body: Digest,
    received: ValidatedRequest,
) -> Result<Prepared, Status> {
    let ValidatedRequest { project, request_id, source, git, mut submission, secrets, .. } =
        received;
    let mut sealed = None;
    if !secrets.is_empty() {
        let bytes = documents.all().sealer().seal(&secrets).map_err(internal)?;
        let digest = steading_cas::hash::digest_of(DigestFunction::Blake3, &bytes);
        submission.secrets = digest.to_string();
        sealed = Some(bytes);
    }
    let mut parsed = documents.parse(submission).map_err(invalid)?;
    parsed.submission.run_name = planner::run_name(&parsed);
    parsed.cache_secrets(secrets);
    let repository = git.map(|git| sources.pin(documents.front(), &git)).transpose()?;
    let held = [sources.pin(documents.front(), &source)?, repository.flatten()];
    let planned = planner::first_plan(documents, &parsed)?;
    let concurrency = planner::run_concurrency(&parsed, &request_id, (1, None))
        .map_err(Status::invalid_argument)?;
    let document = parsed.submission.to_bytes();
    let blobs = sealed.as_deref().into_iter().chain([document.as_slice()]);
    let digests = documents.put_many(blobs)?;
    let digest =
        digests.last().copied().ok_or_else(|| Status::internal("the store returned no digest"))?;
    let run = NewRun {
        request: Request { project, principal, id: request_id, body },
        name: parsed.pipeline.title().to_owned(),
        file: parsed.submission.file.clone(),
        submission: digest,
        dialect: DIALECT.to_owned(),
        priority: parsed.pipeline.priority,
        concurrency,
        tenancy: None,
    };
    let warnings = parsed.warnings.iter().map(ToString::to_string).collect();
    documents.cache_submission(digest, Arc::new(parsed));
    Ok(Prepared { run, planned, warnings, _held: held })
}

/// Describes where a submission's source trees may be stored.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sources {
    /// This process stored the complete trees itself, so they need no check.
    pub(crate) are_local: bool,
}

impl Sources {
    /// Like [`check_source`], but skips the check for a local tree. Blocks on I/O.
    fn pin(self, front: &TieredStore, root: &Digest) -> Result<Option<Pin>, Status> {
        if self.are_local && front.store().contains(DigestFunction::Blake3, root) {
            return Ok(None);
        }
        check_source(front, root)
    }
}

/// Checks that every blob of the source tree is durable. The returned guard protects the blobs from
/// eviction. Blocks on I/O.
pub(crate) fn check_source(front: &TieredStore, root: &Digest) -> Result<Option<Pin>, Status> {
    let (nowhere, held) = match front.publish_tree_blocking(DigestFunction::Blake3, root) {
        Ok(found) => found,
        Err(BlobsError::DurableStore(error)) => return Err(error.into()),
        Err(BlobsError::Tree(error @ TreeError::Malformed { .. })) => {
            return Err(Status::invalid_argument(format!("invalid `source_digest`: {error}")));
        }
        Err(error) => return Err(Status::internal(error.to_string())),
    };
    let Some(first) = nowhere.first() else { return Ok(held) };
    let mut at = None;
    let walked = tree::walk(front.store(), root, &mut |path, entry| match entry {
        Entry::File(file) if at.is_none() && file.digest == *first => at = Some(path.to_owned()),
        _ => (),
    });
    let at = at.filter(|_| walked.is_ok()).unwrap_or_else(|| "a directory".to_owned());
    Err(Status::failed_precondition(format!(
        "source blob `{first}` ({at}) is missing: submit again to upload it. If this keeps \
         happening and `stead status` reports no problem, the store is too small for the \
         sources of all active runs: raise `store_bytes_max` or use a larger disk"
    )))
}

/// Proposes the run, in several chunks if it has many jobs. A repeated request continues where the
/// previous try stopped.
async fn propose(replica: &Replica, run: NewRun, planned: Planned) -> Result<RunId, Status> {
    let complete = planned.complete;
    // Never split a matrix across chunks. If the run is cancelled between chunks, a retry plans
    // only the workflow jobs that have no jobs yet, so the rest of the matrix would never run.
    let mut chunks = chunk_by_key(planned.jobs, JOBS_PER_PROPOSAL_MAX).into_iter().peekable();
    let jobs = chunks.next().unwrap_or_default();
    let sealed = chunks.peek().is_none();
    let mut admitted = jobs.len();
    let effects = replica.propose(Proposal::AdmitRun { run, jobs, sealed, complete }).await?;
    let run = effects.iter().find_map(|effect| match effect {
        Effect::Admitted { run, .. } => Some(*run),
        _ => None,
    });
    let run = run.ok_or_else(|| Status::internal("admitting the run returned no result"))?;
    while let Some(jobs) = chunks.next() {
        let (offset, after) = (admitted as u32, admitted + jobs.len());
        let sealed = chunks.peek().is_none();
        match replica.propose(Proposal::AppendJobs { run, offset, jobs, sealed }).await {
            // Another try has admitted the last chunk, or the run was cancelled.
            Err(ProposeError::Rejected(Rejection::RunSealed | Rejection::RunEnded)) => break,
            // An earlier try already admitted this chunk.
            Err(ProposeError::Rejected(Rejection::ChunkOffset { admitted: there, .. }))
                if there as usize >= after => {}
            other => drop(other?),
        }
        admitted = after;
    }
    Ok(run)
}
