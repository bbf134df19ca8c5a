//! The coordinator's readiness check, and the gauges that are computed when metrics are scraped.

use std::time::Duration;

use metrics::{counter, gauge};
use steading_base::now_ms;
use steading_model::Timestamp;
use steading_proto::v1::disk::Room;

use super::Coordinator;
use crate::cluster::object_store_health;
use crate::util::metric_definitions::observe_certificate;

/// Timeout for the readiness check's read barrier.
const READINESS_TIMEOUT: Duration = Duration::from_secs(3);

/// Time without a message after which a voter counts as unresponsive.
const VOTER_SILENCE_THRESHOLD: Duration = Duration::from_secs(5);

impl Coordinator {
    /// Updates the gauges from the current state. Call this before each scrape.
    pub async fn observe(&self) {
        gauge!("steading_coordinator_ready")
            .set(f64::from(u8::from(self.is_ready().await.is_ok())));
        let (parts, now) = (&self.parts, Timestamp::from_ms(now_ms()));
        let leads = parts.replica.raft_status().borrow().leads;
        gauge!("steading_leader").set(f64::from(u8::from(leads)));
        gauge!("steading_transfer_free_bytes").set(parts.budget.free() as f64);
        if let Some(disk) = parts.disk.status() {
            gauge!("steading_disk_free_bytes").set(disk.free_bytes as f64);
            gauge!("steading_disk_low").set(f64::from(u8::from(disk.room() != Room::Enough)));
        }
        if let Some(credentials) = parts.secured.get() {
            observe_certificate(&credentials.identity);
        }
        if let Some(backups) = &parts.backups {
            let age_ms = if leads { backups.status().age_ms } else { 0 };
            gauge!("steading_backup_age_seconds").set(age_ms as f64 / 1e3);
        }
        let (mut voters, mut silent) = (0, 0);
        if leads {
            let all = parts.replica.membership().voters.clone();
            voters = all.len();
            let is_silent = |id: &&u64| {
                let peers = self.parts.peers.as_ref().filter(|_| **id != self.parts.replica.id());
                peers.is_some_and(|peers| peers.quiet_for(**id) > VOTER_SILENCE_THRESHOLD)
            };
            silent = all.iter().filter(is_silent).count();
        }
        gauge!("steading_voters").set(voters as f64);
        gauge!("steading_voters_silent").set(silent as f64);
        // Initialize the counters to zero, because Prometheus does not count a series' first value
        // as an increase.
        counter!("steading_preemptions_total").increment(0);
        counter!("steading_farm_retries_total").increment(0);
        counter!("steading_object_store_failures_total").increment(0);
        for result in ["success", "failure", "cancelled"] {
            counter!("steading_runs_total", "result" => result).increment(0);
        }
        let state = parts.replica.view();
        // Queue age excludes jobs held back by `max-parallel` or a project's limit, which are not
        // waiting for an agent. It also excludes untrusted jobs, so that they cannot trigger
        // alerts.
        let mut free = state.queued().into_iter().filter(|job| {
            !state.is_at_max_parallel(job)
                && !state.run(job.run).is_some_and(|run| {
                    state.is_at_slot_limit(run)
                        || run.definition.trust() == steading_model::Trust::Foreign
                })
        });
        let oldest = if leads { free.next().map(|job| job.queued) } else { None };
        let waited_ms = oldest.map_or(0, |since| now.since_ms(since));
        let count = |number: usize| if leads { number as f64 } else { 0.0 };
        gauge!("steading_jobs_queued").set(count(state.queue_len()));
        gauge!("steading_jobs_running").set(count(state.leased().count()));
        gauge!("steading_queue_age_seconds").set(waited_ms as f64 / 1e3);
        let ahead_ms = state.now().as_ms().saturating_sub(now_ms());
        gauge!("steading_log_ahead_seconds").set(if leads { ahead_ms as f64 / 1e3 } else { 0.0 });
        let connected = parts.sessions.connected();
        let meant = state.agents().filter(|agent| !agent.removed && !agent.retired);
        let (here, away): (Vec<_>, Vec<_>) =
            meant.partition(|agent| connected.contains(&(agent.id, agent.incarnation)));
        let slots: u32 = here.iter().map(|agent| agent.definition.slots).sum();
        gauge!("steading_agents", "state" => "connected").set(count(here.len()));
        gauge!("steading_agents", "state" => "away").set(count(away.len()));
        gauge!("steading_slots").set(count(slots as usize));
        gauge!("steading_rollouts_stuck").set(count(state.rollouts_stuck()));
        parts.pools.observe();
        parts.bridges.observe();
        parts.events.observe();
    }

    /// Checks whether this coordinator is ready to serve requests.
    ///
    /// # Errors
    ///
    /// The reason why it is not ready.
    pub async fn is_ready(&self) -> Result<(), String> {
        let replica = &self.parts.replica;
        // The barrier fails if there is no leader, and otherwise waits until this coordinator has
        // caught up.
        let current =
            tokio::time::timeout(READINESS_TIMEOUT, replica.read_barrier_anywhere()).await;
        match current {
            Ok(Ok(())) => (),
            Ok(Err(error)) => {
                return Err(format!("the coordinator is not connected to a leader: {error}"));
            }
            Err(_) => {
                return Err("the coordinator is still catching up, or its disk is slow".to_owned());
            }
        }
        // A coordinator that rejoined with an empty disk is not ready until the old replica at the
        // same address has been removed. Otherwise a rolling restart could stop the next
        // coordinator too early.
        let state = replica.view();
        let place = state.replica(replica.id()).map(|row| &row.endpoint);
        // A removed coordinator counts towards the quorum until it leaves the Raft membership.
        let counts = |id, removed: bool| !removed || replica.membership().contains(id);
        let old = state.replicas().find(|row| {
            row.id != replica.id() && Some(&row.endpoint) == place && counts(row.id, row.removed)
        });
        if let Some(old) = old {
            return Err(format!("the coordinator has not yet replaced coordinator {}", old.id));
        }
        self.parts.peers.as_ref().map_or(Ok(()), |peers| peers.check_store_matches_majority())?;
        object_store_health::is_usable(self.parts.documents.front(), replica.cluster_id()).await
    }
}
