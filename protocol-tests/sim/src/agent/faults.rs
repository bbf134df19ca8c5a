//! Faults injected into agents and their machines: kills, pauses, machine loss and preemption.

use steading_core::{Lease, Proposal};

use super::{HAND_BACK_TIMEOUT, Held, PREEMPTION_NOTICE, Phase, SHUTDOWN_RESERVE};
use crate::checks::coverage_counters::Seen;
use crate::coordinator_model::AgentMessage;
use crate::event_queue::{MS, S, Us};
use crate::network::Peer;
use crate::rpc_calls::Purpose;
use crate::world::{AgentEvent, Event, Packet, World};

impl World {
    /// Models `kill -9` of the agent process. Each job's supervisor process detects the exit and
    /// kills its job.
    pub(crate) fn kill_agent(&mut self, agent: usize, down: Us) {
        if !self.agents[agent].up {
            return;
        }
        self.count_event(Seen::AgentKilled);
        self.mark_agent_down(agent, true);
        let leases: Vec<Lease> = self.agents[agent].held.keys().copied().collect();
        leases.into_iter().for_each(|lease| self.kill(agent, lease));
        self.schedule_agent_event(agent, down, AgentEvent::Start);
    }

    /// Models the loss of the agent's machine, including all of its jobs.
    pub(crate) fn lose_machine(&mut self, agent: usize, down: Us) {
        if !self.agents[agent].up {
            return;
        }
        self.count_event(Seen::MachineLost);
        let told = self.dice.chance(1, 3);
        self.shut_down_machine(agent, told, down);
    }

    fn shut_down_machine(&mut self, agent: usize, told: bool, down: Us) {
        self.mark_agent_down(agent, told);
        for lease in std::mem::take(&mut self.agents[agent].held).into_keys() {
            self.mark_not_running(agent, lease);
        }
        self.schedule_agent_event(agent, down, AgentEvent::Start);
    }

    pub(crate) fn mark_agent_down(&mut self, agent: usize, told: bool) {
        self.trace.log(self.now, || format!("agent {agent} is gone"));
        let this = &mut self.agents[agent];
        this.life += 1;
        this.up = false;
        this.calls.clear();
        this.inbox.clear();
        this.paused_until = 0;
        this.conn = None;
        if told {
            self.break_conns(Peer::Agent(agent));
        }
    }

    /// Pauses the agent process, as SIGSTOP does, or the whole machine if `machine` is set.
    pub(crate) fn pause_agent(&mut self, agent: usize, machine: bool, lasts: Us) {
        let now = self.now;
        let this = &mut self.agents[agent];
        if !this.up || this.is_paused(now) {
            return;
        }
        this.paused_until = now + lasts;
        this.machine_paused = machine;
        self.audit.tally.record(if machine { Seen::MachinePaused } else { Seen::AgentPaused });
        let this = &mut self.agents[agent];
        let local = this.to_local_time(now);
        let mut stopped = Vec::new();
        if machine {
            for (lease, held) in &mut this.held {
                if let Phase::Running { ends } = held.phase {
                    held.phase = Phase::Frozen { left: ends.saturating_sub(now), since: local };
                    held.turn += 1;
                    stopped.push(*lease);
                }
            }
        }
        stopped.into_iter().for_each(|lease| self.mark_not_running(agent, lease));
        self.schedule_agent_event(agent, lasts, AgentEvent::Wake);
    }

    pub(crate) fn wake_agent(&mut self, agent: usize) {
        let inbox = std::mem::take(&mut self.agents[agent].inbox);
        if std::mem::take(&mut self.agents[agent].machine_paused) {
            let frozen: Vec<(Lease, Us)> = self.agents[agent]
                .held
                .iter()
                .filter_map(|(lease, held)| match held.phase {
                    Phase::Frozen { left, .. } => Some((*lease, left)),
                    _ => None,
                })
                .collect();
            frozen.into_iter().for_each(|(lease, left)| self.run_or_thaw_job(agent, lease, left));
        }
        for event in inbox {
            match event {
                // These messages arrived during the pause, so a later network partition must not
                // block them.
                Event::SessionMessage { conn, flow, .. } => self.arrived(conn, flow),
                Event::Arrive { to, packet: Packet::Told { call, told, hint }, .. } => {
                    self.handle_response(to, call, told, hint);
                }
                event => self.handle_event(event),
            }
        }
    }

    /// Delivers a preemption notice. The agent immediately returns all unstarted leases in one
    /// call, and gives running jobs some time to finish.
    pub(crate) fn preempt(&mut self, agent: usize, down: Us) {
        let this = &mut self.agents[agent];
        if !this.up || this.draining || this.is_paused(self.now) {
            return;
        }
        this.draining = true;
        this.restart_delay = down;
        self.audit.tally.record(Seen::Preempted);
        self.send_to_coordinator(agent, AgentMessage::Drain);
        self.schedule_agent_event(agent, PREEMPTION_NOTICE - SHUTDOWN_RESERVE, AgentEvent::Stop);
        self.schedule_agent_event(agent, PREEMPTION_NOTICE, AgentEvent::Taken);
        self.hand_back(agent);
        self.leave_if_empty(agent);
    }

    /// Returns the leases of unstarted jobs. The call is made even with no leases, because it also
    /// notifies the coordinator of the shutdown.
    fn hand_back(&mut self, agent: usize) {
        let this = &self.agents[agent];
        let Some((id, incarnation)) = this.identity else { return };
        let waits =
            |(lease, held): (&Lease, &Held)| (held.phase == Phase::Waiting).then_some(*lease);
        let leases: Vec<Lease> = this.held.iter().filter_map(waits).collect();
        leases.iter().for_each(|lease| self.mark_job_over(agent, *lease));
        let proposal = Proposal::HandBack {
            agent: id,
            incarnation,
            leases: leases.clone(),
            window_ms: Some(PREEMPTION_NOTICE / MS),
            preempted: true,
        };
        let until = self.now + HAND_BACK_TIMEOUT;
        self.start_call(Peer::Agent(agent), Purpose::HandBack(leases), proposal, until);
    }

    /// Forgets the leases after a `HandBack` call completes or times out. After a timeout, the
    /// leases expire on the coordinator.
    pub(crate) fn handed_back(&mut self, agent: usize, leases: Vec<Lease>) {
        leases.into_iter().for_each(|lease| self.forget_lease(agent, lease));
        self.leave_if_empty(agent);
    }

    /// Sends SIGTERM to all unfinished jobs. Each lease is released once its job's processes have
    /// exited.
    pub(crate) fn stop_jobs(&mut self, agent: usize) {
        let leases: Vec<Lease> = self.agents[agent].held.keys().copied().collect();
        for lease in leases {
            let takes = self.dice.below(3 * S);
            if let Some(held) = self.agents[agent].held.get_mut(&lease) {
                held.stop = true;
                self.terminate_job(agent, lease, takes);
            }
        }
    }

    /// Shuts down a draining agent once it has no leases and no pending `HandBack` call.
    pub(crate) fn leave_if_empty(&mut self, agent: usize) {
        let this = &self.agents[agent];
        let asks = this.calls.values().any(|call| matches!(call.purpose, Purpose::HandBack(_)));
        if this.up && this.draining && this.held.is_empty() && !asks {
            self.leave(agent);
        }
    }

    /// Shuts down the agent and its machine, and schedules their restart.
    pub(crate) fn leave(&mut self, agent: usize) {
        let down = self.agents[agent].restart_delay;
        self.shut_down_machine(agent, true, down);
    }
}
