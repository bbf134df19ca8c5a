//! Election timing: an adaptive election timeout, and a fast election after the leader's process
//! exits.
//!
//! On overloaded machines or disks every message is late. With a short timeout, the cluster would
//! hold elections forever, and no leader would last long enough to commit. A replica therefore
//! lengthens its election timeout after repeatedly timing out on replicas that were in fact alive.
//!
//! The heartbeat interval does not change, so replicas need not agree on the timeout. A replica
//! with a long timeout does not vote against a leader that it can still hear, and a replica with a
//! short timeout adapts in turn.
//!
//! Safety does not depend on the election timeout. Every read barrier checks with a quorum, and
//! each new leader restarts the timers of agents' leases. Raft also uses the timeout to abort a
//! leadership transfer, so this module limits transfers separately.

use raft::eraftpb::Message;
use raft::{INVALID_ID, StateRole};

use super::leader_eligibility::Candidacy;
use super::{ELECTION_TICKS, HEARTBEAT_TICKS, Node, TICK_MS};

/// Multipliers for the election timeout, indexed by the number of recent false timeouts (timeouts
/// although the other replicas were alive). The minimum timeout thus ranges from 0.25 to 4 seconds.
/// The first entries are 1, because the real failure of one or two leaders also causes a few
/// timeouts.
const STRETCHES: [u64; 8] = [1, 1, 1, 1, 2, 4, 8, 16];

/// While the election timeout has its normal length, the count of false timeouts drops by one after
/// this long with a leader. The period is short, so that occasional real leader failures do not
/// accumulate.
const FORGOTTEN_SOON_TICKS: u64 = 5_000 / TICK_MS;

/// While the election timeout is lengthened, the count of false timeouts drops by one after this
/// long with a leader. The period is long, because the longer timeout may be the only reason that
/// the leader lasts.
const FORGOTTEN_LATE_TICKS: u64 = 30_000 / TICK_MS;

/// Delay before the first candidate campaigns after the leader's process exits, so that the other
/// replicas notice the exit too. Each further candidate waits `EXIT_STAGGER_TICKS` longer.
const EXIT_DELAY_TICKS: usize = 2;
const EXIT_STAGGER_TICKS: usize = 3;

/// Maximum duration of a leadership transfer, during which Raft accepts no proposals.
const OFFER_TICKS_MAX: u64 = 1_000 / TICK_MS;

/// The state of the adaptive election timeout.
#[derive(Debug, Default)]
pub(super) struct ElectionBackoff {
    /// The number of recent false timeouts: election timeouts that expired although other replicas
    /// were reachable.
    false_timeouts: usize,
    /// The tick of the last timeout.
    last: u64,
    /// Consecutive ticks with a leader since the last timeout or decay.
    led: u64,
    /// Number of ticks for which the current leadership transfer has been running.
    offered: u64,
    /// The term and tick of this replica's first campaign since it last had a leader.
    first_campaign: Option<(u64, u64)>,
}

impl ElectionBackoff {
    /// Returns the current multiplier for the election timeout.
    pub(super) fn stretch(&self) -> u64 {
        STRETCHES[self.false_timeouts.min(STRETCHES.len() - 1)]
    }

    /// Advances by one tick. `led` is true if a leader is known.
    fn pass(&mut self, led: bool) {
        self.led = if led { self.led + 1 } else { 0 };
        self.first_campaign = self.first_campaign.filter(|_| !led);
        let forgotten =
            if self.stretch() == 1 { FORGOTTEN_SOON_TICKS } else { FORGOTTEN_LATE_TICKS };
        if self.led >= forgotten {
            self.led = 0;
            self.false_timeouts = self.false_timeouts.saturating_sub(1);
        }
    }

    /// Records an election timeout at `tick`. `was_false` is true if other replicas were in fact
    /// reachable.
    fn record_timeout(&mut self, tick: u64, was_false: bool) {
        (self.last, self.led) = (tick, 0);
        if was_false {
            self.false_timeouts = (self.false_timeouts + 1).min(STRETCHES.len() - 1);
        }
    }
}

impl Node {
    /// Advances the node by one tick.
    pub(crate) fn tick(&mut self) {
        self.ticks += 1;
        if self.tick_startup_check() {
            return;
        }
        self.note_acknowledged();
        self.remind();
        self.pass_time();
        let raft = &mut self.raw.raft;
        // A candidate resets its election timer, so also check whether a leader is known.
        let leaderless = raft.leader_id == INVALID_ID || raft.election_elapsed > ELECTION_TICKS;
        let stand = self.bars.candidacy(leaderless);
        match if self.startup_check.is_pending() { Candidacy::HoldBack } else { stand } {
            Candidacy::HoldBack if raft.state != StateRole::Leader => {
                // Keep the election timer above the minimum timeout, so that this replica grants
                // votes, but below its own randomized timeout, so that it does not campaign.
                raft.set_randomized_election_timeout(2 * ELECTION_TICKS - 1);
                raft.election_elapsed = raft.election_elapsed.min(ELECTION_TICKS + 1);
            }
            Candidacy::Staggered => {
                let turn = raft.id % (ELECTION_TICKS as u64 - 2);
                raft.set_randomized_election_timeout(ELECTION_TICKS + 2 + turn as usize);
            }
            Candidacy::HoldBack | Candidacy::Allowed => (),
        }
    }

    /// Passes the tick to Raft. While the timeout is stretched, most ticks only trigger heartbeats.
    fn pass_time(&mut self) {
        let raft = &mut self.raw.raft;
        let (leads, led) = (raft.state == StateRole::Leader, raft.leader_id != INVALID_ID);
        let offers = raft.lead_transferee.is_some();
        self.election_backoff.offered = if offers { self.election_backoff.offered + 1 } else { 0 };
        if self.election_backoff.offered > OFFER_TICKS_MAX {
            raft.abort_leader_transfer();
        }
        self.election_backoff.pass(led);
        if !self.ticks.is_multiple_of(self.election_backoff.stretch()) {
            if leads && self.ticks.is_multiple_of(HEARTBEAT_TICKS as u64) {
                self.raw.ping();
            }
            return;
        }
        let stands = self.raw.tick();
        let gave_up = if leads { self.raw.raft.state != StateRole::Leader } else { stands };
        if !gave_up {
            return;
        }
        let term = self.raw.raft.term;
        if !leads && self.election_backoff.first_campaign.is_none_or(|(stood, _)| stood != term) {
            self.election_backoff.first_campaign = Some((term, self.ticks));
        }
        // The timeout was false if other replicas sent messages since the last one. One sender is
        // enough if a leader existed. Without a leader, a quorum must be reachable, or a longer
        // timeout would not help.
        let others =
            self.last_heard.values().filter(|at| **at > self.election_backoff.last).count();
        let enough = if led { 1 } else { (self.membership().voters.len() / 2).max(1) };
        let before = self.election_backoff.stretch();
        self.election_backoff.record_timeout(self.ticks, others >= enough);
        let stretch = self.election_backoff.stretch();
        if stretch > before {
            let timeout_ms = ELECTION_TICKS as u64 * TICK_MS * stretch;
            tracing::warn!(
                timeout_ms,
                "elections keep failing although other coordinators are reachable, because a \
                 machine or disk is too slow to respond; increasing the election timeout"
            );
        }
    }

    /// Handles a report that a member's process has exited.
    ///
    /// If that member was the leader, the election starts early: first on the voter with the lowest
    /// ID, then on the others in turn. The election follows the normal rules, so a false report has
    /// no effect while the other replicas still hear from the leader.
    pub(crate) fn member_exited(&mut self, member: u64) {
        let voters = self.membership().voters;
        let must_not_lead = self.bars.any() || self.startup_check.is_pending();
        let raft = &mut self.raw.raft;
        let is_led = raft.leader_id == member && raft.state == StateRole::Follower;
        // The report is repeated after every failed connection attempt, so handle only the first.
        if !is_led || raft.election_elapsed >= ELECTION_TICKS {
            return;
        }
        if must_not_lead {
            // This replica does not campaign, but grants votes immediately.
            raft.set_randomized_election_timeout(2 * ELECTION_TICKS - 1);
            raft.election_elapsed = ELECTION_TICKS;
            return;
        }
        let before = voters.iter().filter(|id| **id != member && **id < raft.id).count();
        let wait = (EXIT_DELAY_TICKS + before * EXIT_STAGGER_TICKS).min(ELECTION_TICKS - 1);
        raft.set_randomized_election_timeout(ELECTION_TICKS + wait);
        raft.election_elapsed = ELECTION_TICKS;
    }

    /// Whether this replica should ignore a pre-vote request because its own concurrent campaign
    /// takes precedence. On a slow network, two candidates would otherwise grant each other's
    /// pre-votes, vote for themselves, and split the election.
    ///
    /// Ignoring a request is safe, because the network could also drop it. It cannot block
    /// elections either:
    ///
    /// - Only the replica with the lower ID ignores the other.
    /// - A replica whose log is behind always responds.
    /// - A replica always responds from its second campaign on.
    pub(super) fn outranks_candidate(&self, asks: &Message) -> bool {
        let (raft, timeout) =
            (&self.raw.raft, ELECTION_TICKS as u64 * self.election_backoff.stretch());
        let is_first_try = |(term, tick)| term == raft.term && self.ticks < tick + timeout;
        raft.state == StateRole::PreCandidate
            && (raft.id < asks.from && asks.term == raft.term + 1)
            && (asks.log_term, asks.index)
                <= (raft.raft_log.last_term(), raft.raft_log.last_index())
            && self.election_backoff.first_campaign.is_some_and(is_first_try)
    }

    /// Whether the member sent a message within the last election timeout. Raft's own activity
    /// flags are unsuitable, because each quorum check resets them.
    pub(super) fn is_recently_active(&self, id: u64) -> bool {
        let timeout = ELECTION_TICKS as u64 * self.election_backoff.stretch();
        self.last_heard.get(&id).is_some_and(|at| self.ticks <= at + timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn false_timeouts_stretch_the_timeout_and_decay_slowly() {
        // Leaders fail occasionally, with stable periods in between.
        check("1 wait=250 led=6 1 wait=250 led=6 1 led=6 1 led=6 1 led=6 1 wait=250");
        // Leaders fail in quick succession, each with a failed election.
        check("4 wait=500 led=31 wait=250");
        check("3 wait=250 1 wait=500 1 wait=1000 1 wait=2000 1 wait=4000 9 wait=4000");
        check("9 led=29 wait=4000 led=2 wait=2000 led=30 wait=1000 led=60 wait=250");
        // Short terms do not reduce the timeout.
        check("9 led=20 1 led=20 1 led=20 1 wait=4000");
        // Timeouts while the other replicas are unreachable do not count.
        check("gone=9 wait=250");
    }

    /// Runs a script of space-separated steps:
    ///
    /// - `4`: four false timeouts
    /// - `gone=4`: four timeouts while the other replicas are unreachable
    /// - `led=4`: four seconds with a leader
    /// - `wait=250`: asserts that the minimum election timeout is 250 ms
    fn check(story: &str) {
        let (mut patience, mut tick) = (ElectionBackoff::default(), 0);
        for word in story.split(' ') {
            let (what, number) = word.split_once('=').unwrap_or(("vain", word));
            let number: u64 = number.parse().expect("a number");
            match what {
                "led" => (0..number * 1_000 / TICK_MS).for_each(|_| patience.pass(true)),
                "wait" => {
                    let wait = ELECTION_TICKS as u64 * TICK_MS * patience.stretch();
                    assert_eq!(wait, number, "{story}");
                }
                _ => (0..number).for_each(|_| {
                    tick += 10;
                    patience.record_timeout(tick, what == "vain");
                }),
            }
        }
    }
}
