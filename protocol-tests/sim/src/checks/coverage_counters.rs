//! Coverage counters for simulated events. Tests use them to check that each fault actually
//! occurred, because a simulation proves nothing about a fault that never happened.

use std::fmt;

use steading_raft::simulation::faulty_file_system::Losses;

macro_rules! seen {
    ($($name:ident = $text:literal,)*) => {
        /// A kind of event that is counted for coverage.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Seen { $($name,)* }

        impl Seen {
            /// All event kinds.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            const fn text(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }
        }
    };
}

seen! {
    // Normal farm activity.
    Accepted = "proposals accepted",
    Refused = "proposals refused",
    Runs = "runs admitted",
    Assigned = "leases granted",
    Completed = "attempts completed",
    Expired = "leases expired",
    StaleReports = "late reports refused",
    Registered = "agents registered",
    Cancels = "runs cancelled",
    Retried = "ended runs that went on",
    Replans = "plans accepted",
    BehindLock = "leases granted within a call that holds a group",
    LockLost = "calls cancelled in a group that they held",
    Retired = "runs forgotten",
    Frozen = "jobs frozen at their deadline",
    Thawed = "jobs thawed",
    JobsKilled = "jobs killed, their lease refused",
    Renewed = "renewals acknowledged",
    Led = "terms begun",
    // Replica faults, membership changes, upgrades and deployment approvals.
    Killed = "replicas killed",
    LeaderKilled = "leaders killed",
    AllKilled = "all replicas killed",
    AllPower = "power cut everywhere",
    PowerInWrite = "power cut in a write or sync",
    PowerAtRest = "power cut at rest",
    SectorsLost = "unsynced sectors lost",
    SectorsKept = "unsynced sectors kept",
    SectorsOlder = "unsynced sectors kept as they had been",
    NamesLost = "unsynced names lost",
    Paused = "replicas stopped for a while",
    LeaderPaused = "leaders stopped for a while",
    Transferred = "leaderships handed over",
    ClockJumped = "clocks set",
    DiskSlow = "disks slow",
    SyncFailed = "syncs that failed",
    WriteFailed = "writes that failed",
    DiskFull = "writes to a full disk",
    DiskLow = "disks nearly full",
    AllLow = "all disks nearly full",
    LedLow = "terms begun on a disk that is nearly full",
    ImageLost = "images lost",
    SnapshotSent = "snapshots sent",
    SnapshotDamaged = "snapshots damaged on the way",
    SnapshotInstalled = "snapshots installed",
    InstalledAtWork = "snapshots installed while the keeper was at work",
    SentUnwritten = "messages that left before a write that failed",
    LogRotten = "bits flipped in a log",
    SnapshotRotten = "bits flipped in a snapshot, the image lost",
    RotFound = "starts refused because of a flipped bit",
    Wiped = "disks lost",
    PutBack = "disks put back to an earlier state",
    PutBackWhole = "the same, where the file system cannot tell",
    PutBackFound = "replicas that stopped for good because of it",
    PutBackHarmless = "replicas that went on, for nothing was missing any more",
    Removed = "members taken out by force",
    Replaced = "members to be replaced",
    Grown = "machines that came new",
    Admitted = "directories admitted",
    LearnerAdded = "learners added",
    LearnerLeft = "learners taken out",
    VotersChanged = "joint configurations entered",
    JointLeft = "joint configurations left",
    HandedOver = "leaderships handed over for the group's sake",
    Left = "members stopped once they were out",
    Upgraded = "replicas upgraded",
    WentBack = "replicas that went back to the version before",
    Deleted = "runs deleted after an upgrade",
    ForeignOffered = "jobs of foreign runs offered",
    SecretsGiven = "jobs offered with secrets of the project",
    Deployed = "jobs that began with their approvals",
    OwnVotes = "votes of a submitter under another name refused",
    VotesWithoutRight = "votes refused, for the right was taken away",
    LoweringHeld = "lower rules that had to wait for approvers",
    VotesVoided = "requests with votes that a change of the rules ended",
    // Network faults.
    Lost = "packets lost",
    Doubled = "packets doubled",
    Overtaken = "packets delayed, so that others overtook them",
    Cut = "packets that met a cut",
    CutBoth = "two cut off from each other",
    CutOneWay = "two cut off in one direction",
    Isolated = "replicas cut off from the others",
    LeaderIsolated = "leaders cut off from the others",
    Stranded = "agents that reach a stopped leader only",
    AgentAlone = "agents cut off",
    Storm = "storms",
    // Agent faults.
    AgentKilled = "agents killed",
    MachineLost = "machines of agents lost",
    AgentPaused = "agents stopped for a while",
    MachinePaused = "machines of agents stopped for a while",
    Preempted = "machines of agents taken away after a notice",
    HandedBack = "leases handed back before that",
}

/// A counter for each [`Seen`] event kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tally([u64; Seen::ALL.len()]);

impl Default for Tally {
    fn default() -> Self {
        Self([0; Seen::ALL.len()])
    }
}

impl Tally {
    pub(crate) const fn record(&mut self, what: Seen) {
        self.0[what as usize] += 1;
    }

    pub(crate) const fn record_many(&mut self, what: Seen, count: u64) {
        self.0[what as usize] += count;
    }

    pub(crate) const fn record_disk_losses(&mut self, losses: &Losses) {
        self.record_many(Seen::SectorsLost, losses.sectors_lost);
        self.record_many(Seen::SectorsKept, losses.sectors_kept);
        self.record_many(Seen::SectorsOlder, losses.sectors_older);
        self.record_many(Seen::NamesLost, losses.names_lost);
        self.record_many(Seen::PowerInWrite, losses.cut_short);
        self.record_many(Seen::SyncFailed, losses.syncs_failed);
        self.record_many(Seen::WriteFailed, losses.writes_failed);
        self.record_many(Seen::DiskFull, losses.writes_refused);
    }

    /// Returns how often `what` occurred.
    pub const fn of(&self, what: Seen) -> u64 {
        self.0[what as usize]
    }

    /// Adds the counts from another simulation.
    pub fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(count, more)| *count += more);
    }

    /// Returns the event kinds that never occurred.
    pub fn missing(&self) -> Vec<Seen> {
        Seen::ALL.iter().copied().filter(|what| self.of(*what) == 0).collect()
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for what in Seen::ALL {
            writeln!(f, "{:>12} {}", self.of(*what), what.text())?;
        }
        Ok(())
    }
}
