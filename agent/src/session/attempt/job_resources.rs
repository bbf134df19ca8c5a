//! Gives an attempt its memory and CPU, and reports an attempt that ran out of memory.

use steading_model::limits::JOB_LOG_STREAM;
use steading_model::{Conclusion, FailureClass, Resources};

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
/// evicted in turn. Their timeouts bound the wait.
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
    if reserved_mib == 0 {
        return Ok(allocation);
    }
    let line = format!(
        "An earlier attempt ran out of memory while sharing its agent. This attempt has \
         {reserved_mib} MiB reserved.\n"
    );
    logs.append(JOB_LOG_STREAM, line.as_bytes());
    let share_mib = agent.config.resources.memory_mib / agent.config.slots.max(1);
    if allocation.fits_beside_earlier_jobs(share_mib) {
        return Ok(allocation);
    }
    logs.append(JOB_LOG_STREAM, b"Waiting for earlier jobs on this agent to free that memory.\n");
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
    end.evicted_at_mib = evicted_at_mib.filter(|_| end.class == Some(FailureClass::Oom));
}
