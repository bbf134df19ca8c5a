//! Relays requests for reusable workflows from `stead submit` to connected agents.
//!
//! Only agents know their action sources, which can be local directories or URLs with credentials.
//! An agent therefore fetches the file, as it does for an event from a forge, and the submitter
//! receives only the text. The requests live in the leader's memory and occupy no slot.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use steading_core::{Agent, State};
use steading_model::labels::ACTIONS_LABEL;
use steading_model::{AgentId, ProjectName};
use steading_proto::v1;
use steading_raft::Replica;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum number of requests that are queued for one session.
const QUEUE_MAX: usize = 64;
/// Maximum number of agents that are asked for one file.
const AGENTS_ASKED_MAX: usize = 3;
/// How long a request waits for an agent to reconnect, for example after a change of leader.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an agent may take to fetch a file.
const FETCH_TIMEOUT: Duration = Duration::from_secs(90);

type Request = (v1::WorkflowFetch, oneshot::Sender<v1::FetchedWorkflow>);

/// The connected agents that fetch workflows.
#[derive(Debug, Default)]
pub(crate) struct WorkflowRelay {
    agents: Mutex<BTreeMap<AgentId, mpsc::Sender<Request>>>,
    connected: Notify,
}

/// One session's end of the relay. Dropping it passes its unanswered requests to other agents.
#[derive(Debug, Default)]
pub(crate) struct WorkflowRequests {
    queue: Option<mpsc::Receiver<Request>>,
    unanswered: BTreeMap<u64, oneshot::Sender<v1::FetchedWorkflow>>,
    last_id: u64,
}

/// The result of asking the agents for a file.
#[derive(Debug)]
pub(crate) enum Relayed {
    /// An agent responded. The response has no outcome if the agents have no mirror for the file.
    Response(v1::FetchedWorkflow),
    NoAgent,
    NoResponse,
}

impl WorkflowRelay {
    /// Starts sending requests to the session of an agent.
    pub(crate) fn connect(&self, agent: AgentId, requests: &mut WorkflowRequests) {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        requests.queue = Some(receiver);
        self.agents.lock().insert(agent, sender);
        self.connected.notify_waiters();
    }

    /// Asks the agents that may serve `project` for a file, until one of them has a source for it.
    pub(crate) async fn fetch(
        &self,
        replica: &Replica,
        project: &ProjectName,
        request: &v1::WorkflowFetch,
    ) -> Relayed {
        let mut relayed = Relayed::NoAgent;
        for agent in self.agents_for(replica, project).await {
            let (sender, receiver) = oneshot::channel();
            let exchange = async {
                agent.send((request.clone(), sender)).await.ok()?;
                receiver.await.ok()
            };
            match timeout(FETCH_TIMEOUT, exchange).await.ok().flatten() {
                Some(response) if response.outcome.is_some() => return Relayed::Response(response),
                // An agent that did not respond may have had a mirror.
                Some(_) if matches!(relayed, Relayed::NoResponse) => (),
                Some(response) => relayed = Relayed::Response(response),
                None => relayed = Relayed::NoResponse,
            }
        }
        relayed
    }

    async fn agents_for(
        &self,
        replica: &Replica,
        project: &ProjectName,
    ) -> Vec<mpsc::Sender<Request>> {
        let deadline = Instant::now() + RECONNECT_TIMEOUT;
        loop {
            let connected = self.connected.notified();
            let eligible = eligible_agents(&replica.view(), project);
            let found = self.senders_of(&eligible);
            if eligible.is_empty()
                || !found.is_empty()
                || timeout_at(deadline, connected).await.is_err()
            {
                return found;
            }
        }
    }

    fn senders_of(&self, eligible: &[AgentId]) -> Vec<mpsc::Sender<Request>> {
        let mut agents = self.agents.lock();
        agents.retain(|_, sender| !sender.is_closed());
        eligible.iter().filter_map(|id| agents.get(id)).take(AGENTS_ASKED_MAX).cloned().collect()
    }
}

impl WorkflowRequests {
    /// Waits for the next request to send to the agent. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<v1::WorkflowFetch> {
        let (request, response) = self.queue.as_mut()?.recv().await?;
        self.unanswered.retain(|_, response| !response.is_closed());
        self.last_id += 1;
        self.unanswered.insert(self.last_id, response);
        Some(v1::WorkflowFetch { id: self.last_id, ..request })
    }

    pub(crate) fn respond(&mut self, response: v1::FetchedWorkflow) {
        if let Some(sender) = self.unanswered.remove(&response.id) {
            // The submitter may have given up.
            let _ = sender.send(response);
        }
    }
}

/// The agents that may supply a project's workflows. An agent that runs only untrusted jobs lacks
/// the unprefixed label, so it cannot choose what a trusted run executes.
fn eligible_agents(state: &State, project: &ProjectName) -> Vec<AgentId> {
    let is_eligible = |agent: &&Agent| {
        agent.takes_work()
            && agent.serves(project)
            && agent.definition.labels.iter().any(|label| label == ACTIONS_LABEL)
            && state.quarantine(&agent.definition.name).is_none()
    };
    state.agents().filter(is_eligible).map(|agent| agent.id).collect()
}

#[cfg(all(test, feature = "testkit"))]
mod tests {
    use steading_core::testkit::Stage;

    use super::*;

    #[test]
    fn agents_for_untrusted_jobs_and_cordoned_agents_supply_no_workflows() {
        let mut stage = Stage::default();
        stage.execute(
            "0s agent A1 on=foreign/steading.actions
             0s agent A2 on=linux
             0s agent A3 on=steading.actions
             0s agent A4 on=steading.actions
             0s cordon A3",
        );
        let eligible = eligible_agents(&stage.state, &"web".parse().unwrap());
        assert_eq!(eligible, [AgentId::from_counter(4)]);
    }
}
