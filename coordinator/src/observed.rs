//! What a coordinator shows of itself to those who watch farms. What only the leader knows is zero elsewhere,
//! so that sums are right. No run, job, agent or project is named, however many there are.

use metrics::{Unit, counter, describe_counter, describe_gauge, describe_histogram, histogram};
use steading_base::now_ms;
use steading_core::{JobStatus, State};
use steading_model::{RunId, Timestamp};
use steading_proto::tls::Identity;

/// What is shown, for whoever reads it.
pub fn describe() {
    for (name, unit, what) in [
        ("steading_leader", Unit::Count, "Whether this coordinator leads."),
        (
            "steading_coordinator_ready",
            Unit::Count,
            "Whether it can be asked: `/readyz` says why not.",
        ),
        ("steading_voters", Unit::Count, "Coordinators that vote, as the leader knows them."),
        ("steading_voters_silent", Unit::Count, "Those of them that do not answer the leader."),
        (
            "steading_log_ahead_seconds",
            Unit::Seconds,
            "By how much the time in the log is ahead of the leader's clock: it stands still for so long.",
        ),
        ("steading_jobs_queued", Unit::Count, "Jobs that wait for an agent."),
        ("steading_jobs_running", Unit::Count, "Jobs that agents have."),
        (
            "steading_queue_age_seconds",
            Unit::Seconds,
            "For how long the oldest job has waited that could run.",
        ),
        (
            "steading_agents",
            Unit::Count,
            "Agents that jobs may go to, by whether they are connected.",
        ),
        ("steading_slots", Unit::Count, "Jobs that the connected agents can run at once."),
        ("steading_pool_pods_wanted", Unit::Count, "Pods that a pool should have."),
        ("steading_pool_pods", Unit::Count, "Pods that it has, by what their agents do."),
        (
            "steading_pool_jobs_queued",
            Unit::Count,
            "Jobs that wait, by the pool that grows for them.",
        ),
        (
            "steading_pool_pending_seconds",
            Unit::Seconds,
            "The longest wait of a pod for its agent.",
        ),
        (
            "steading_pools_failing",
            Unit::Count,
            "Whether Kubernetes or a template hinders the pools.",
        ),
        ("steading_rollouts_stuck", Unit::Count, "Rollouts of which nobody knows what serves."),
        ("steading_bridges_troubled", Unit::Count, "Bridges to forges that have a problem."),
        (
            "steading_repositories_troubled",
            Unit::Count,
            "Repositories whose events, polls or statuses keep failing.",
        ),
        (
            "steading_bridge_runner_age_seconds",
            Unit::Seconds,
            "Since GitHub's runner was given, by whole days.",
        ),
        ("steading_disk_free_bytes", Unit::Bytes, "Room on the coordinator's disk."),
        (
            "steading_transfer_free_bytes",
            Unit::Bytes,
            "What blobs on their way leave of `transfer_bytes_max`.",
        ),
        ("steading_disk_low", Unit::Count, "Whether it takes no runs for want of room."),
        (
            "steading_backup_age_seconds",
            Unit::Seconds,
            "Of the newest backup that was read back; without one, of the leader's process.",
        ),
        (CERTIFICATE, Unit::Count, "Which part of its certificate's life is left."),
    ] {
        describe_gauge!(name, unit, what);
    }
    for (name, what) in [
        ("steading_elections_won_total", "How often this coordinator began to lead."),
        ("steading_proposals_total", "Changes of the farm's state that were asked for here."),
        (
            "steading_object_store_failures_total",
            "Requests that failed because the object store did.",
        ),
        ("steading_collected_bytes_total", "What the collector deleted from the object store."),
        ("steading_runs_total", "Runs that ended, by result."),
        ("steading_preemptions_total", "Attempts of their jobs whose machine was taken away."),
        ("steading_farm_retries_total", "Attempts of their jobs that the farm lost otherwise."),
    ] {
        describe_counter!(name, what);
    }
    let (log, job) = ("steading_log_sync_seconds", "steading_job_seconds");
    describe_histogram!(log, Unit::Seconds, "How long the disk takes to keep what was written.");
    describe_histogram!(job, Unit::Seconds, "From a job's last start to its end, by result.");
}

const CERTIFICATE: &str = "steading_certificate_life_left_ratio";

/// What is shown of a coordinator that has not started yet.
pub fn observe_start() {
    metrics::gauge!("steading_coordinator_ready").set(0.0);
}

/// Shows how much is left of the certificate of this process, an agent's too: one alert is for both.
pub fn observe_certificate(identity: &Identity) {
    let now = Timestamp::from_ms(now_ms());
    metrics::gauge!(CERTIFICATE).set(identity.current().certified.life_left(now));
}

/// A run has ended, with all that it needed.
pub(crate) fn run_ended(state: &State, run: RunId) {
    let Some(result) = state.run(run).and_then(|run| run.conclusion) else { return };
    counter!("steading_runs_total", "result" => result.as_str()).increment(1);
    let (mut preemptions, mut retries) = (0, 0);
    // What a retry kept was counted before.
    let retried = state.run(run).and_then(|run| run.retried);
    for job in state.jobs_of(run).filter(|job| Some(job.finished) >= retried) {
        preemptions += u64::from(job.preemptions);
        retries += u64::from(job.infrastructure_retries);
        let JobStatus::Done { outcome } = &job.status else { continue };
        if job.has_begun() {
            let took_ms = job.finished.since_ms(job.started);
            let result = outcome.conclusion.as_str();
            histogram!("steading_job_seconds", "result" => result).record(took_ms as f64 / 1e3);
        }
    }
    counter!("steading_preemptions_total").increment(preemptions);
    counter!("steading_farm_retries_total").increment(retries);
}
