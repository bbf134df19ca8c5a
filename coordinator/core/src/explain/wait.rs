//! What a job waits for, in words.

use std::fmt;

use steading_model::{FOREIGN_PREFIX, JobId, Provisioning, Resources, RunId, plain_label};

use crate::notes::Notes;
use crate::rows::Member;

/// Most labels that a sentence names. Rows have it.
const LABELS_TOLD_MAX: usize = 10;

/// The reason why a job waits. `Display` formats the reason as a sentence for users. The alternate
/// form (`{:#}`) leaves out trailing details: the position in a queue and the list of known labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The farm was restored, and nobody has resumed it.
    Held,
    /// Its run is still being submitted.
    Seal,
    /// Another one has the concurrency group of the run, or of the job.
    Group {
        who: Member,
        group: String,
        holder: Member,
        of: Option<String>,
        ahead: usize,
    },
    /// Its environment asks for what it lacks.
    Request {
        number: u64,
        environment: String,
        lacks: Vec<String>,
    },
    /// Another request has the release's place in the environment.
    Target {
        environment: String,
        holder: u64,
        run: RunId,
    },
    MaxParallel {
        max: u32,
    },
    /// Its project holds as many slots as it may.
    Slots {
        max: u32,
    },
    /// No agent was ever here.
    NoAgent,
    NoLabel {
        label: String,
        known: Vec<String>,
    },
    /// There is an agent for each label, but none for all of them.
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
    /// They have said that they leave, or were away for long.
    Left {
        agents: Vec<String>,
    },
    /// The matching agents are restricted to other projects.
    OtherProject {
        agents: Vec<String>,
    },
    NotTaking {
        agents: Vec<String>,
        /// They stay, and have nothing left to finish: as a rule somebody forgot them.
        rest: bool,
    },
    /// They have room, but took none of what they were offered.
    Declined {
        /// With what each said.
        agents: Vec<(String, String)>,
    },
    /// They have lost attempts of it, and another one would do.
    Elsewhere {
        agents: Vec<String>,
    },
    /// The job may have side effects, so it waits briefly for an agent that cannot be preempted.
    OnDemand,
    /// All agents that would do are full.
    Full {
        agents: usize,
        ahead: usize,
        next: Option<JobId>,
    },
    /// An agent has room for it.
    Turn {
        ahead: usize,
    },
}

impl Wait {
    /// Whether no agent that is known could ever run the job.
    pub const fn is_hopeless(&self) -> bool {
        match self {
            Self::NoAgent
            | Self::NoLabel { .. }
            | Self::NoLabels { .. }
            | Self::NoKind { .. }
            | Self::NoResources { .. } => true,
            Self::Held
            | Self::Seal
            | Self::Request { .. }
            | Self::Target { .. }
            | Self::Group { .. }
            | Self::MaxParallel { .. }
            | Self::Slots { .. }
            | Self::NotConnected { .. }
            | Self::Left { .. }
            | Self::OtherProject { .. }
            | Self::NotTaking { .. }
            | Self::Declined { .. }
            | Self::Elsewhere { .. }
            | Self::OnDemand
            | Self::Full { .. }
            | Self::Turn { .. } => false,
        }
    }

    /// The reason that is stored with a job that timed out in the queue.
    pub(crate) fn in_a_row(&self, notes: Notes) -> String {
        let stored = match self {
            Self::NoLabel { label, .. } if label.strip_prefix(ABILITY) == Some("actions") => {
                return notes.no_agent_for_actions();
            }
            Self::NoLabel { label, known } => {
                let known = known.iter().take(LABELS_TOLD_MAX).cloned().collect();
                &Self::NoLabel { label: label.clone(), known }
            }
            other => other,
        };
        stored.why_hopeless(notes).unwrap_or_default()
    }

    /// Why no known agent could run the job; `None` unless [`Self::is_hopeless`].
    fn why_hopeless(&self, notes: Notes) -> Option<String> {
        Some(match self {
            Self::NoAgent => notes.no_agents(),
            Self::NoLabel { label, known }
                if label.starts_with(FOREIGN_PREFIX) && known.is_empty() =>
            {
                notes.no_agent_for_untrusted_run()
            }
            Self::NoLabel { label, known } => match plain_label(label).strip_prefix(ABILITY) {
                Some("actions") => notes.no_agent_for_nested_actions(),
                Some("containers") => notes.no_agent_for_containers(),
                Some("import") if notes == Notes::Current => notes.no_agent_for_imports(),
                Some(_) => notes.agents_too_old(label),
                None => {
                    let known =
                        known.iter().filter(|label| !plain_label(label).starts_with(ABILITY));
                    let mut known: Vec<&str> = known.map(String::as_str).collect();
                    if known.len() > LABELS_TOLD_MAX {
                        known.splice(LABELS_TOLD_MAX.., ["and more"]);
                    }
                    notes.no_agent_with_label(label, known.join(", "))
                }
            },
            Self::NoLabels { labels } => notes.no_agent_with_labels(labels.join(", ")),
            Self::NoKind { kind: Provisioning::Spot } => notes.no_spot_agent(),
            Self::NoKind { kind: Provisioning::OnDemand } => notes.no_on_demand_agent(),
            Self::NoResources { wanted, largest } => {
                notes.no_agent_large_enough(Amount(*wanted), Amount(*largest))
            }
            _ => return None,
        })
    }

    /// Whether it may take longer than a queue does, so that whoever watches wants to know.
    pub const fn is_worth_telling(&self) -> bool {
        let out_of_reach = matches!(
            self,
            Self::Group { .. }
                | Self::Held
                | Self::Request { .. }
                | Self::Target { .. }
                | Self::Slots { .. }
                | Self::NotConnected { .. }
                | Self::Left { .. }
                | Self::OtherProject { .. }
                | Self::NotTaking { .. }
                | Self::Declined { .. }
                | Self::Elsewhere { .. }
                | Self::OnDemand
        );
        out_of_reach || self.is_hopeless()
    }
}

/// How the labels begin that tell what an agent can do. No person writes them.
const ABILITY: &str = "steading.";

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Held => f.write_str(
                "the farm is paused after a restore, until an admin runs `stead cluster resume`",
            ),
            Self::Seal => f.write_str("the run is still being submitted"),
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
                let why = self.why_hopeless(Notes::Current).unwrap_or_default();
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
            Self::NotTaking { agents, rest } => write!(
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
            Self::Elsewhere { agents } => write!(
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
            Self::Turn { ahead: 0 } => f.write_str(
                "an agent has a free slot; the job starts now unless the slot is reserved for a larger job",
            ),
            Self::Turn { ahead: 1 } => {
                f.write_str("an agent has a free slot; 1 job is ahead in the queue")
            }
            Self::Turn { ahead } => {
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
