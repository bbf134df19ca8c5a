//! Keeps jobs off agents without bash or node if the farm has other agents for those jobs.
//!
//! Workflows never ask for these two programs, because every GitHub-hosted runner has them. An
//! agent announces a missing program with a label.
//!
//! Two simpler designs fail. Never using such agents would block jobs that need neither program.
//! Retrying a failed job on another agent would repeat the job's earlier steps on every attempt,
//! and the job would still fail if no agent has the program.

use steading_model::labels::{ACTIONS_LABEL, CONTAINERS_LABEL, NO_BASH_LABEL, NO_NODE_LABEL};
use steading_model::{ProjectName, plain_label};

use super::could_run;
use crate::machine::index::Lane;
use crate::machine::state::State;

fn has(labels: &[String], label: &str) -> bool {
    labels.iter().any(|it| plain_label(it) == label)
}

/// The number of tools that an agent with `labels` is missing and that a job with the labels
/// `wanted` probably needs.
pub(crate) fn count_missing(wanted: &[String], labels: &[String]) -> u8 {
    let node = has(labels, NO_NODE_LABEL) && has(wanted, ACTIONS_LABEL);
    let bash = has(labels, NO_BASH_LABEL) && !has(wanted, CONTAINERS_LABEL);
    u8::from(node) + u8::from(bash)
}

/// Whether an agent with these labels is missing any tool.
pub(super) fn is_missing_any(labels: &[String]) -> bool {
    has(labels, NO_NODE_LABEL) || has(labels, NO_BASH_LABEL)
}

/// The smallest number of missing tools among the agents that could run these jobs. The jobs are
/// never assigned to an agent that is missing more.
///
/// Busy, cordoned and disconnected agents count. Otherwise, when agents reconnect after a change of
/// leader, jobs could be sent to an agent without the tools and fail. Agents that have left do not
/// count.
pub(crate) fn fewest_missing(state: &State, lane: &Lane, project: &ProjectName) -> u8 {
    let there = state.agents().filter(|it| !it.removed && !it.retired);
    let able = there.filter(|it| it.serves(project) && could_run(it, lane));
    let mut lacked = able.map(|it| count_missing(&lane.labels, &it.definition.labels));
    // Stop at the first agent that is missing nothing, which is usually the first agent.
    lacked
        .try_fold(u8::MAX, |fewest_missing, it| (it > 0).then(|| fewest_missing.min(it)))
        .unwrap_or(0)
}
