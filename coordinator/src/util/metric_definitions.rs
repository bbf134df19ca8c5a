//! Describes the coordinator's metrics and records those for finished runs.
//!
//! Followers report zero for values that only the leader has, so that sums over all coordinators
//! are correct. No label names a run, job, agent or project, which keeps cardinality bounded.

use metrics::{Unit, counter, describe_counter, describe_gauge, describe_histogram, histogram};
use steading_base::now_ms;
use steading_core::{JobStatus, State};
use steading_model::{RunId, Timestamp};
use steading_proto::tls::Identity;

/// Registers the unit and help text of every metric.
pub fn describe() {
    for (name, unit, what) in [
        ("steading_leader", Unit::Count, "Whether this coordinator is the leader (1) or not (0)."),
        (
            "steading_coordinator_ready",
            Unit::Count,
            "Whether this coordinator is ready to serve requests. If not, `/readyz` gives the \
             reason.",
        ),
        ("steading_voters", Unit::Count, "Number of voting coordinators, as seen by the leader."),
        (
            "steading_voters_silent",
            Unit::Count,
            "Number of voting coordinators that are not responding to the leader.",
        ),
        (
            "steading_log_ahead_seconds",
            Unit::Seconds,
            "How far the time in the Raft log is ahead of the leader's clock. The farm's time \
             does not advance until the clock catches up.",
        ),
        ("steading_jobs_queued", Unit::Count, "Number of jobs waiting for an agent."),
        ("steading_jobs_running", Unit::Count, "Number of jobs assigned to agents."),
        (
            "steading_queue_age_seconds",
            Unit::Seconds,
            "How long the oldest runnable job has been queued.",
        ),
        ("steading_agents", Unit::Count, "Number of registered agents, by connection state."),
        ("steading_slots", Unit::Count, "Total number of job slots on connected agents."),
        ("steading_pool_pods_wanted", Unit::Count, "Desired number of pods in a pool."),
        ("steading_pool_pods", Unit::Count, "Number of pods in a pool, by agent state."),
        (
            "steading_pool_jobs_queued",
            Unit::Count,
            "Number of queued jobs, by the pool that scales up for them.",
        ),
        (
            "steading_pool_pending_seconds",
            Unit::Seconds,
            "Longest time that a pod in a pool has been waiting for its agent to connect.",
        ),
        (
            "steading_pools_failing",
            Unit::Count,
            "Whether a Kubernetes error or an invalid template is preventing pool management.",
        ),
        (
            "steading_rollouts_stuck",
            Unit::Count,
            "Number of stuck rollouts, where it is unknown which release is serving traffic.",
        ),
        ("steading_bridges_troubled", Unit::Count, "Number of runner bridges that have a problem."),
        (
            "steading_repositories_troubled",
            Unit::Count,
            "Number of repositories whose events, polls or commit statuses keep failing.",
        ),
        (
            "steading_bridge_runner_age_seconds",
            Unit::Seconds,
            "Time since the GitHub runner package was uploaded, rounded down to whole days.",
        ),
        ("steading_disk_free_bytes", Unit::Bytes, "Free space on the coordinator's disk."),
        (
            "steading_transfer_free_bytes",
            Unit::Bytes,
            "Part of `transfer_bytes_max` that is not in use by blob transfers.",
        ),
        (
            "steading_disk_low",
            Unit::Count,
            "Whether the coordinator is rejecting new runs because its disk is nearly full or \
             not writable.",
        ),
        (
            "steading_backup_age_seconds",
            Unit::Seconds,
            "Age of the newest verified backup, or of the leader's process if there is no backup.",
        ),
        (CERTIFICATE, Unit::Count, "Fraction of the certificate's lifetime that remains."),
    ] {
        describe_gauge!(name, unit, what);
    }
    for (name, what) in [
        ("steading_elections_won_total", "Number of times this coordinator became the leader."),
        ("steading_proposals_total", "Number of state changes proposed on this coordinator."),
        (
            "steading_object_store_failures_total",
            "Number of requests that failed because of an object store error.",
        ),
        (
            "steading_collected_bytes_total",
            "Bytes that the garbage collector deleted from the object store.",
        ),
        ("steading_runs_total", "Number of finished runs, by result."),
        (
            "steading_preemptions_total",
            "Number of job attempts in finished runs whose machine was preempted.",
        ),
        (
            "steading_farm_retries_total",
            "Number of job attempts in finished runs that were lost to other infrastructure \
             failures.",
        ),
    ] {
        describe_counter!(name, what);
    }
    let (log, job) = ("steading_log_sync_seconds", "steading_job_seconds");
    describe_histogram!(log, Unit::Seconds, "Time taken to sync the Raft log to disk.");
    describe_histogram!(job, Unit::Seconds, "Duration of a job's last attempt, by result.");
}

const CERTIFICATE: &str = "steading_certificate_life_left_ratio";

/// Reports the coordinator as not ready until startup completes.
pub fn observe_start() {
    metrics::gauge!("steading_coordinator_ready").set(0.0);
}

/// Reports the remaining lifetime of this process's certificate. Agents use the same metric, so
/// that one alert covers both roles.
pub fn observe_certificate(identity: &Identity) {
    let now = Timestamp::from_ms(now_ms());
    metrics::gauge!(CERTIFICATE).set(identity.current().certified.life_left(now));
}

/// Records the metrics of a finished run and its jobs.
pub(crate) fn run_ended(state: &State, run: RunId) {
    let Some(result) = state.run(run).and_then(|run| run.conclusion) else { return };
    counter!("steading_runs_total", "result" => result.as_str()).increment(1);
    let (mut preemptions, mut retries) = (0, 0);
    // Skip jobs that a retry kept, because they were counted when the run ended before.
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
