//! The lifecycle of a job attempt on a simulated agent: start, freeze, thaw, completion, release
//! and kill.

use steading_core::{Lease, Outcome, Proposal, Resolution};
use steading_model::{Conclusion, Digest, FailureClass, StepCounts};

use super::{FENCE_MAX, FROZEN_MAX, Held, Phase, RELEASE_TIMEOUT};
use crate::checks::coverage_counters::Seen;
use crate::event_queue::{MS, S, Us};
use crate::network::Peer;
use crate::rpc_calls::Purpose;
use crate::workload::workflow_generator;
use crate::world::{AgentEvent, Event, World};

impl World {
    /// Starts acknowledged jobs until the agent has no free slot.
    pub(crate) fn start_jobs(&mut self, agent: usize) {
        loop {
            let this = &self.agents[agent];
            let takes_slot = |held: &&Held| {
                matches!(held.phase, Phase::Running { .. } | Phase::Frozen { .. } | Phase::Dying)
            };
            let busy = this.held.values().filter(takes_slot).count();
            let next = this
                .held
                .iter()
                .find(|(_, held)| held.phase == Phase::Waiting && held.deadline > 0);
            let (Some((&lease, held)), true) = (next, this.up && busy < this.slots as usize) else {
                return;
            };
            if held.cancel || held.stop {
                self.release_lease(agent, lease, FailureClass::Preempted, false);
                continue;
            }
            let takes = match self.injecting_faults {
                true => self.plan.job_us_min + self.dice.below(self.plan.job_us_max),
                false => 10 * MS + self.dice.below(S),
            };
            if self.dice.chance(1, 4) {
                self.claim(agent, lease);
            }
            self.run_or_thaw_job(agent, lease, takes);
        }
    }

    /// Starts or thaws a job that has `left` of its running time remaining. The job stays frozen if
    /// its lease has expired or the machine is paused.
    pub(crate) fn run_or_thaw_job(&mut self, agent: usize, lease: Lease, left: Us) {
        let now = self.now;
        let this = &mut self.agents[agent];
        let local = this.to_local_time(now);
        let machine_paused = this.machine_paused && this.is_paused(now);
        let Some(held) = this.held.get_mut(&lease) else { return };
        if held.deadline <= local || machine_paused {
            held.phase = Phase::Frozen { left, since: local };
            return self.schedule_agent_event(agent, FROZEN_MAX, AgentEvent::Supervise(lease));
        }
        held.turn += 1;
        let turn = held.turn;
        held.phase = Phase::Running { ends: now + left };
        self.trace.log(now, || format!("agent {agent} runs {lease:?}"));
        self.schedule_agent_event(agent, left, AgentEvent::JobEnd { lease, turn });
        self.supervise_later(agent, lease);
        self.mark_running(agent, lease);
    }

    pub(crate) fn supervise_later(&mut self, agent: usize, lease: Lease) {
        let this = &self.agents[agent];
        let Some(held) = this.held.get(&lease) else { return };
        let at = this.to_global_time(held.deadline);
        let late = self.dice.below(FENCE_MAX);
        let after = at.saturating_sub(self.now) + late;
        self.schedule_agent_event(agent, after, AgentEvent::Supervise(lease));
    }

    /// Models the supervisor's deadline check: freezes a job whose lease has expired, and releases
    /// a job that has been frozen for too long.
    pub(crate) fn supervise(&mut self, agent: usize, lease: Lease) {
        let now = self.now;
        let this = &mut self.agents[agent];
        let local = this.to_local_time(now);
        let Some(held) = this.held.get_mut(&lease) else { return };
        match held.phase {
            Phase::Running { ends } if held.deadline <= local => {
                held.phase = Phase::Frozen { left: ends.saturating_sub(now), since: local };
                held.turn += 1;
                self.count_event(Seen::Frozen);
                self.trace.log(now, || format!("agent {agent} freezes {lease:?}"));
                self.mark_not_running(agent, lease);
                self.schedule_agent_event(agent, FROZEN_MAX, AgentEvent::Supervise(lease));
            }
            Phase::Frozen { since, .. } if local >= since + FROZEN_MAX => {
                self.release_lease(agent, lease, FailureClass::AgentLost, true);
            }
            Phase::Frozen { .. } => {
                self.schedule_agent_event(agent, FROZEN_MAX / 4, AgentEvent::Supervise(lease));
            }
            _ => (),
        }
    }

    pub(crate) fn job_end(&mut self, agent: usize, lease: Lease, turn: u32) {
        let this = &mut self.agents[agent];
        let Some(held) = this.held.get(&lease) else { return };
        if held.turn != turn || !matches!(held.phase, Phase::Running { .. }) {
            return;
        }
        let (cancel, stop) = (held.cancel, held.stop);
        self.mark_not_running(agent, lease);
        if self.agents[agent].is_paused(self.now) {
            // The job has exited, but the paused agent cannot notice yet. Queue the event until the
            // agent resumes.
            let life = self.agents[agent].life;
            let what = AgentEvent::JobEnd { lease, turn };
            self.agents[agent].inbox.push(Event::Agent { agent, life, what });
            return;
        }
        if stop {
            return self.release_lease(agent, lease, FailureClass::Preempted, true);
        }
        if self.dice.chance(1, 40) {
            return self.release_lease(agent, lease, FailureClass::AgentLost, true);
        }
        let (conclusion, class) = match self.dice.below(20) {
            _ if cancel => (Conclusion::Cancelled, Some(FailureClass::Cancelled)),
            0 => (Conclusion::Failure, Some(FailureClass::User)),
            1 => (Conclusion::Failure, Some(FailureClass::ImagePull)),
            _ => (Conclusion::Success, None),
        };
        let outcome = Outcome {
            conclusion,
            class,
            result: None,
            counts: StepCounts::default(),
            message: String::new(),
        };
        if self.dice.chance(1, 3) {
            self.resolve(agent, lease);
        }
        let success = conclusion == Conclusion::Success;
        self.mark_job_over(agent, lease);
        let proposal = Proposal::CompleteAttempt { lease, outcome };
        let purpose = Purpose::Complete { lease, success };
        self.start_call(Peer::Agent(agent), purpose, proposal, Us::MAX);
        self.start_jobs(agent);
    }

    /// Marks the job's processes as exited and releases the lease.
    pub(crate) fn release_lease(
        &mut self,
        agent: usize,
        lease: Lease,
        class: FailureClass,
        started: bool,
    ) {
        self.mark_not_running(agent, lease);
        self.mark_job_over(agent, lease);
        let proposal = Proposal::ReleaseLease { lease, class, started };
        let until = self.now + RELEASE_TIMEOUT;
        self.start_call(Peer::Agent(agent), Purpose::Release(lease), proposal, until);
    }

    pub(crate) fn mark_job_over(&mut self, agent: usize, lease: Lease) {
        if let Some(held) = self.agents[agent].held.get_mut(&lease) {
            held.phase = Phase::Over;
            held.turn += 1;
        }
    }

    /// Handles a refused or revoked lease by killing the job without reporting a result.
    pub(crate) fn handle_refused_lease(&mut self, agent: usize, lease: Lease) {
        // Half of the time, keep pending reports for this lease, to model a report that is already
        // in flight.
        let stubborn = self.dice.chance(1, 2);
        let calls = &mut self.agents[agent].calls;
        calls.retain(|_, call| match &call.purpose {
            Purpose::Complete { lease: of, .. } | Purpose::Release(of) => stubborn || *of != lease,
            _ => true,
        });
        let phase = self.agents[agent].held.get(&lease).map(|held| &held.phase);
        if matches!(phase, Some(Phase::Running { .. } | Phase::Frozen { .. })) {
            self.count_event(Seen::JobsKilled);
        }
        self.kill(agent, lease);
        self.start_jobs(agent);
    }

    /// Kills the job. Running processes take a random time to exit.
    pub(crate) fn kill(&mut self, agent: usize, lease: Lease) {
        let takes = self.dice.below(300 * MS);
        let this = &mut self.agents[agent];
        let Some(held) = this.held.get_mut(&lease) else { return };
        match held.phase {
            Phase::Running { .. } => {
                held.phase = Phase::Dying;
                held.turn += 1;
                self.schedule_agent_event(agent, takes, AgentEvent::Gone { lease });
            }
            Phase::Dying => (),
            Phase::Waiting | Phase::Frozen { .. } | Phase::Over => {
                this.held.remove(&lease);
            }
        }
    }

    pub(crate) fn cancel(&mut self, agent: usize, lease: Lease) {
        let takes = self.dice.below(3 * S);
        let Some(held) = self.agents[agent].held.get_mut(&lease) else { return };
        if !std::mem::replace(&mut held.cancel, true) {
            self.terminate_job(agent, lease, takes);
        }
        self.start_jobs(agent);
    }

    /// Models SIGTERM: the job ends after at most `within` of running time. For a frozen job, that
    /// time starts when it thaws.
    pub(crate) fn terminate_job(&mut self, agent: usize, lease: Lease, within: Us) {
        let now = self.now;
        let Some(held) = self.agents[agent].held.get_mut(&lease) else { return };
        match &mut held.phase {
            Phase::Running { ends } => {
                *ends = (*ends).min(now + within);
                let after = ends.saturating_sub(now);
                held.turn += 1;
                let turn = held.turn;
                self.schedule_agent_event(agent, after, AgentEvent::JobEnd { lease, turn });
            }
            Phase::Frozen { left, .. } => *left = (*left).min(within),
            Phase::Waiting | Phase::Dying | Phase::Over => (),
        }
    }

    /// Removes a finished lease from the agent, then starts waiting jobs or completes a shutdown.
    pub(crate) fn forget_lease(&mut self, agent: usize, lease: Lease) {
        self.agents[agent].held.remove(&lease);
        self.start_jobs(agent);
        self.leave_if_empty(agent);
    }

    pub(crate) fn claim(&mut self, agent: usize, lease: Lease) {
        let action = Digest { hash: [3; 32], size: self.dice.below(3) };
        let proposal =
            Proposal::ClaimAction { scope: workflow_generator::project(), action, lease };
        let until = self.now + 5 * S;
        self.start_call(Peer::Agent(agent), Purpose::Claim, proposal, until);
    }

    pub(crate) fn resolve(&mut self, agent: usize, lease: Lease) {
        let action = Digest { hash: [3; 32], size: self.dice.below(3) };
        let resolution = match self.dice.below(3) {
            0 => Resolution::Abandoned,
            1 => Resolution::Failed { detail: action },
            _ => Resolution::Published,
        };
        let scope = workflow_generator::project();
        let proposal = Proposal::ResolveClaim { scope, action, lease, resolution };
        self.start_call(Peer::Agent(agent), Purpose::Resolve, proposal, self.now + S);
    }
}
