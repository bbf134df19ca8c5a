//! Routes the state machine's effects to the components that carry them out, while this coordinator
//! is the leader.
//!
//! An effect is follow-up work that applying a proposal produces, such as offering a job to an
//! agent. Effects are only hints. At the start of a term, and whenever effects were dropped, they
//! are derived from the state again.

use std::collections::BTreeSet;
use std::sync::Arc;

use steading_core::{Effect, Lease, Resolution, State};
use steading_raft::{Notice, RaftStatus, Replica};
use tokio::sync::{Notify, mpsc};

use crate::logs::live::Logs;
use crate::runs::intake::planner::Planner;
use crate::scheduler::claim_waiters::{ClaimWaiters, Decision};
use crate::scheduler::leases::Leases;
use crate::scheduler::progress::Progress;
use crate::scheduler::progress::run_watch::RunWatch;
use crate::scheduler::sessions::{self, Sessions};
use crate::util::leadership::Leadership;
use crate::util::metric_definitions;

/// The components that receive effects.
#[derive(Debug)]
pub(crate) struct Effects {
    pub(crate) replica: Replica,
    pub(crate) leadership: Leadership,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) claims: Arc<ClaimWaiters>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) watch: Arc<RunWatch>,
    pub(crate) logs: Arc<Logs>,
    /// Wakes the dispatcher.
    pub(crate) dispatch: Arc<Notify>,
    pub(crate) planner: Arc<Planner>,
}

impl Effects {
    /// Routes effects until the future is dropped or the replica stops.
    pub(crate) async fn run(self, mut notices: mpsc::Receiver<Notice>) -> anyhow::Result<()> {
        let mut leadership = self.leadership.clone();
        // The term in which this coordinator is acting as leader, if any.
        let mut active_term = None;
        loop {
            self.update_term(leadership.raft_status(), &mut active_term);
            let notice = tokio::select! {
                biased;
                _ = leadership.changed() => continue,
                notice = notices.recv() => notice,
            };
            match notice {
                Some(Notice::Effects(effects)) => {
                    for effect in effects {
                        self.route(effect);
                    }
                }
                Some(Notice::Resync) => {
                    // A follower does not act on effects, so it has missed nothing.
                    if active_term.is_some() {
                        self.resync();
                    }
                }
                None => anyhow::bail!(
                    "the Raft replica stopped unexpectedly: see the coordinator's log"
                ),
            }
        }
    }

    /// Starts or ends this coordinator's term as leader. Streams that depend on the term detect its
    /// end themselves.
    fn update_term(&self, standing: RaftStatus, active_term: &mut Option<u64>) {
        let leads = standing.leads.then_some(standing.term);
        if *active_term == leads {
            return;
        }
        if active_term.is_some() {
            self.leases.end_term();
            self.progress.clear();
            self.planner.forget();
            self.sessions.losses.forget_all();
        }
        if let Some(term) = leads {
            tracing::info!(term, "this coordinator is now the leader");
            metrics::counter!("steading_elections_won_total").increment(1);
            // Reset again, because an agent that was still connected after the previous term may
            // have reported another loss.
            self.sessions.losses.forget_all();
            // The term's first entry is committed, so all entries from earlier terms have been
            // applied.
            let state = self.replica.view();
            self.leases.begin_term(term, state.leased().filter_map(|job| job.lease()));
            self.derive(&state);
        } else {
            tracing::info!(term = standing.term, "this coordinator is no longer the leader");
        }
        self.watch.all_changed();
        *active_term = leads;
    }

    /// Rebuilds the in-memory state after effects were dropped.
    fn resync(&self) {
        let state = self.replica.view();
        let held: BTreeSet<Lease> = state.leased().filter_map(|job| job.lease()).collect();
        self.leases.resync(&held);
        self.derive(&state);
        self.watch.all_changed();
    }

    /// Derives all outstanding work from the state and routes it.
    fn derive(&self, state: &State) {
        self.recheck_waits(state);
        for effect in state.outstanding() {
            self.route(effect);
        }
        self.dispatch.notify_one();
    }

    /// Resolves the claim waits whose decisions were missed.
    fn recheck_waits(&self, state: &State) {
        for wait in self.claims.waits() {
            let (lease, scope, action) = &wait;
            let holds = state.claim(scope, action).is_some_and(|claim| claim.holder == *lease);
            if state.leased_job(*lease).is_none() {
                self.claims.decide(&wait, Decision::LeaseEnded);
            } else if holds {
                self.claims.decide(&wait, Decision::Build);
            } else if !state.waiters(scope, action).any(|waiter| waiter == *lease) {
                self.claims.decide(&wait, Decision::AskAgain);
            }
        }
    }

    fn route(&self, effect: Effect) {
        match effect {
            Effect::Admitted { .. } | Effect::Redeemed { .. } | Effect::Noted { .. } => (),
            Effect::Registered { agent, incarnation } => {
                self.sessions.registered(agent, incarnation);
            }
            Effect::Dispatch => self.dispatch.notify_one(),
            Effect::Offer { agent, incarnation, lease } => {
                self.leases.granted(lease);
                self.sessions.send_notice(agent, incarnation, sessions::Notice::Offer(lease));
            }
            Effect::NotAssigned { job, agent, why } => {
                tracing::debug!(%job, %agent, %why, "skipped a stale job assignment");
            }
            Effect::Revoke { agent, incarnation, lease } => {
                self.lease_ended(lease);
                self.sessions.send_notice(agent, incarnation, sessions::Notice::Revoke(lease));
            }
            Effect::Cancel { agent, incarnation, lease } => {
                self.sessions.send_notice(agent, incarnation, sessions::Notice::Cancel(lease));
            }
            Effect::Empty { agent, incarnation } => {
                self.sessions.send_notice(agent, incarnation, sessions::Notice::DrainChanged);
            }
            Effect::PlanRun { run, .. } => self.planner.due(run),
            Effect::RunChanged { run } => self.watch.changed(run),
            Effect::RunFinished { run } => {
                metric_definitions::run_ended(&self.replica.view(), run);
                self.progress.run_ended(run);
                self.watch.changed(run);
            }
            Effect::ClaimGranted { scope, action, lease } => {
                self.claims.decide(&(lease, scope, action), Decision::Build);
            }
            Effect::ClaimWaits { .. } => (),
            Effect::ClaimResolved { scope, action, waiters, resolution } => {
                let decision = match resolution {
                    Resolution::Published => Decision::Published,
                    Resolution::Failed { detail } => Decision::Failed(detail),
                    Resolution::Abandoned => Decision::AskAgain,
                };
                for lease in waiters {
                    self.claims.decide(&(lease, scope.clone(), action), decision);
                }
            }
        }
    }

    fn lease_ended(&self, lease: Lease) {
        self.leases.ended(lease);
        self.claims.lease_ended(lease);
        let state = self.replica.view();
        if let Some(job) = state.job(lease.work.job) {
            self.progress.ended(job.run, lease);
        }
        self.logs.close(lease.work);
    }
}
