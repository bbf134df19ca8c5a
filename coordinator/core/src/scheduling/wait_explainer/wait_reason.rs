//! The reasons why a job can wait, and their messages.

use std::fmt;

use steading_model::{JobId, Provisioning, Resources, RunId, UNTRUSTED_LABEL_PREFIX, plain_label};

use crate::machine::rows::Member;
use crate::machine::stored_messages::StoredMessages;

/// Maximum number of labels listed in a message. The message is stored in the replicated state, so
/// changing this value would make replicas of different versions diverge.
const LABELS_LISTED_MAX: usize = 10;

/// The reason why a job waits. `Display` formats the reason as a sentence for users. The alternate
/// form (`{:#}`) leaves out trailing details: the position in a queue and the list of known labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The farm is paused after a restore.
    Paused,
    /// The job's run is still being submitted.
    Submitting,
    /// Another run or job holds the concurrency group of this job or of its run.
    Group {
        who: Member,
        group: String,
        holder: Member,
        of: Option<String>,
        ahead: usize,
    },
    /// The job's deployment request does not meet the environment's rules yet.
    Request {
        number: u64,
        environment: String,
        lacks: Vec<String>,
    },
    /// Another request is deploying a release with the same name to the environment.
    Target {
        environment: String,
        holder: u64,
        run: RunId,
    },
    MaxParallel {
        max: u32,
    },
    /// The job's project has reached its slot limit.
    Slots {
        max: u32,
    },
    /// The farm has no known agents.
    NoAgent,
    NoLabel {
        label: String,
        known: Vec<String>,
    },
    /// Each label is on some agent, but no single agent has all of the labels.
    NoLabels {
        labels: Vec<String>,
    },
    NoKind {
        kind: Provisioning,
    },
    NoResources {
        wanted: Resources,
        largest: Resources,
    },
    NotConnected {
        agents: Vec<String>,
    },
    /// The matching agents have announced that they are leaving, or have been disconnected for a
    /// long time.
    Left {
        agents: Vec<String>,
    },
    /// The matching agents are restricted to other projects.
    OtherProject {
        agents: Vec<String>,
    },
    NotAccepting {
        agents: Vec<String>,
        /// Whether all these agents are idle and not shutting down, which usually means that an
        /// operator forgot to uncordon them.
        rest: bool,
    },
    /// The matching agents have free capacity, but declined their offers.
    Declined {
        /// Each agent's name and its reason for declining.
        agents: Vec<(String, String)>,
    },
    /// These agents lost earlier attempts of the job, so the job waits for another matching agent.
    NeedsOtherAgent {
        agents: Vec<String>,
    },
    /// The job may have side effects, so it waits briefly for an agent that cannot be preempted.
    OnDemand,
    /// All matching agents are busy.
    Full {
        agents: usize,
        ahead: usize,
        next: Option<JobId>,
    },
    /// An agent has free capacity for the job.
    InQueue {
        ahead: usize,
    },
}

impl Wait {
    /// Whether no known agent could ever run the job.
    pub const fn is_unplaceable(&self) -> bool {
        match self {
            Self::NoAgent
            | Self::NoLabel { .. }
            | Self::NoLabels { .. }
            | Self::NoKind { .. }
            | Self::NoResources { .. } => true,
            Self::Paused
            | Self::Submitting
            | Self::Request { .. }
            | Self::Target { .. }
            | Self::Group { .. }
            | Self::MaxParallel { .. }
            | Self::Slots { .. }
            | Self::NotConnected { .. }
            | Self::Left { .. }
            | Self::OtherProject { .. }
            | Self::NotAccepting { .. }
            | Self::Declined { .. }
            | Self::NeedsOtherAgent { .. }
            | Self::OnDemand
            | Self::Full { .. }
            | Self::InQueue { .. } => false,
        }
    }

    /// The reason that is stored with a job that timed out in the queue.
    pub(crate) fn stored_reason(&self, messages: StoredMessages) -> String {
        let stored = match self {
            Self::NoLabel { label, .. }
                if label.strip_prefix(CAPABILITY_PREFIX) == Some("actions") =>
            {
                return messages.no_agent_for_actions();
            }
            Self::NoLabel { label, known } => {
                let known = known.iter().take(LABELS_LISTED_MAX).cloned().collect();
                &Self::NoLabel { label: label.clone(), known }
            }
            other => other,
        };
        let reason = stored.why_unplaceable(messages).unwrap_or_default();
        match messages == StoredMessages::Current && self.is_about_runs_on() {
            true => messages.with_label_remedy(&reason),
            false => reason,
        }
    }

    /// Whether the reason is a label that the workflow's author wrote.
    fn is_about_runs_on(&self) -> bool {
        match self {
            Self::NoLabel { label, known } => {
                let lacks_untrusted_agents =
                    label.starts_with(UNTRUSTED_LABEL_PREFIX) && known.is_empty();
                !lacks_untrusted_agents && !plain_label(label).starts_with(CAPABILITY_PREFIX)
            }
            Self::NoLabels { .. } => true,
            _ => false,
        }
    }

    /// Why no known agent could run the job. `None` unless [`Self::is_unplaceable`].
    fn why_unplaceable(&self, messages: StoredMessages) -> Option<String> {
        Some(match self {
            Self::NoAgent => messages.no_agents(),
            Self::NoLabel { label, known }
                if label.starts_with(UNTRUSTED_LABEL_PREFIX) && known.is_empty() =>
            {
                messages.no_agent_for_untrusted_run()
            }
            Self::NoLabel { label, known } => {
                match plain_label(label).strip_prefix(CAPABILITY_PREFIX) {
                    Some("actions") => messages.no_agent_for_nested_actions(),
                    Some("containers") => messages.no_agent_for_containers(),
                    Some("import") if messages == StoredMessages::Current => {
                        messages.no_agent_for_imports()
                    }
                    Some(_) => messages.agents_too_old(label),
                    None => {
                        let known = known
                            .iter()
                            .filter(|label| !plain_label(label).starts_with(CAPABILITY_PREFIX));
                        let mut known: Vec<&str> = known.map(String::as_str).collect();
                        if known.len() > LABELS_LISTED_MAX {
                            known.splice(LABELS_LISTED_MAX.., ["and more"]);
                        }
                        messages.no_agent_with_label(label, known.join(", "))
                    }
                }
            }
            Self::NoLabels { labels } => messages.no_agent_with_labels(labels.join(", ")),
            Self::NoKind { kind: Provisioning::Spot } => messages.no_spot_agent(),
            Self::NoKind { kind: Provisioning::OnDemand } => messages.no_on_demand_agent(),
            Self::NoResources { wanted, largest } => {
                messages.no_agent_large_enough(Amount(*wanted), Amount(*largest))
            }
            _ => return None,
        })
    }

    /// Whether the wait may last longer than ordinary queueing, and so should be shown to users who
    /// follow the run.
    pub const fn is_noteworthy(&self) -> bool {
        let out_of_reach = matches!(
            self,
            Self::Group { .. }
                | Self::Paused
                | Self::Request { .. }
                | Self::Target { .. }
                | Self::Slots { .. }
                | Self::NotConnected { .. }
                | Self::Left { .. }
                | Self::OtherProject { .. }
                | Self::NotAccepting { .. }
                | Self::Declined { .. }
                | Self::NeedsOtherAgent { .. }
                | Self::OnDemand
        );
        out_of_reach || self.is_unplaceable()
    }
}

/// The prefix of the internal labels that describe an agent's capabilities. Users never write these
/// labels.
const CAPABILITY_PREFIX: &str = "steading.";

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Paused => f.write_str(
                "the farm is paused after a restore, until an admin runs `stead cluster resume`",
            ),
            Self::Submitting => f.write_str("the run is still being submitted"),
            Self::Group { who, group, holder, of, ahead } => {
                let whose = if matches!(who, Member::Run { .. }) { "the run's " } else { "" };
                write!(f, "{whose}concurrency group `{group}` is held by {holder}")?;
                if let Some(of) = of {
                    write!(f, " ({of})")?;
                }
                match ahead {
                    0 => Ok(()),
                    _ if f.alternate() => Ok(()),
                    ahead => write!(f, "; {ahead} more ahead in the queue"),
                }
            }
            Self::Request { number, environment, lacks } => {
                write!(f, "request-{number} to deploy to `{environment}`: {}", lacks.join("; "))
            }
            Self::Target { environment, holder, run } => {
                write!(f, "request-{holder} of {run} is deploying to `{environment}` first")
            }
            Self::MaxParallel { max } => {
                write!(f, "the matrix has reached its `max-parallel` limit of {max}")
            }
            Self::Slots { max } => write!(f, "the project has reached its slot limit of {max}"),
            Self::NoAgent
            | Self::NoLabel { .. }
            | Self::NoLabels { .. }
            | Self::NoKind { .. }
            | Self::NoResources { .. } => {
                let why = self.why_unplaceable(StoredMessages::Current).unwrap_or_default();
                let is_short = f.alternate() && matches!(self, Self::NoLabel { .. });
                f.write_str(why.rsplit_once("; ").filter(|_| is_short).map_or(&why, |it| it.0))
            }
            Self::NotConnected { agents } => {
                write!(f, "all matching agents are offline: {}", agents.join(", "))
            }
            Self::Left { agents } => {
                write!(f, "all matching agents have left the farm: {}", agents.join(", "))
            }
            Self::OtherProject { agents } => write!(
                f,
                "all matching agents serve only another project, because they are not root and \
                 cannot isolate jobs: {}; start another agent, or restart one as root or with \
                 `--user self`",
                agents.join(", ")
            ),
            Self::NotAccepting { agents, rest } => write!(
                f,
                "all matching agents are cordoned, draining or shutting down: {}{}",
                agents.join(", "),
                if *rest { "; `stead agent uncordon NAME` lets an agent accept jobs again" } else { "" }
            ),
            Self::Declined { agents } => {
                let said = agents.iter().map(|(agent, why)| format!("{agent} ({why})"));
                let said = said.collect::<Vec<_>>().join(", ");
                write!(f, "the agents with free slots declined the jobs offered to them: {said}")
            }
            Self::NeedsOtherAgent { agents } => write!(
                f,
                "earlier attempts were lost on {}, so the job needs a different agent",
                agents.join(", ")
            ),
            Self::OnDemand => f.write_str(
"the job may have side effects, so it prefers an on-demand agent to a spot agent"),
            Self::Full { agents, ahead, next } => {
                match agents {
                    1 => f.write_str("the only matching agent is busy")?,
                    _ => write!(f, "all {agents} matching agents are busy")?,
                }
                match (ahead, next) {
                    (0, _) | (_, None) => f.write_str("; this job is next in the queue"),
                    (1, Some(next)) => write!(f, "; {next} is ahead in the queue"),
                    (ahead, Some(next)) => {
                        write!(f, "; {ahead} jobs are ahead in the queue, starting with {next}")
                    }
                }
            }
            Self::InQueue { ahead: 0 } => f.write_str(
                "an agent has a free slot; the job starts now unless the slot is reserved for a larger job",
            ),
            Self::InQueue { ahead: 1 } => {
                f.write_str("an agent has a free slot; 1 job is ahead in the queue")
            }
            Self::InQueue { ahead } => {
                write!(f, "an agent has a free slot; {ahead} jobs are ahead in the queue")
            }
        }
    }
}

struct Amount(Resources);

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Resources { cpu_milli, memory_mib } = self.0;
        write!(f, "{} millicores and {memory_mib} MiB", cpu_milli)
    }
}
