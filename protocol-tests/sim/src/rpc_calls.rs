//! Simulated unary RPCs to the coordinators. A call is retried on one replica after another until
//! it gets a response or its deadline passes.

use steading_core::{Effect, Lease, Proposal, Rejection};

use crate::coordinator_model::CallResponse;
use crate::event_queue::{MS, S, Us};
use crate::network::Peer;
use crate::world::{Event, Packet, World};

/// The kind of a call, which determines how the caller handles the response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Register,
    /// Reports a finished job. `success` is true if the job succeeded.
    Complete {
        lease: Lease,
        success: bool,
    },
    Release(Lease),
    Claim,
    Resolve,
    /// A preempted agent returns the leases of jobs that it has not started.
    HandBack(Vec<Lease>),
    /// Submits a run. `good` is true if the submission is valid.
    Submit {
        id: String,
        good: bool,
    },
    Append {
        id: String,
    },
    Cancel,
    Retry,
    /// An administrative request from an operator.
    Operate,
    /// A new replica requests admission to the cluster.
    Admit,
    Announce,
}

/// A call that is waiting for a response.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) purpose: Purpose,
    pub(crate) proposal: Proposal,
    pub(crate) target: usize,
    /// Deadline after which the call is no longer retried.
    pub(crate) until: Us,
}

/// The result of a call.
pub(crate) type CallResult = Result<Vec<Effect>, Rejection>;

impl World {
    /// Starts a call to the replica that the caller currently targets.
    pub(crate) fn start_call(
        &mut self,
        who: Peer,
        purpose: Purpose,
        proposal: Proposal,
        until: Us,
    ) {
        let target = match who {
            Peer::Agent(agent) => self.agents[agent].target,
            Peer::Client(client) => self.clients[client].target,
            Peer::Replica(replica) => self.hosts[replica].target,
        };
        self.call(who, Call { purpose, proposal, target, until });
    }

    fn call(&mut self, who: Peer, call: Call) {
        self.number += 1;
        let number = self.number;
        let ask = Packet::Ask { call: number, proposal: call.proposal.clone() };
        let to = Peer::Replica(call.target);
        self.calls(who).insert(number, call);
        self.send(who, to, ask, 0);
        let timeout = S + self.dice.below(2 * S);
        self.queue.push(self.now + timeout, Event::CallTimeout { who, call: number });
    }

    fn calls(&mut self, who: Peer) -> &mut std::collections::BTreeMap<u64, Call> {
        match who {
            Peer::Agent(agent) => &mut self.agents[agent].calls,
            Peer::Client(client) => &mut self.clients[client].calls,
            Peer::Replica(replica) => &mut self.hosts[replica].calls,
        }
    }

    /// Handles the response to call `number`.
    pub(crate) fn handle_response(
        &mut self,
        who: Peer,
        number: u64,
        told: CallResponse,
        hint: Option<usize>,
    ) {
        if let Peer::Agent(agent) = who
            && self.agents[agent].is_paused(self.now)
        {
            let (to, from) = (who, Peer::Replica(0));
            let packet = Packet::Told { call: number, told, hint };
            self.agents[agent].inbox.push(Event::Arrive { from, to, packet });
            return;
        }
        let Some(call) = self.calls(who).remove(&number) else { return };
        match told {
            CallResponse::Done(effects) => self.call_done(who, call, Ok(effects)),
            CallResponse::Rejected(rejection) => self.call_done(who, call, Err(rejection)),
            CallResponse::NotLeader => {
                let target = hint.unwrap_or((call.target + 1) % self.hosts.len());
                self.set_target(who, target);
                self.call_later(who, Call { target, ..call });
            }
            CallResponse::Unknown => self.call_later(who, call),
        }
    }

    fn set_target(&mut self, who: Peer, target: usize) {
        match who {
            Peer::Agent(agent) => self.agents[agent].target = target,
            Peer::Client(client) => self.clients[client].target = target,
            Peer::Replica(replica) => self.hosts[replica].target = target,
        }
    }

    fn call_later(&mut self, who: Peer, call: Call) {
        self.number += 1;
        let number = self.number;
        self.calls(who).insert(number, call);
        let pause = 20 * MS + self.dice.below(300 * MS);
        self.queue.push(self.now + pause, Event::CallAgain { who, call: number });
    }

    pub(crate) fn call_again(&mut self, who: Peer, number: u64) {
        if let Some(call) = self.calls(who).remove(&number) {
            self.call_or_give_up(who, call);
        }
    }

    /// Retries a timed-out call on the next replica.
    pub(crate) fn call_timeout(&mut self, who: Peer, number: u64) {
        if let Some(call) = self.calls(who).remove(&number) {
            let target = (call.target + 1) % self.hosts.len();
            self.set_target(who, target);
            self.call_or_give_up(who, Call { target, ..call });
        }
    }

    fn call_or_give_up(&mut self, who: Peer, call: Call) {
        if self.now <= call.until {
            return self.call(who, call);
        }
        match (who, call.purpose) {
            (Peer::Agent(agent), Purpose::Release(lease)) => self.forget_lease(agent, lease),
            (Peer::Agent(agent), Purpose::HandBack(leases)) => self.handed_back(agent, leases),
            _ => (),
        }
    }

    fn call_done(&mut self, who: Peer, call: Call, answer: CallResult) {
        match who {
            Peer::Agent(agent) => self.agent_answered(agent, call, answer),
            Peer::Client(client) => self.client_answered(client, call, answer),
            Peer::Replica(replica) => self.replica_answered(replica, call, answer),
        }
    }
}
