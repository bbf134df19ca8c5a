//! Converts planned jobs to the size-limited rows that the state machine stores.

use bytes::Bytes;
use std::sync::Arc;

use steading_core::{Concurrency, Credentials, NewJob, Outcome};
use steading_model::codec::Encode as _;
use steading_model::limits::{
    GROUP_NAME_BYTES_MAX, JOB_ROW_BYTES_MAX, JOB_ROW_GROWTH_BYTES_MAX, OUTCOME_MESSAGE_BYTES_MAX,
    truncate_utf8,
};
use steading_model::{Conclusion, Digest, DigestFunction, FailureClass};
use steading_planner::{Group, PlannedJob, Verdict};

/// Maximum length of a job's name, in bytes. Longer names are truncated to fit the row.
const JOB_NAME_BYTES_MAX: usize = 100;
/// A job in a reusable workflow is named `CALLER / JOB`. When such a name is truncated, a caller
/// part of up to this many bytes is kept whole.
const CALLERS_BYTES_MAX: usize = 85;

pub(super) fn spec_bytes(job: &mut PlannedJob) -> Option<Bytes> {
    match &mut job.verdict {
        Verdict::Run(spec) => Some(std::mem::take(spec).into()),
        Verdict::Skip(_)
        | Verdict::Exclude(_)
        | Verdict::Stop(_)
        | Verdict::Fail(_)
        | Verdict::Lock => None,
    }
}

/// Maximum total size of the secret names in a job's row, in bytes.
const SECRET_NAMES_BYTES_MAX: usize = 256;

/// Fails a job whose row would be too large, so that the rest of the plan is still accepted.
pub(super) fn fail_if_too_large(mut job: NewJob) -> NewJob {
    let max = JOB_ROW_BYTES_MAX - JOB_ROW_GROWTH_BYTES_MAX;
    // The outcome does not count towards the size of the job's definition.
    let decided = job.decided.take();
    let len = job.to_bytes().len();
    if len <= max {
        return NewJob { decided, ..job };
    }
    let why = format!(
        "the job's name, labels and concurrency group are too long: {len} bytes, the limit is {max}"
    );
    let decided = Some(outcome(Conclusion::Failure, Some(FailureClass::Config), why));
    NewJob { labels: Vec::new(), concurrency: None, spec: no_spec(), decided, ..job }
}

pub(super) fn new_job(job: PlannedJob, spec: Option<Digest>) -> NewJob {
    let decided = match job.verdict {
        Verdict::Run(_) | Verdict::Lock => None,
        Verdict::Skip(why) | Verdict::Exclude(why) => Some(outcome(Conclusion::Skipped, None, why)),
        Verdict::Stop(why) => {
            Some(outcome(Conclusion::Cancelled, Some(FailureClass::Cancelled), why))
        }
        Verdict::Fail(why) => Some(outcome(Conclusion::Failure, Some(FailureClass::Config), why)),
    };
    NewJob {
        key: job.key,
        leg: job.leg,
        name: name(&job.name),
        spec: spec.unwrap_or_else(no_spec),
        labels: job.labels,
        resources: job.resources,
        needed: job.needed,
        fail_fast: job.fail_fast,
        max_parallel: job.max_parallel,
        continue_on_error: job.continue_on_error,
        decided,
        priority: Some(job.priority),
        spot: job.spot,
        deadline_ms: job.deadline_ms,
        user_retries: job.retries,
        concurrency: job.concurrency.map(concurrency),
        deploy: None,
        outlives_cancel: job.outlives_cancel,
        is_rollback: false,
        credentials: job.credentials.map(credentials),
    }
}

/// A job that reads too many secrets to list them in its row is assumed to have side effects.
fn credentials(planned: steading_workflow::job::credentials::Credentials) -> Arc<Credentials> {
    let bytes: usize = planned.secrets.iter().map(|name| name.len() + 1).sum();
    let always = planned.always || bytes > SECRET_NAMES_BYTES_MAX;
    let secrets = if always { Vec::new() } else { Vec::from_iter(planned.secrets) };
    Arc::new(Credentials { always, secrets })
}

/// Truncates a job's name. In a name of the form `CALLER / JOB`, a long caller part loses its
/// middle, because the names of matrix jobs differ at both ends.
fn name(whole: &str) -> String {
    let (callers, own) = whole.rsplit_once(" / ").unwrap_or_default();
    if whole.len() <= JOB_NAME_BYTES_MAX || callers.len() <= CALLERS_BYTES_MAX {
        return truncate_utf8(whole, JOB_NAME_BYTES_MAX).to_owned();
    }
    let own = truncate_utf8(own, JOB_NAME_BYTES_MAX / 3);
    let end = &callers[truncate_utf8(callers, callers.len() - JOB_NAME_BYTES_MAX / 5).len()..];
    let rest = format!("...{end} / {own}");
    format!("{}{rest}", truncate_utf8(callers, JOB_NAME_BYTES_MAX - rest.len()))
}

/// Converts a concurrency group. A name that is too long for a row is truncated and made unique
/// with its digest.
pub(super) fn concurrency(group: Group) -> Concurrency {
    let Group { mut name, cancel_in_progress, queue_all } = group;
    if name.len() > GROUP_NAME_BYTES_MAX {
        let digest = steading_cas::hash::digest_of(DigestFunction::Blake3, name.as_bytes());
        let digest = format!("…{:.32}", digest.to_string());
        name = truncate_utf8(&name, GROUP_NAME_BYTES_MAX - digest.len()).to_owned() + &digest;
    }
    Concurrency { group: name, cancel_in_progress, queue_all }
}

pub(super) fn outcome(
    conclusion: Conclusion,
    class: Option<FailureClass>,
    message: String,
) -> Outcome {
    Outcome::decided(conclusion, class, truncate_utf8(&message, OUTCOME_MESSAGE_BYTES_MAX))
}

/// The digest of the empty blob, used as the specification of a job that never runs.
pub(super) fn no_spec() -> Digest {
    steading_cas::hash::digest_of(DigestFunction::Blake3, b"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncation_keeps_a_called_jobs_own_name() {
        let long = "x".repeat(100);
        assert_eq!(
            name(&format!("{long}y / test (1)")),
            format!("{long:.66}...{long:.19}y / test (1)")
        );
        assert_eq!(name(&format!("{long:.85} / {long}")), format!("{long:.85} / {long:.12}"));
        assert_eq!(
            name(&format!("{long} / {long}")),
            format!("{long:.41}...{long:.20} / {long:.33}")
        );
    }
}
