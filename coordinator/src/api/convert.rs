//! Conversions between state machine rows and protobuf messages.

use std::fmt::Display;
use std::str::FromStr;

use steading_core::{Job, JobStatus, Lease, Run, State};
use steading_model::limits::STAGES_FROM;
use steading_model::{RunId, StepCounts};
use steading_proto::forge::Url;
use steading_proto::v1;
use tonic::Status;

use crate::forge::events::event_of;
use crate::runs::intake::documents::SubmissionSummary;
use crate::runs::intake::submission::RUN_ID_PLACEHOLDER;
use crate::scheduler::progress::Progress;
use crate::util::rpc::invalid;

/// Converts a request's required `lease` field.
pub(super) fn lease(wire: Option<v1::Lease>) -> Result<Lease, Status> {
    let wire = wire.ok_or_else(|| Status::invalid_argument("`lease` is missing"))?;
    Ok(lease_of(&wire))
}

pub(super) fn lease_of(wire: &v1::Lease) -> Lease {
    Lease { work: wire.work(), epoch: wire.lease_epoch() }
}

pub(super) fn wire_lease(lease: Lease) -> v1::Lease {
    v1::Lease::new(lease.work, lease.epoch)
}

/// Parses the text of a request field. The error names `field`.
pub(super) fn parse<T: FromStr<Err: Display>>(field: &str, text: &str) -> Result<T, Status> {
    text.parse().map_err(|error| Status::invalid_argument(format!("`{field}`: {error}")))
}

/// Normalizes a forge's HTTP(S) URL and removes any trailing `/`. Returns `None` if the URL has
/// credentials, a query or a fragment.
pub(super) fn forge_url(text: &str) -> Option<String> {
    let url: Url = text.parse().ok()?;
    let is_plain = ["https", "http"].contains(&url.scheme())
        && (url.username(), url.password(), url.query(), url.fragment()) == ("", None, None, None);
    is_plain.then(|| url.as_str().trim_end_matches('/').to_owned())
}

/// Converts a run, leaving `jobs` empty.
pub(super) fn run(state: &State, run: &Run, facts: &SubmissionSummary) -> v1::Run {
    let request = &run.definition.request;
    v1::Run {
        run_id: run.id.counter(),
        project: request.project.to_string(),
        name: run.definition.name.clone(),
        file: run.definition.file.clone(),
        r#ref: facts.git_ref.clone(),
        sha: facts.sha.clone(),
        event_name: facts.event_name.clone(),
        conclusion: run.conclusion.map_or(v1::Conclusion::Unspecified, Into::into).into(),
        cancelling: run.cancel.is_some(),
        cancel_reason: run.cancel.as_ref().map_or_else(String::new, |it| it.reason.clone()),
        created_ms: run.created.as_ms(),
        finished_ms: run.finished.as_ms(),
        jobs: Vec::new(),
        principal: request.principal.to_string(),
        trust: run.definition.tenancy.as_ref().map_or(0, |it| v1::Trust::from(it.trust).into()),
        project_number: run.definition.space().number(),
        title: match facts.run_name.as_str() {
            "" => facts.title.clone(),
            name => name.replace(RUN_ID_PLACEHOLDER, &run.id.counter().to_string()),
        },
        actor: facts.actor.clone(),
        part: facts.part.clone(),
        event: event_of(&run.definition).map_or(0, |it| it.0),
        retries: run.retries,
        retried_ms: run.retried.unwrap_or_default().as_ms(),
        status_lost: state.check_of(run.id).is_some_and(|it| it.given_up),
        waiting: !run.has_ended() && run.cancel.is_none() && run.counts.leased == 0,
    }
}

/// Converts a job, including the step progress of its running attempt.
pub(super) fn job(state: &State, job: &Job, progress: &Progress) -> v1::Job {
    let agent = job.agent.and_then(|agent| state.agent(agent));
    let status = match job.status {
        JobStatus::Queued => v1::job::Status::Queued,
        JobStatus::Leased { .. } => v1::job::Status::Running,
        JobStatus::Done { .. } => v1::job::Status::Done,
    };
    let outcome = job.outcome();
    let conclusion = outcome.map(|outcome| outcome.conclusion);
    let class = outcome.and_then(|outcome| outcome.class);
    let counts = outcome.map_or_else(StepCounts::default, |outcome| outcome.counts);
    let result = outcome.and_then(|outcome| outcome.result);
    v1::Job {
        job_id: job.id.counter(),
        key: job.definition.key.clone(),
        name: job.definition.name.clone(),
        status: status.into(),
        conclusion: conclusion.map_or(v1::Conclusion::Unspecified, Into::into).into(),
        failure_class: class.map_or(v1::FailureClass::Unspecified, Into::into).into(),
        message: state.why_ended(job),
        attempt: job.attempts,
        agent: agent.map_or_else(String::new, |agent| agent.definition.name.clone()),
        queued_ms: job.queued.as_ms(),
        started_ms: if job.has_begun() { job.started.as_ms() } else { 0 },
        finished_ms: job.finished.as_ms(),
        steps_executed: counts.executed,
        steps_cached: counts.cached,
        steps_skipped: counts.skipped,
        cacheable_executed: counts.cacheable_executed,
        result_digest: result.map_or_else(String::new, |digest| digest.to_string()),
        continue_on_error: job.definition.continue_on_error,
        labels: if job.is_queued() { job.definition.labels.clone() } else { Vec::new() },
        waiting: String::new(),
        wait: None,
        requeued: requeue_reason(state, job),
        steps: job
            .lease()
            .map_or_else(Vec::new, |lease| steps(state, lease, progress.of(job.run, lease))),
    }
}

/// Shows a step as waiting only if the state confirms that it waits for another job's claim. The
/// agent cannot distinguish that case from a slow coordinator.
fn steps(state: &State, lease: Lease, mut all: Vec<v1::StepProgress>) -> Vec<v1::StepProgress> {
    use v1::step_progress::Status::{Running, Waiting};
    let waiting = all.iter_mut().filter(|it| it.status() == Waiting && it.index < STAGES_FROM);
    waiting.filter(|_| !state.waits_for_claim(lease)).for_each(|it| it.set_status(Running));
    all
}

/// The explanation shown for attempts of which the state has no record.
pub(super) const UNRECORDED: &str = "did not start (an agent declined the job or the object \
     store was unavailable) or ended when the farm was restored";

/// The number of the job's attempts that a later attempt replaces. If the job is queued again, that
/// is all attempts so far. Otherwise it is all but the last.
pub(super) fn superseded_attempts(job: &Job) -> u32 {
    job.attempts.saturating_sub(u32::from(!job.is_queued()))
}

/// Describes why the job's previous attempt ended. Empty if there was none or it succeeded.
fn requeue_reason(state: &State, job: &Job) -> String {
    let number @ 1.. = u64::from(superseded_attempts(job)) else { return String::new() };
    // Skip offers that were declined afterwards, because they did not cause the requeue.
    let all = state.earlier_attempts(job.id);
    match all.filter(|(known, it)| *known == number || it.started >= job.queued).last() {
        None => format!("the attempt {UNRECORDED}"),
        Some((_, ended)) if ended.has_succeeded() => String::new(),
        Some((_, ended)) if !ended.message.is_empty() => ended.display_message(),
        Some((_, ended)) => {
            ended.class.map_or("the agent returned the job", |it| it.as_str()).to_owned()
        }
    }
}

pub(super) fn artifacts(state: &State, run: RunId) -> v1::ListArtifactsResponse {
    // An artifact without files has been deleted.
    let present = state.artifacts_of(run).filter(|(_, artifact)| artifact.files > 0);
    let artifacts = present.map(|(name, artifact)| v1::Artifact {
        name: name.to_owned(),
        root_digest: artifact.root.to_string(),
        files: artifact.files,
        bytes: artifact.bytes,
    });
    v1::ListArtifactsResponse { artifacts: artifacts.collect(), evicted: Vec::new() }
}

/// Returns `INVALID_ARGUMENT` if `len` exceeds `max` bytes.
pub(super) fn check_len(what: &str, len: usize, max: usize) -> Result<(), Status> {
    let too_long = || invalid(format!("{what} is too long: {len} bytes, the limit is {max}"));
    if len > max { Err(too_long()) } else { Ok(()) }
}

/// The page size to use: `default` if the request gives 0, and never more than `max`.
pub(super) fn page_size(requested: u32, default: u32, max: u32) -> usize {
    (if requested == 0 { default } else { requested.min(max) }) as usize
}
