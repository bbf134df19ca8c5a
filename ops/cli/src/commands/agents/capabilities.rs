//! Groups the capabilities that agents lack by pool, for `stead agents` and `stead status`.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Value, json};
use steading_proto::v1::{self, Capability};

use crate::ui::text::{clean, count};

/// How much attention a missing capability needs. Only a problem makes `stead status` fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Severity {
    /// Jobs that the agent was configured for cannot run on it.
    Problem,
    Warning,
    /// The capability is missing in an ordinary installation.
    Note,
}

/// One capability that connected agents of one pool lack.
#[derive(Debug)]
pub(crate) struct Missing<'a> {
    capability: Capability,
    agents: u64,
    /// The first of those agents, and its reason. Reasons contain paths that differ between agents.
    example: &'a v1::AgentInfo,
    reason: &'a str,
}

/// Returns what the agents lack, sorted by pool.
pub(crate) fn missing<'a>(agents: impl IntoIterator<Item = &'a v1::AgentInfo>) -> Vec<Missing<'a>> {
    let mut groups = BTreeMap::new();
    for example in agents.into_iter().filter(|agent| agent.connected) {
        for it in &example.missing_capabilities {
            let first =
                Missing { capability: it.capability(), agents: 0, example, reason: &it.reason };
            groups.entry((&example.pool, it.capability)).or_insert(first).agents += 1;
        }
    }
    groups.into_values().collect()
}

impl Missing<'_> {
    pub(crate) const fn severity(&self) -> Severity {
        match self.capability {
            Capability::Containers | Capability::SlotUsers => Severity::Problem,
            Capability::Sandbox
            | Capability::JobNetwork
            | Capability::JobProcesses
            | Capability::DisposableRoot
            | Capability::Unspecified => Severity::Warning,
            Capability::ResourceLimits => Severity::Note,
        }
    }

    pub(crate) fn json(&self) -> Value {
        json!({
            "pool": self.example.pool,
            "capability": self.capability.as_str_name(),
            "agents": self.agents,
            "reason": self.reason,
        })
    }
}

impl fmt::Display for Missing<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let effect = match self.capability {
            Capability::Containers => "cannot run containers",
            Capability::SlotUsers => "cannot run jobs as separate users",
            Capability::Sandbox => "cannot observe steps, so steps run without the step cache",
            Capability::ResourceLimits => "cannot use cgroups to enforce the `resources` of jobs",
            Capability::JobNetwork => {
                "cannot give each job its own network, so jobs run one at a time on each agent"
            }
            Capability::JobProcesses => {
                "cannot give each job its own process namespace, so jobs see the host's processes"
            }
            Capability::DisposableRoot => {
                "cannot give each job a disposable root, so steps cannot use `sudo`"
            }
            Capability::Unspecified => {
                "cannot provide a capability that this version of `stead` does not know"
            }
        };
        let (agents, pool) = (count(self.agents, "agent"), clean(&self.example.pool));
        let (name, reason) = (clean(&self.example.name), clean(self.reason));
        write!(f, "{agents} in pool `{pool}` {effect}; `{name}` reports: {reason}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_gets_one_line_per_missing_capability() {
        let agent = |pool: &str, number: u32, capability: Capability| v1::AgentInfo {
            name: format!("{pool}-{number}"),
            pool: pool.to_owned(),
            connected: number < 100,
            missing_capabilities: vec![v1::MissingCapability {
                capability: capability.into(),
                reason: format!("error {number}"),
            }],
            ..Default::default()
        };
        let pods = (0..=100).map(|number| agent("pods", number, Capability::ResourceLimits));
        let agents = Vec::from_iter(pods.chain([agent("docker", 7, Capability::Containers)]));
        let groups = missing(&agents);
        assert_eq!(
            Vec::from_iter(groups.iter().map(Missing::to_string)),
            [
                "1 agent in pool `docker` cannot run containers; `docker-7` reports: error 7",
                "100 agents in pool `pods` cannot use cgroups to enforce the `resources` of jobs; \
                 `pods-0` reports: error 0",
            ]
        );
        assert_eq!([0, 1].map(|at| groups[at].severity()), [Severity::Problem, Severity::Note]);

        for (capability, effect) in [
            (Capability::JobNetwork, "jobs run one at a time"),
            (Capability::JobProcesses, "jobs see the host's processes"),
            (Capability::DisposableRoot, "steps cannot use `sudo`"),
        ] {
            let agents = [agent("old", 1, capability)];
            let group = &missing(&agents)[0];
            assert!(group.to_string().contains(effect), "{group}");
            assert_eq!(group.severity(), Severity::Warning);
        }
    }
}
