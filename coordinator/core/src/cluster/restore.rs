//! Creates the state of a new cluster from a backup or from a surviving coordinator.
//!
//! The old cluster may have advanced beyond that state, and may still be running. The new cluster
//! therefore reuses no identifier that the old one could have issued since. IDs, epochs and
//! versions jump ahead, all leases end, and agents must register again.
//!
//! # Design
//!
//! - The size of the jump grows with the age of the state, so a second cluster restored from the
//!   same backup gets higher identifiers than the first cluster. Basing the jump on a count of
//!   restores would not work, because no place to store the count survives a restore.
//! - A run that was in progress continues, but deploys nothing until it is retried
//!   (`Run::predates_restore`). The old cluster may have finished that run and deployed newer ones.

use std::sync::Arc;

use steading_model::{AgentId, Epoch, Incarnation, JobId, Role, RunId, Timestamp};

use crate::auth::enrollment::subject;
use crate::auth::enrollment_rows::EnrolledMember;
use crate::cluster::feature_level::LEVEL_0_2;
use crate::machine::effect::{Effect, Rejection};
use crate::machine::proposal::Lease;
use crate::machine::rows::{Agent, Job};
use crate::machine::state::{ApplyContext, State};
use crate::machine::table::{Row, Table};

/// The minimum amount by which a restore advances the counters for run IDs, agent IDs and agent
/// incarnations. It exceeds the number that any cluster issues between a backup and its restore.
pub const RUNS_GAP: u64 = 10_000_000;

/// The minimum amount by which a restore advances the counters for lease epochs, row versions and
/// job IDs. It covers ten days at 10,000 job assignments per second.
pub const EPOCHS_GAP: u64 = 10_000_000_000;

/// How much [`EPOCHS_GAP`] grows per millisecond of the backup's age, which is 10,000 per second.
/// [`RUNS_GAP`] grows at a thousandth of this rate.
const EPOCHS_PER_MS: u64 = 10;

/// The maximum backup age, ten years, that is used to advance the ID counters. Even with a badly
/// wrong clock, IDs stay in the range that JSON and shells represent exactly.
const AGE_MS_MAX: u64 = 3_650 * 86_400_000;

impl State {
    /// Turns this state into the state of a new cluster.
    ///
    /// The old cluster's coordinators, certificates and tokens become invalid, but denied names
    /// stay denied. Running jobs are queued again if they are safe to repeat, without counting the
    /// attempt.
    pub(crate) fn restore_cluster(
        &mut self,
        ctx: &mut ApplyContext,
        cluster: &str,
        held: bool,
        age_ms: u64,
    ) -> Result<(), Rejection> {
        // Do not pause a farm that is restored from release 0.1.0. It has no project secrets
        // to protect.
        self.meta.paused |= held && self.is_at(LEVEL_0_2);
        let more = age_ms.min(AGE_MS_MAX) * EPOCHS_PER_MS;
        let (epochs, runs) = (EPOCHS_GAP + more, RUNS_GAP + more / (EPOCHS_GAP / RUNS_GAP));
        ctx.version += epochs;
        let counters = &mut self.meta.counters;
        counters.run = RunId::from_counter(counters.run.counter() + runs);
        counters.agent = AgentId::from_counter(counters.agent.counter() + runs);
        // Advance the project ID counter by an amount derived from the new cluster's ID. The old
        // cluster, or a test restore of the same backup, may already have stored blobs under the
        // next project IDs.
        let [a, b, c, ..] = *blake3::hash(cluster.as_bytes()).as_bytes();
        counters.project += RUNS_GAP * (1 + u64::from_be_bytes([0, 0, 0, 0, 0, a, b, c]));
        counters.job = JobId::from_counter(counters.job.counter() + epochs);
        counters.epoch = Epoch::from_counter(counters.epoch.counter() + epochs);

        self.mark_runners_started();
        if held {
            self.stop_events_after_restore(ctx);
        }
        self.skip_event_numbers(ctx, runs);
        let leases: Vec<Lease> = self.leased().filter_map(Job::lease).collect();
        for lease in leases {
            self.end_lease_after_restore(ctx, lease);
        }
        self.stop_deploys_after_restore(ctx, runs);
        let agents: Vec<Agent> = self.agents().cloned().collect();
        for agent in agents {
            let incarnation = Incarnation::from_counter(agent.incarnation.counter() + runs);
            let (id, version) = (agent.id, ctx.version);
            self.set_agent(id, Some(Agent { retired: true, incarnation, version, ..agent }));
        }
        clear(&mut self.replicas);
        clear(&mut self.authorities);
        clear(&mut self.tokens);
        clear(&mut self.web_sessions);
        // Remove all OIDC issuers, because an admin may have removed or denied any of them since
        // the backup.
        clear(&mut self.issuers);
        self.reset_members();
        // Keep denied member names on the deny list, because a name is independent of the CA. This
        // proposal is never replayed from a log, so the behavior needs no feature level.
        let is_name = |who: &str| {
            [Role::Agent, Role::Client, Role::Admin]
                .iter()
                .any(|role| who.starts_with(&subject(*role, "")))
        };
        let denied = self.denied.iter().map(|(who, _)| who.clone());
        self.denied.remove_all(denied.filter(|who| !is_name(who)).collect());
        // Give unfinished runs and their jobs the new state version. Clients that watched the old
        // cluster may have seen versions newer than the backup.
        let open: Vec<RunId> = self.open_runs().map(|run| run.id).collect();
        for run in open {
            self.edit_run(ctx, run, |_| ());
            let jobs: Vec<JobId> = self.job_ids(run).collect();
            for job in jobs {
                self.edit_job(ctx, job, |_| ());
            }
            ctx.effects.push(Effect::RunChanged { run });
        }
        ctx.dispatch = true;
        Ok(())
    }

    /// Whether the farm is paused after a restore. No job starts until an admin resumes the farm,
    /// because the restore may be only a drill and jobs can deploy.
    pub const fn is_paused(&self) -> bool {
        self.meta.paused
    }

    pub(crate) fn resume(&mut self, ctx: &mut ApplyContext) -> Result<(), Rejection> {
        (self.meta.paused, ctx.dispatch) = (false, true);
        Ok(())
    }

    /// Removes all members except those with project permissions. A member that is kept can reclaim
    /// its name by presenting its original key with any join token.
    fn reset_members(&mut self) {
        let members =
            self.members.iter().map(|(who, row)| (who.clone(), EnrolledMember::clone(row)));
        for (who, row) in members.collect::<Vec<_>>() {
            let stays = self.is_granted(&who) && !self.is_denied(&who);
            let row = EnrolledMember { until: Timestamp::default(), ..row };
            self.members.set(&who, stays.then(|| Arc::new(row)));
        }
    }
}

fn clear<R: Row>(table: &mut Table<R>) {
    table.remove_all(table.iter().map(|(key, _)| key.clone()).collect());
}
