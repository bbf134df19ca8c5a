//! Derives a simulation's cluster size, network conditions and fault schedule from its seed.
//!
//! Faults are scheduled in advance, so that the schedule can be printed and shrunk independently of
//! the rest of the simulation.

use steading_core::{FEATURE_LEVEL, LEVEL_0_2};
use steading_raft::CheckpointPolicy;
use steading_raft::simulation::faulty_file_system::Dice;

use crate::event_queue::{MS, S, Us};
use crate::network::{NetworkConditions, Peer};

/// Settings for one simulation.
#[derive(Clone, Debug)]
pub struct Options {
    pub seed: u64,
    /// Number of events after which fault injection and new submissions stop.
    pub steps: u64,
    /// Indexes of scheduled faults to skip.
    pub skipped_faults: Vec<usize>,
    /// Whether to keep the last lines of the trace for the failure report.
    pub keep_trace: bool,
    /// Number of replicas. If `None`, the number is derived from the seed.
    pub replicas: Option<usize>,
    /// Concentrates the simulation on one scenario.
    pub focus: Option<Focus>,
}

/// A scenario to concentrate on, because it occurs too rarely in a random mix of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Focus {
    /// Leaders are paused while some agents can reach no other replica.
    PausedLeaders,
    /// Agents are partitioned or paused for long enough that their leases may expire.
    LateAgents,
    /// Disks are rolled back to an earlier state while other replicas are unavailable.
    OldDisks,
    /// A rolling upgrade from release 0.2.0, with the usual mix of faults.
    Upgrade,
    /// Voting on deployment requests, with the usual mix of faults.
    Promotion,
    /// Reusable workflow calls that hold a concurrency group, with the usual mix of faults.
    Calls,
}

impl Options {
    /// Creates options in which the seed determines everything except the number of steps.
    pub const fn new(seed: u64, steps: u64) -> Self {
        Self {
            seed,
            steps,
            skipped_faults: Vec::new(),
            keep_trace: false,
            replicas: None,
            focus: None,
        }
    }

    /// The highest feature level (cluster-wide version) that the cluster's initial replicas
    /// support.
    pub(crate) fn first_level(&self) -> u32 {
        if self.focus == Some(Focus::Upgrade) { LEVEL_0_2 } else { FEATURE_LEVEL }
    }
}

/// The simulation parameters and fault schedule derived from a seed.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) replicas: usize,
    pub(crate) agents: usize,
    pub(crate) clients: usize,
    pub(crate) tick_us: Us,
    pub(crate) weather: NetworkConditions,
    pub(crate) cadence: CheckpointPolicy,
    /// Latency of an fdatasync.
    pub(crate) disk_us: Us,
    /// Upper bound of the random time that each job takes in addition to `job_us_min`.
    pub(crate) job_us_max: Us,
    pub(crate) job_us_min: Us,
    /// Clients stop submitting when this many runs are unfinished, which keeps the state small.
    pub(crate) open_runs_max: usize,
    pub(crate) faults: Vec<(Us, Fault)>,
}

/// A fault to inject. Durations are in microseconds.
///
/// In the schedule, `replica` is a random number and not a host index. [`Fault::resolve_hosts`]
/// maps it to one of the machines that exist when the fault is injected.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    /// Kills the process with SIGKILL. The page cache survives.
    Kill {
        replica: usize,
        down: Us,
    },
    /// Cuts the power during a write or sync, after `operations` more disk operations.
    PowerCut {
        replica: usize,
        operations: u64,
        down: Us,
    },
    KillAll {
        power: bool,
        down: Us,
    },
    /// Pauses the process, as SIGSTOP does, while time continues to pass.
    Pause {
        replica: usize,
        lasts: Us,
    },
    PauseLeader {
        lasts: Us,
    },
    KillLeader {
        down: Us,
    },
    /// Transfers the leadership to replica `to`.
    Transfer {
        to: usize,
    },
    /// Drops all traffic from `a` to `b`, and in the other direction too if `both` is set.
    Cut {
        a: Peer,
        b: Peer,
        both: bool,
        lasts: Us,
    },
    /// Strands an agent with a deposed leader. The leader is paused, and the agent is partitioned
    /// from all other replicas. When the old leader resumes, the agent receives only that replica's
    /// stale responses.
    Strand {
        agent: usize,
        lasts: Us,
    },
    /// Partitions the agent from all replicas.
    AgentAlone {
        agent: usize,
        lasts: Us,
    },
    /// Partitions the replica from the other replicas.
    Isolate {
        replica: usize,
        lasts: Us,
    },
    /// Partitions the leader from the other replicas. Agents and clients can still reach it.
    IsolateLeader {
        lasts: Us,
    },
    Storm {
        weather: NetworkConditions,
        lasts: Us,
    },
    ClockJump {
        replica: usize,
        ms: i64,
    },
    SlowDisk {
        replica: usize,
        sync_us: Us,
        lasts: Us,
    },
    /// Makes one write or sync fail.
    FailDisk {
        replica: usize,
        write: bool,
        after: u64,
    },
    FullDisk {
        replica: usize,
        room: u64,
        lasts: Us,
    },
    /// Reports low disk space on one replica, or on all replicas, which discourages them from
    /// leading. The fault is permanent if `lasts` is `None`.
    LowDisk {
        replica: usize,
        all: bool,
        lasts: Option<Us>,
    },
    /// Kills the replica and erases its checkpoint of the state.
    LoseImage {
        replica: usize,
    },
    /// Replaces the replica's disk with an empty one.
    Wipe {
        replica: usize,
        down: Us,
    },
    /// Copies the disk now, and rolls the disk back to the copy once `after` has elapsed.
    ///
    /// - With `whole`, the rollback leaves no trace in the file system by which the replica could
    ///   detect it.
    /// - With `swap`, another follower is down until the rollback, and the leader goes down at the
    ///   rollback.
    PutBack {
        replica: usize,
        after: Us,
        down: Us,
        whole: bool,
        swap: bool,
    },
    /// Flips a bit in data that was already synced to disk.
    FlipBit {
        replica: usize,
        snapshot: bool,
    },
    /// Removes the replica from the cluster. Its machine rejoins as a new replica.
    Remove {
        replica: usize,
    },
    /// Replaces the replica with a new machine.
    Replace {
        replica: usize,
    },
    /// Adds a new replica machine to the cluster.
    Grow,
    AgentKill {
        agent: usize,
        down: Us,
    },
    /// The agent and all of its jobs disappear without notice.
    MachineLost {
        agent: usize,
        down: Us,
    },
    AgentPause {
        agent: usize,
        machine: bool,
        lasts: Us,
    },
    Preempt {
        agent: usize,
        down: Us,
    },
}

/// Range of the random numbers that select a fault's replica. Divisible by every possible cluster
/// size, so that all replicas are equally likely.
const PICKS: u64 = 60;

/// Number of kinds of fault. The schedule picks a kind by its index in `0..KINDS`, and
/// `Plan::fault` builds the [`Fault`] for that index. Each seed enables a random subset of the
/// kinds, so that faults are also tested in small combinations.
const KINDS: u64 = 30;

/// The index at which `Plan::fault` generates [`Fault::Strand`], which leaves an agent connected
/// only to a deposed leader.
const STRANDED: u64 = 22;

/// The `Plan::fault` indexes for disk rollback scenarios: [`Fault::PutBack`] (twice, for double
/// weight), [`Fault::Kill`], [`Fault::KillLeader`] and [`Fault::Isolate`]. The last three take
/// other replicas away, which makes a rollback dangerous.
const OLD_DISKS: [u64; 5] = [29, 29, 0, 7, 11];

/// The indexes at which `Plan::fault` generates [`Fault::AgentPause`] and [`Fault::AgentAlone`].
const LATE_AGENTS: [u64; 2] = [19, 20];

impl Fault {
    /// Resolves the fault's replica numbers to host indexes. `there` lists the hosts that still
    /// exist, in order. Returns `None` if there are too few hosts for the fault.
    pub(crate) fn resolve_hosts(mut self, there: &[usize]) -> Option<Self> {
        let place = |pick: usize| there.get(pick % there.len().max(1)).copied();
        match &mut self {
            Self::Cut { a: Peer::Replica(a), b: Peer::Replica(b), .. } => {
                *a = place(*a)?;
                let others: Vec<usize> = there.iter().copied().filter(|it| it != a).collect();
                *b = *others.get(*b % others.len().max(1))?;
            }
            Self::Cut { a: Peer::Replica(replica), .. }
            | Self::Cut { b: Peer::Replica(replica), .. }
            | Self::Kill { replica, .. }
            | Self::PowerCut { replica, .. }
            | Self::Pause { replica, .. }
            | Self::Transfer { to: replica }
            | Self::Isolate { replica, .. }
            | Self::ClockJump { replica, .. }
            | Self::SlowDisk { replica, .. }
            | Self::FailDisk { replica, .. }
            | Self::FullDisk { replica, .. }
            | Self::LowDisk { replica, .. }
            | Self::LoseImage { replica }
            | Self::Wipe { replica, .. }
            | Self::PutBack { replica, .. }
            | Self::FlipBit { replica, .. }
            | Self::Remove { replica }
            | Self::Replace { replica } => *replica = place(*replica)?,
            Self::Cut { .. }
            | Self::KillAll { .. }
            | Self::PauseLeader { .. }
            | Self::KillLeader { .. }
            | Self::Strand { .. }
            | Self::AgentAlone { .. }
            | Self::IsolateLeader { .. }
            | Self::Storm { .. }
            | Self::Grow
            | Self::AgentKill { .. }
            | Self::MachineLost { .. }
            | Self::AgentPause { .. }
            | Self::Preempt { .. } => (),
        }
        Some(self)
    }
}

impl Plan {
    pub(crate) fn of(options: &Options, horizon: Us) -> Self {
        let mut dice = Dice::new(options.seed.wrapping_mul(2) ^ 0x5eed);
        let replicas = options.replicas.unwrap_or([3, 3, 3, 3, 5, 1][dice.below(6) as usize]);
        let agents = 2 + dice.below(4) as usize;
        let clients = 1 + dice.below(3) as usize;
        let tick_us = [25, 50, 100, 100][dice.below(4) as usize] * MS;
        let weather = NetworkConditions {
            lost: [0, 0, 50, 300][dice.below(4) as usize],
            doubled: [0, 50, 200][dice.below(3) as usize],
            slow: [0, 20, 200][dice.below(3) as usize],
            slow_us: [20 * MS, 500 * MS, 4 * S][dice.below(3) as usize],
            usual_us: [MS, 5 * MS, 30 * MS][dice.below(3) as usize],
        };
        let cadence = match dice.below(3) {
            0 => CheckpointPolicy {
                checkpoint_entries: 5,
                checkpoint_ms: 2_000,
                snapshot_bytes: 3 << 10,
            },
            1 => CheckpointPolicy {
                checkpoint_entries: 40,
                checkpoint_ms: 9_000,
                snapshot_bytes: 20 << 10,
            },
            _ => CheckpointPolicy {
                checkpoint_entries: 900,
                checkpoint_ms: 60_000,
                snapshot_bytes: 1 << 20,
            },
        };
        let disk_us = [100, 300, 2 * MS][dice.below(3) as usize];
        let job_us_max = [2 * S, 10 * S, 40 * S][dice.below(3) as usize];
        let slow = !matches!(
            options.focus,
            None | Some(Focus::OldDisks | Focus::Promotion | Focus::Calls)
        );
        let job_us_max = if slow { 40 * S } else { job_us_max };
        let mut plan = Self {
            replicas,
            agents,
            clients,
            tick_us,
            weather,
            cadence,
            disk_us,
            job_us_max,
            job_us_min: if slow { 10 * S } else { 10 * MS },
            open_runs_max: if slow { 2 } else { 6 },
            faults: Vec::new(),
        };
        plan.schedule(&mut dice, horizon, options.focus);
        plan
    }

    fn schedule(&mut self, dice: &mut Dice, horizon: Us, focus: Option<Focus>) {
        let kinds: Vec<u64> = match focus {
            Some(Focus::PausedLeaders) => vec![STRANDED],
            Some(Focus::LateAgents) => LATE_AGENTS.to_vec(),
            Some(Focus::OldDisks) => OLD_DISKS.to_vec(),
            None | Some(Focus::Upgrade | Focus::Promotion | Focus::Calls) => {
                (0..KINDS).filter(|_| dice.chance(1, 2)).collect()
            }
        };
        let gap = match focus {
            Some(Focus::OldDisks) => 3 * S,
            Some(Focus::PausedLeaders | Focus::LateAgents) => 15 * S,
            None | Some(Focus::Upgrade | Focus::Promotion | Focus::Calls) => {
                [2 * S, 5 * S, 15 * S][dice.below(3) as usize]
            }
        };
        let mut at = S + dice.below(gap);
        while at < horizon && !kinds.is_empty() {
            let kind = kinds[dice.below(kinds.len() as u64) as usize];
            let fault = self.fault(kind, dice);
            self.faults.push((at, fault));
            at += dice.below(2 * gap) + 1;
        }
    }

    fn fault(&self, kind: u64, dice: &mut Dice) -> Fault {
        let replica = dice.below(PICKS) as usize;
        let agent = dice.below(self.agents as u64) as usize;
        let short = 100 * MS + dice.below(3 * S);
        let lasts = short + if dice.chance(2, 3) { 0 } else { dice.below(20 * S) };
        match kind {
            0 => Fault::Kill { replica, down: lasts },
            1 | 2 => Fault::PowerCut { replica, operations: dice.below(30), down: lasts },
            3 => Fault::KillAll { power: dice.chance(1, 2), down: lasts },
            4 => Fault::Pause { replica, lasts },
            5 | 6 => Fault::PauseLeader { lasts: 2 * S + dice.below(11 * S) },
            7 => Fault::KillLeader { down: lasts },
            8 => Fault::Transfer { to: replica },
            9 => {
                let other = dice.below(PICKS) as usize;
                let (a, b) = (Peer::Replica(replica), Peer::Replica(other));
                Fault::Cut { a, b, both: dice.chance(1, 2), lasts }
            }
            10 => {
                let lasts = S + dice.below(40 * S);
                let (a, b) = (Peer::Agent(agent), Peer::Replica(replica));
                let (a, b) = if dice.chance(1, 2) { (a, b) } else { (b, a) };
                Fault::Cut { a, b, both: dice.chance(1, 2), lasts }
            }
            11 => Fault::Isolate { replica, lasts },
            12 => Fault::IsolateLeader { lasts },
            13 => {
                let weather = NetworkConditions {
                    lost: dice.below(3_000),
                    doubled: dice.below(2_000),
                    slow: dice.below(5_000),
                    slow_us: [500 * MS, 3 * S, 20 * S][dice.below(3) as usize],
                    usual_us: 20 * MS,
                };
                Fault::Storm { weather, lasts: lasts / 2 }
            }
            14 => {
                let ms = dice.below(60_000) as i64 - 30_000;
                Fault::ClockJump { replica, ms }
            }
            15 => Fault::SlowDisk { replica, sync_us: 5 * MS + dice.below(400 * MS), lasts },
            16 => match dice.below(3) {
                0 => Fault::FullDisk { replica, room: dice.below(20_000), lasts },
                1 => Fault::LoseImage { replica },
                _ => Fault::FailDisk { replica, write: dice.chance(1, 2), after: dice.below(20) },
            },
            17 => Fault::AgentKill { agent, down: lasts },
            18 => Fault::MachineLost { agent, down: lasts },
            19 => {
                Fault::AgentPause { agent, machine: dice.chance(1, 2), lasts: dice.below(50 * S) }
            }
            STRANDED => Fault::Strand { agent, lasts: 7 * S + dice.below(5 * S) },
            20 | 21 => Fault::AgentAlone { agent, lasts: 5 * S + dice.below(40 * S) },
            23 => Fault::Wipe { replica, down: lasts },
            29 => Fault::PutBack {
                replica,
                after: dice.below(2 * short),
                down: lasts,
                whole: dice.chance(1, 3),
                swap: dice.chance(1, 2),
            },
            24 => Fault::FlipBit { replica, snapshot: dice.chance(1, 3) },
            25 => match dice.below(2) {
                0 => Fault::Remove { replica },
                _ => Fault::Replace { replica },
            },
            26 => Fault::Grow,
            27 => Fault::LowDisk {
                replica,
                all: dice.chance(1, 3),
                lasts: dice.chance(3, 4).then_some(lasts),
            },
            _ => Fault::Preempt { agent, down: lasts },
        }
    }
}
