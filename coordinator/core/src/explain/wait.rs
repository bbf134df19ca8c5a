//! What a job waits for, in words.

use std::fmt;

use steading_model::{FOREIGN_PREFIX, JobId, Provisioning, Resources, RunId, plain_label};

use crate::rows::Member;

/// Most labels that a sentence names. Rows have it.
const LABELS_TOLD_MAX: usize = 10;

/// What a job waits for. `Display` is the sentence that a person reads. The alternate form (`{:#}`)
/// leaves out trailing details: the position in a queue and the list of known labels.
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
            | Self::NotTaking { .. }
            | Self::Declined { .. }
            | Self::Elsewhere { .. }
            | Self::Full { .. }
            | Self::Turn { .. } => false,
        }
    }

    /// What a job that is given up keeps of it. Replicas of two versions must write the same, so the
    /// sentences of what is hopeless change only with a feature level.
    pub(crate) fn in_a_row(&self) -> String {
        match self {
            Self::NoLabel { label, .. } if label.strip_prefix(ABILITY) == Some("actions") => {
                "it uses actions, and no agent was started with `--actions`".to_owned()
            }
            Self::NoLabel { label, known } => {
                let known = known.iter().take(LABELS_TOLD_MAX).cloned().collect();
                Self::NoLabel { label: label.clone(), known }.to_string()
            }
            Self::NoKind { kind: Provisioning::OnDemand } => {
                format!("`spot: never`, {ALL_ARE_SPOT}")
            }
            other => other.to_string(),
        }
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
                | Self::NotTaking { .. }
                | Self::Declined { .. }
                | Self::Elsewhere { .. }
        );
        out_of_reach || self.is_hopeless()
    }
}

/// How the labels begin that tell what an agent can do. No person writes them.
const ABILITY: &str = "steading.";

const ALL_ARE_SPOT: &str = "and every agent with its labels is a spot machine";

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Held => {
                f.write_str("the farm was restored, and waits for `stead cluster resume`")
            }
            Self::Seal => f.write_str("its run is still being submitted"),
            Self::Group { who, group, holder, of, ahead } => {
                let whose = if matches!(who, Member::Run { .. }) { "the run's " } else { "" };
                write!(f, "{whose}concurrency group `{group}` is held by {holder}")?;
                if let Some(of) = of {
                    write!(f, " ({of})")?;
                }
                match ahead {
                    0 => Ok(()),
                    _ if f.alternate() => Ok(()),
                    ahead => write!(f, "; {ahead} more before it"),
                }
            }
            Self::Request { number, environment, lacks } => {
                write!(f, "request-{number} for `{environment}`: {}", lacks.join("; "))
            }
            Self::Target { environment, holder, run } => {
                write!(f, "request-{holder} of {run} deploys to `{environment}` first")
            }
            Self::MaxParallel { max } => {
                write!(f, "as many legs of its matrix run as `max-parallel` allows: {max}")
            }
            Self::Slots { max } => write!(f, "its project holds as many slots as it may: {max}"),
            Self::NoAgent => f.write_str("no agent is known"),
            Self::NoLabel { label, known }
                if label.starts_with(FOREIGN_PREFIX) && known.is_empty() =>
            {
                f.write_str("its run is a stranger's, and no agent was started with `--foreign`")
            }
            Self::NoLabel { label, known } => match plain_label(label).strip_prefix(ABILITY) {
                Some("actions") => f.write_str(
                    "it uses actions (a `./path` may use others), and no agent was started with \
                     `--actions`, such as `--actions '*=https://github.com'`",
                ),
                Some("containers") => {
                    f.write_str("it uses containers, and no agent was started with `--containers`")
                }
                Some(_) => {
                    write!(f, "every agent is too old for it, and lacks `{label}`: upgrade one")
                }
                None if f.alternate() => write!(f, "no agent has label `{label}`"),
                None => {
                    let known =
                        known.iter().filter(|label| !plain_label(label).starts_with(ABILITY));
                    let mut known: Vec<&str> = known.map(String::as_str).collect();
                    if known.len() > LABELS_TOLD_MAX {
                        known.splice(LABELS_TOLD_MAX.., ["and more"]);
                    }
                    write!(f, "no agent has label `{label}`; known labels: {}", known.join(", "))
                }
            },
            Self::NoLabels { labels } => {
                write!(f, "no agent has all of its labels: {}", labels.join(", "))
            }
            Self::NoKind { kind: Provisioning::Spot } => {
                f.write_str("`spot: only`, and no agent with its labels is a spot machine")
            }
            Self::NoKind { kind: Provisioning::OnDemand } => {
                write!(f, "`spot: never`, as for all that deploy, {ALL_ARE_SPOT}")
            }
            Self::NoResources { wanted, largest } => write!(
                f,
                "no agent with its labels has {}; the largest has {}",
                Amount(*wanted),
                Amount(*largest)
            ),
            Self::NotConnected { agents } => {
                write!(f, "the agents that could run it are not connected: {}", agents.join(", "))
            }
            Self::Left { agents } => {
                write!(f, "the agents that could run it have left: {}", agents.join(", "))
            }
            Self::NotTaking { agents, rest } => write!(
                f,
                "the agents that could run it take no work (cordoned, draining or leaving): {}{}",
                agents.join(", "),
                if *rest { "; `stead agent uncordon NAME` ends that" } else { "" }
            ),
            Self::Declined { agents } => {
                let said = agents.iter().map(|(agent, why)| format!("{agent} ({why})"));
                let said = said.collect::<Vec<_>>().join(", ");
                write!(f, "the agents that have room declined what they were offered: {said}")
            }
            Self::Elsewhere { agents } => {
                write!(
                    f,
                    "it has lost attempts at {}: another agent is to have the next",
                    agents.join(", ")
                )
            }
            Self::Full { agents, ahead, next } => {
                match agents {
                    1 => f.write_str("the one agent that could run it is full")?,
                    _ => write!(f, "all {agents} agents that could run it are full")?,
                }
                match (ahead, next) {
                    (0, _) | (_, None) => f.write_str("; it is the next in line"),
                    (1, Some(next)) => write!(f, "; {next} is ahead"),
                    (ahead, Some(next)) => write!(f, "; {ahead} jobs are ahead, first {next}"),
                }
            }
            Self::Turn { ahead: 0 } => f.write_str(
                "an agent has room; it is about to be placed, or that is kept for a larger job",
            ),
            Self::Turn { ahead: 1 } => f.write_str("an agent has room; 1 job is ahead"),
            Self::Turn { ahead } => write!(f, "an agent has room; {ahead} jobs are ahead"),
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
