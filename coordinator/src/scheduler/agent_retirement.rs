//! Retires agents that disappeared without deregistering, such as reclaimed spot machines and
//! replaced pods. Otherwise they would fill the agent table and block new registrations.
//!
//! A retired agent that returns simply registers again. The timers live in the leader's memory and
//! restart after a change of leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use steading_core::{Agent, Proposal, State};
use steading_model::{AgentId, Incarnation, Timestamp};
use steading_raft::Replica;
use tokio::time::Instant;

use crate::scheduler::sessions::Sessions;
use crate::util::controller::{Controller, Next, Scope};

/// Upper bound on the timeout for an agent that announced its machine's shutdown.
const LEAVING_TIMEOUT: Duration = Duration::from_secs(300);
/// Upper bound on the interval between checks.
const PERIOD_MAX: Duration = Duration::from_secs(30);
const PERIOD_MIN: Duration = Duration::from_millis(100);
/// Maximum number of agents retired per check. The next check handles the rest.
const AGENTS_MAX: usize = 100;

type AgentKey = (AgentId, Incarnation);

/// Retires agents that have been disconnected for longer than `timeout`.
#[derive(Debug)]
pub(crate) struct AgentRetirement {
    replica: Replica,
    sessions: Arc<Sessions>,
    timeout: Duration,
    disconnected: DisconnectedAgents,
}

impl AgentRetirement {
    pub(crate) fn new(replica: Replica, sessions: Arc<Sessions>, timeout: Duration) -> Self {
        Self { replica, sessions, timeout, disconnected: DisconnectedAgents::default() }
    }
}

impl Controller for AgentRetirement {
    const NAME: &'static str = "agent-retirement";
    const SCOPE: Scope = Scope::Leader;

    async fn reconcile(&mut self) -> anyhow::Result<Next> {
        let Self { replica, sessions, timeout, disconnected } = self;
        let overdue =
            disconnected.overdue(Instant::now(), &replica.view(), &sessions.connected(), *timeout);
        for (agent, incarnation) in overdue.into_iter().take(AGENTS_MAX) {
            match replica.propose(Proposal::RetireAgent { agent, incarnation }).await {
                // Close any session that the agent opened in the meantime. On reconnecting, the
                // agent is required to register again.
                Ok(_) => sessions.registered(agent, incarnation.next()),
                // The next check retries if necessary.
                Err(error) => tracing::debug!(%agent, %error, "cannot retire a disconnected agent"),
            }
        }
        Ok(Next::After((*timeout / 4).clamp(PERIOD_MIN, PERIOD_MAX)))
    }
}

/// Tracks since when each agent has been disconnected.
#[derive(Debug, Default)]
struct DisconnectedAgents {
    since: BTreeMap<AgentKey, Instant>,
}

impl DisconnectedAgents {
    /// Updates the timers and returns the agents that have exceeded `timeout`. An agent's timer
    /// starts only once it holds no leases.
    fn overdue(
        &mut self,
        now: Instant,
        state: &State,
        connected: &BTreeSet<AgentKey>,
        timeout: Duration,
    ) -> Vec<AgentKey> {
        let is_away = |agent: &&Agent| {
            !agent.retired
                && !connected.contains(&(agent.id, agent.incarnation))
                && state.leases_of(agent.id).next().is_none()
        };
        let before = std::mem::take(&mut self.since);
        let mut overdue = Vec::new();
        for agent in state.agents().filter(is_away) {
            let known = (agent.id, agent.incarnation);
            let since = before.get(&known).copied().unwrap_or(now);
            self.since.insert(known, since);
            let leaves = agent.shutdown_at > Timestamp::default();
            let timeout = if leaves { timeout.min(LEAVING_TIMEOUT) } else { timeout };
            if now - since >= timeout {
                overdue.push(known);
            }
        }
        overdue
    }
}
