//! The simulated leader's background tasks: lease expiry, planning, job placement and run
//! retention.

use std::collections::BTreeSet;

use steading_coordinator::DeadlineCheck;
use steading_core::{Proposal, Rejection, placement};
use steading_model::limits::ASSIGNMENTS_PER_PROPOSAL_MAX;
use steading_model::{AgentId, Incarnation, RunId};
use steading_raft::ProposeError;
use steading_raft::simulation::faulty_file_system::Dice;
use steading_raft::simulation::step_replica::Answer;

use super::{CoordinatorModel, FINISHED_KEPT, PLANS_MAX, Pending, Session, View};
use crate::event_queue::MS;
use crate::workload::workflow_generator;

impl CoordinatorModel {
    pub(crate) fn planned(&mut self, run: RunId, mut later: Vec<Proposal>, answer: Answer) {
        self.planning.remove(&run);
        match answer {
            Ok(_) if !later.is_empty() => {
                let next = later.remove(0);
                self.planning.insert(run);
                self.propose(next, Pending::Plan { run, later });
            }
            // Check the run again, because it may already need another planning pass.
            Ok(_) | Err(ProposeError::Rejected(Rejection::PlanRevision { .. })) => {
                self.due.insert(run);
            }
            Err(ProposeError::Rejected(
                Rejection::RunEnded | Rejection::RunUnknown | Rejection::PlanComplete,
            )) => (),
            Err(ProposeError::Rejected(rejection)) => {
                self.broken = Some(format!("the plan of {run} was refused: {rejection}"));
            }
            Err(ProposeError::Busy) => {
                self.due.insert(run);
            }
            Err(_) => (),
        }
    }

    /// Runs all background tasks that are due. `leads` is the term in which this replica considers
    /// itself the leader, if any.
    pub(crate) fn work(&mut self, view: View<'_>, leads: Option<u64>, dice: &mut Dice) {
        if !self.expiring
            && let DeadlineCheck::Overdue { term, leases } =
                self.lease_tracker.check(view.time(), ASSIGNMENTS_PER_PROPOSAL_MAX)
        {
            // Expire leases only in the Raft term in which they were found overdue. In a later
            // term, another leader may have renewed them in between.
            if leads == Some(term) {
                self.expiring = true;
                let overdue = leases.clone();
                self.propose(Proposal::ExpireLeases { leases }, Pending::Expire(overdue));
            } else {
                self.lease_tracker.not_expired(view.time(), &leases);
            }
        }
        self.plan(view, dice);
        if self.dispatch && !self.assigning {
            self.dispatch = false;
            self.place(view);
        }
        if std::mem::take(&mut self.retire) && leads.is_some() {
            let runs = view.state.runs_to_retire(FINISHED_KEPT, 64);
            if !runs.is_empty() {
                self.propose(Proposal::RetireRuns { runs }, Pending::Aside);
            }
        }
    }

    /// Requests a placement pass on every tick, because an agent's backoff may have ended.
    pub(crate) const fn tick(&mut self) {
        self.dispatch = true;
    }

    pub(crate) fn place(&mut self, view: View<'_>) {
        if view.state.queue_len() == 0 || self.sessions.is_empty() {
            return;
        }
        let takes_work = |(_, session): &(&AgentId, &Session)| {
            session.welcomed && !session.draining && session.backoff_until <= view.now
        };
        let agents: BTreeSet<(AgentId, Incarnation)> = self
            .sessions
            .iter()
            .filter(takes_work)
            .map(|(agent, session)| (*agent, session.incarnation))
            .collect();
        let assignments =
            placement::place(view.state, view.state.now(), &agents, 16, &mut self.memory);
        if !assignments.is_empty() {
            self.assigning = true;
            self.propose(Proposal::Assign { assignments }, Pending::Assign);
        }
    }

    pub(crate) fn plan(&mut self, view: View<'_>, dice: &mut Dice) {
        while self.planning.len() < PLANS_MAX {
            let Some(run) = self.due.iter().find(|run| !self.planning.contains(run)).copied()
            else {
                break;
            };
            self.due.remove(&run);
            let Some(row) = view.state.run(run).filter(|row| row.is_plan_due()) else { continue };
            let planned = workflow_generator::plan_run(view.state, row);
            let (mut revision, seen, before) = (row.revision, row.needed_ended, row.needed_planned);
            let mut proposals = Vec::new();
            let mut jobs = planned.jobs;
            // Sometimes split the plan into two proposals, as happens with large plans.
            let first_key = jobs.first().map(|job| job.key.clone());
            let (first, rest): (Vec<_>, Vec<_>) =
                jobs.drain(..).partition(|job| Some(&job.key) == first_key.as_ref());
            let mut last = [first, rest];
            if !last[1].is_empty() && dice.chance(1, 3) {
                let jobs = std::mem::take(&mut last[0]);
                proposals.push(Proposal::ExtendRun {
                    run,
                    revision,
                    seen: before,
                    jobs,
                    complete: false,
                });
                revision += 1;
            }
            let jobs = last.into_iter().flatten().collect();
            let complete = planned.complete;
            proposals.push(Proposal::ExtendRun { run, revision, seen, jobs, complete });
            // Sometimes delay the plan, so that the state changes while planning is in progress.
            let takes = if dice.chance(1, 3) { dice.below(500 * MS) } else { 0 };
            self.planning.insert(run);
            self.plans.push((view.now + takes, run, proposals));
        }
        let mut waiting = Vec::new();
        for (at, run, mut proposals) in std::mem::take(&mut self.plans) {
            if at > view.now {
                waiting.push((at, run, proposals));
                continue;
            }
            let first = proposals.remove(0);
            self.propose(first, Pending::Plan { run, later: proposals });
        }
        self.plans = waiting;
    }
}
