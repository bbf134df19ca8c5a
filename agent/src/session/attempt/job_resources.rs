//! Gives an attempt its memory and CPU, and reports an attempt that ran out of memory.

use steading_model::limits::{EVICTIONS_MAX, JOB_LOG_STREAM};
use steading_model::{Conclusion, FailureClass, Resources};
use steading_proto::v1;
use steading_workflow::job::JobKind;

use crate::exec::limits::Allocation;
use crate::logs::JobLogs;
use crate::process::OutOfMemory;
use crate::runner::JobEnd;
use crate::session::Agent;
use crate::session::leases::HeldLease;
use crate::session::offered_job::Job;

/// Applies the job's limits to its slot. The result must be kept until the job's processes are
/// gone.
///
/// Placement ignores the memory of jobs without `resources`. The retry of an evicted job therefore
/// waits here for earlier jobs whose share its reservation would take, so that it does not get them
/// evicted in turn. Later jobs wait for the retry for the same reason. The timeouts of the earlier
/// jobs bound the wait.
pub(super) async fn allocate(
    agent: &Agent,
    held: &HeldLease,
    slot: u32,
    job: &Job,
    logs: &JobLogs,
) -> Result<Allocation, Box<JobEnd>> {
    let requested = Resources { cpu_milli: job.spec.cpu_milli, memory_mib: job.spec.memory_mib };
    let reserved_mib = job.reserved_memory_mib;
    let allocation = agent.limits.allocate(slot, requested, reserved_mib);
    if is_eviction_retried(job.repetition, held.lease.attempt) {
        held.signals.eviction.expect_retry();
    }
    if reserved_mib > 0 {
        let line = format!(
            "An earlier attempt ran out of memory while sharing its agent. This attempt has \
         {reserved_mib} MiB reserved.\n"
        );
        logs.append(JOB_LOG_STREAM, line.as_bytes());
    }
    let share_mib = agent.config.resources.memory_mib / agent.config.slots.max(1);
    // A source fetch needs little memory, and a whole run waits for it.
    let is_exempt = reserved_mib == 0 && matches!(job.spec.kind(), JobKind::SourceFetch(_));
    if is_exempt || allocation.fits_beside_earlier_jobs(share_mib) {
        return Ok(allocation);
    }
    logs.append(JOB_LOG_STREAM, b"Waiting for earlier jobs on this agent to free memory.\n");
    let is_ready = tokio::select! {
        biased;
        () = allocation.wait_for_earlier_jobs(share_mib) => true,
        () = held.signals.stop.cancelled() => false,
        () = held.signals.cancel.cancelled() => false,
        () = agent.until_leaving() => {
            held.stop_and_return();
            false
        }
    };
    if is_ready {
        return Ok(allocation);
    }
    let lost = held.revoked.is_cancelled();
    Err(Box::new(JobEnd { conclusion: Conclusion::Cancelled, lost, ..JobEnd::empty() }))
}

/// Marks an evicted job for a retry, and reports a kill that no step has reported. The guard can
/// also kill processes between two steps, or a private container engine.
pub(super) fn blame_memory(
    allocation: &Allocation,
    held: &HeldLease,
    repetition: v1::Repetition,
    end: &mut JobEnd,
    logs: &JobLogs,
) {
    let Some(kill) = allocation.last_kill() else { return };
    let evicted_at_mib = match kill {
        OutOfMemory::Evicted { used_mib, .. } => u32::try_from(used_mib).ok(),
        OutOfMemory::JobLimit { .. } | OutOfMemory::AgentLimit { .. } => None,
    };
    if end.class != Some(FailureClass::Oom) {
        let warning = format!("##[warning]the job's processes were killed: {kill}\n");
        logs.append(JOB_LOG_STREAM, warning.as_bytes());
        if end.lost && !held.is_leaving() {
            // The job lost its containers. A retry as a lost attempt would only be killed again.
            let result = std::mem::take(&mut end.result);
            *end = JobEnd { result, ..JobEnd::failed(FailureClass::Oom, kill.to_string()) };
        } else if evicted_at_mib.is_some() && end.class == Some(FailureClass::User) {
            // A later step probably failed because it needed what was killed.
            (end.class, end.message) = (Some(FailureClass::Oom), kill.to_string());
        }
    }
    end.evicted_at_mib = evicted_at_mib.filter(|_| may_report_eviction(repetition, end.class));
}

/// Only the attempt's own offer shows whether its side effects were recorded. The coordinator's
/// view changes if the farm is upgraded while the attempt runs.
fn may_report_eviction(repetition: v1::Repetition, class: Option<FailureClass>) -> bool {
    repetition == v1::Repetition::UntilSideEffects && class == Some(FailureClass::Oom)
}

/// Whether the farm certainly retries this attempt after an eviction without side effects. The
/// offer lacks the number of earlier evictions, so every earlier attempt is assumed to be one.
fn is_eviction_retried(repetition: v1::Repetition, attempt: u32) -> bool {
    repetition == v1::Repetition::UntilSideEffects && attempt <= EVICTIONS_MAX
}

#[cfg(test)]
mod tests {
    use v1::Repetition::{Never, Unspecified, UntilSideEffects};

    use super::*;

    #[test]
    fn eviction_is_retried_only_if_the_offer_allows_it() {
        for (repetition, expected) in
            [(UntilSideEffects, true), (Unspecified, false), (Never, false)]
        {
            assert_eq!(may_report_eviction(repetition, Some(FailureClass::Oom)), expected);
            assert_eq!(is_eviction_retried(repetition, EVICTIONS_MAX), expected);
            assert!(!is_eviction_retried(repetition, EVICTIONS_MAX + 1));
        }
    }
}
