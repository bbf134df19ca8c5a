//! Shared helpers for Raft replica tests: proposals that create named rows, and checks that those
//! rows survive.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use steading_core::{Effect, NewAgent, Proposal, State};
use steading_model::{AgentId, Provisioning, Resources};
use steading_raft::CheckpointPolicy;
use steading_raft::simulation::faulty_file_system::SimFs;
use steading_raft::simulation::step_replica::Layout;

/// Builds a proposal that creates an agent row called `name`, padded with `bytes` bytes.
pub fn register(name: &str, bytes: usize) -> Proposal {
    let filler = BTreeMap::from([("filler".to_owned(), "x".repeat(bytes))]);
    Proposal::RegisterAgent {
        agent: NewAgent {
            name: name.to_owned(),
            pool: "pool".into(),
            provisioning: Provisioning::OnDemand,
            labels: Vec::new(),
            slots: 1,
            resources: Resources { cpu_milli: 1000, memory_mib: 1024 },
            cache_endpoint: String::new(),
            start: 0,
            properties: filler,
        },
    }
}

/// Returns the agent ID from the effects of a registration.
pub fn registered(effects: &[Effect]) -> Option<AgentId> {
    effects.iter().find_map(|effect| match effect {
        Effect::Registered { agent, .. } => Some(*agent),
        _ => None,
    })
}

/// The names and agent IDs of acknowledged registrations.
#[derive(Clone, Debug, Default)]
pub struct Acknowledged(pub Vec<(String, AgentId)>);

impl Acknowledged {
    /// Returns the first acknowledged name that is missing from `state` or has a different ID
    /// there.
    pub fn missing_in(&self, state: &State) -> Option<&str> {
        let lost = |(name, id): &&(String, AgentId)| {
            state.agent_by_name(name).is_none_or(|agent| agent.id != *id)
        };
        self.0.iter().find(lost).map(|(name, _)| name.as_str())
    }
}

/// Returns a storage layout on a simulated disk, with limits so small that segment rotation,
/// checkpoints and snapshots happen often.
pub fn small_layout(fs: &SimFs) -> Layout {
    Layout {
        vfs: Arc::new(fs.clone()),
        dir: PathBuf::from("/replica"),
        segment_bytes: 3 << 10,
        frame_bytes: 300,
        cadence: CheckpointPolicy {
            checkpoint_entries: 7,
            checkpoint_ms: 10_000,
            snapshot_bytes: 5 << 10,
        },
    }
}
