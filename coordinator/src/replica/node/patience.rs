//! How long silence is borne before somebody is taken for gone.
//!
//! Where the machines or their disks are busy with other things everybody is late, and who gives
//! up too soon elects for ever: no leader lasts for long enough to commit anything. So the time of
//! elections passes more slowly for a member that gave up others again and again, and heard of them
//! again. Heartbeats go on as ever, so that members need not agree on it: who is more patient than
//! others helps nobody against a leader that it hears, and who is less so learns.
//!
//! Nothing relies on the election timeout but elections: reads ask the group each time, and
//! leases of agents are counted by the leader, each leader anew. Only an offer of the lead ends with
//! it, and that is bounded here.

use raft::eraftpb::Message;
use raft::{INVALID_ID, StateRole};

use super::bars::Stand;
use super::{ELECTION_TICKS, HEARTBEAT_TICKS, Node, TICK_MS};

/// By how much the time of elections is stretched, by how often others were given up of late: a
/// leader is waited for between a quarter of a second and four, and at most twice as long. The first
/// times are what the end of a leader costs, and of the next one.
const STRETCHES: [u64; 8] = [1, 1, 1, 1, 2, 4, 8, 16];

/// Ticks under one leader after which one of these times is forgotten: soon while leaders are not
/// waited for longer, so that some that die one after another do not add up, …
const FORGOTTEN_SOON_TICKS: u64 = 5_000 / TICK_MS;

/// … and late once they are: it may go well only because they are.
const FORGOTTEN_LATE_TICKS: u64 = 30_000 / TICK_MS;

/// How long who hears first that a leader's process ended waits until the others have heard it, too, and
/// how much longer each one of these, ticks.
const OVER_TICKS: usize = 2;
const OVER_TURN_TICKS: usize = 3;

/// How long the lead is offered to another at most, ticks: nothing is proposed meanwhile.
const OFFER_TICKS_MAX: u64 = 1_000 / TICK_MS;

/// What a member has learnt of how late the others are.
#[derive(Debug, Default)]
pub(super) struct Patience {
    /// How often it gave others up in vain, as far as that counts.
    given_up: usize,
    /// The tick at which it did so last.
    last: u64,
    /// Ticks under one leader since then.
    led: u64,
    /// Ticks for which the lead has been offered.
    offered: u64,
    /// In which term and at which tick it first asked for votes since it had a leader.
    stood: Option<(u64, u64)>,
}

impl Patience {
    /// By how much the time of elections is stretched.
    pub(super) fn stretch(&self) -> u64 {
        STRETCHES[self.given_up.min(STRETCHES.len() - 1)]
    }

    /// One tick, with a leader or without.
    fn pass(&mut self, led: bool) {
        self.led = if led { self.led + 1 } else { 0 };
        self.stood = self.stood.filter(|_| !led);
        let forgotten =
            if self.stretch() == 1 { FORGOTTEN_SOON_TICKS } else { FORGOTTEN_LATE_TICKS };
        if self.led >= forgotten {
            self.led = 0;
            self.given_up = self.given_up.saturating_sub(1);
        }
    }

    /// It gave others up at this tick. `vain`: they were there.
    fn gave_up(&mut self, tick: u64, vain: bool) {
        (self.last, self.led) = (tick, 0);
        if vain {
            self.given_up = (self.given_up + 1).min(STRETCHES.len() - 1);
        }
    }
}

impl Node {
    /// Time passed: one tick.
    pub(crate) fn tick(&mut self) {
        self.ticks += 1;
        if self.listen() {
            return;
        }
        self.note_acknowledged();
        self.remind();
        self.pass_time();
        let raft = &mut self.raw.raft;
        // Who stands for election himself begins to count anew, and has no leader either.
        let leaderless = raft.leader_id == INVALID_ID || raft.election_elapsed > ELECTION_TICKS;
        let stand = self.bars.stand(leaderless);
        match if self.memory.holds_back() { Stand::HoldBack } else { stand } {
            Stand::HoldBack if raft.state != StateRole::Leader => {
                // Patient, but not so that it would refuse others their votes: between the
                // shortest election timeout and its own.
                raft.set_randomized_election_timeout(2 * ELECTION_TICKS - 1);
                raft.election_elapsed = raft.election_elapsed.min(ELECTION_TICKS + 1);
            }
            Stand::NowOrLater => {
                let turn = raft.id % (ELECTION_TICKS as u64 - 2);
                raft.set_randomized_election_timeout(ELECTION_TICKS + 2 + turn as usize);
            }
            Stand::HoldBack | Stand::Freely => (),
        }
    }

    /// Lets Raft know of the tick, or only of its heartbeats.
    fn pass_time(&mut self) {
        let raft = &mut self.raw.raft;
        let (leads, led) = (raft.state == StateRole::Leader, raft.leader_id != INVALID_ID);
        let offers = raft.lead_transferee.is_some();
        self.patience.offered = if offers { self.patience.offered + 1 } else { 0 };
        if self.patience.offered > OFFER_TICKS_MAX {
            raft.abort_leader_transfer();
        }
        self.patience.pass(led);
        if !self.ticks.is_multiple_of(self.patience.stretch()) {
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
        if !leads && self.patience.stood.is_none_or(|(stood, _)| stood != term) {
            self.patience.stood = Some((term, self.ticks));
        }
        // Who had a leader, or was one, gave up those that it had heard until then. Who has none
        // and hears too few needs no patience but the others.
        let others = self.heard.values().filter(|at| **at > self.patience.last).count();
        let enough = if led { 1 } else { (self.membership().voters.len() / 2).max(1) };
        let before = self.patience.stretch();
        self.patience.gave_up(self.ticks, others >= enough);
        let stretch = self.patience.stretch();
        if stretch > before {
            let timeout_ms = ELECTION_TICKS as u64 * TICK_MS * stretch;
            tracing::warn!(
                timeout_ms,
                "elections keep failing although other coordinators are reachable, because a \
                 machine or disk is too slow to respond; increasing the election timeout"
            );
        }
    }

    /// A member's process has ended. If it led, nobody who knows that waits for another word of it: who has
    /// the least number stands at once, the others if that fails. They stand and vote as ever, so who is
    /// wrong changes nothing while the others hear the leader.
    pub(crate) fn is_over(&mut self, member: u64) {
        let voters = self.membership().voters;
        let had_better_not = self.bars.any() || self.memory.holds_back();
        let raft = &mut self.raw.raft;
        let is_led = raft.leader_id == member && raft.state == StateRole::Follower;
        // Said again with each attempt to reach it.
        if !is_led || raft.election_elapsed >= ELECTION_TICKS {
            return;
        }
        if had_better_not {
            // But it votes at once.
            raft.set_randomized_election_timeout(2 * ELECTION_TICKS - 1);
            raft.election_elapsed = ELECTION_TICKS;
            return;
        }
        let before = voters.iter().filter(|id| **id != member && **id < raft.id).count();
        let wait = (OVER_TICKS + before * OVER_TURN_TICKS).min(ELECTION_TICKS - 1);
        raft.set_randomized_election_timeout(ELECTION_TICKS + wait);
        raft.election_elapsed = ELECTION_TICKS;
    }

    /// Whether this member asks for votes itself, and the one who does so at the same time is to give way. Where letters
    /// take long, each would else encourage the other, vote for itself, and the election be lost.
    ///
    /// Attacked. To leave a request unanswered is what a network may do. *Both keep silent*: only the lesser number does.
    /// *It cannot win*, for its log is behind: it answers. *Nor for another reason*: it answers from its second try on.
    pub(super) fn goes_before(&self, asks: &Message) -> bool {
        let (raft, timeout) = (&self.raw.raft, ELECTION_TICKS as u64 * self.patience.stretch());
        let is_first_try = |(term, tick)| term == raft.term && self.ticks < tick + timeout;
        raft.state == StateRole::PreCandidate
            && (raft.id < asks.from && asks.term == raft.term + 1)
            && (asks.log_term, asks.index)
                <= (raft.raft_log.last_term(), raft.raft_log.last_index())
            && self.patience.stood.is_some_and(is_first_try)
    }

    /// Whether it said something within the last election timeout. Raft forgets whom it
    /// heard of whenever it counts them, so that for a moment nobody seems to be there.
    pub(super) fn is_heard(&self, id: u64) -> bool {
        let timeout = ELECTION_TICKS as u64 * self.patience.stretch();
        self.heard.get(&id).is_some_and(|at| self.ticks <= at + timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_gives_others_up_in_vain_becomes_patient_and_forgets_it_slowly() {
        // Leaders that end, each after a while.
        check("1 wait=250 led=6 1 wait=250 led=6 1 led=6 1 led=6 1 led=6 1 wait=250");
        // Soon one after another, with a failed election each.
        check("4 wait=500 led=31 wait=250");
        check("3 wait=250 1 wait=500 1 wait=1000 1 wait=2000 1 wait=4000 9 wait=4000");
        check("9 led=29 wait=4000 led=2 wait=2000 led=30 wait=1000 led=60 wait=250");
        // Terms that do not last change nothing.
        check("9 led=20 1 led=20 1 led=20 1 wait=4000");
        // Nobody was there.
        check("gone=9 wait=250");
    }

    /// `4`: gives others up so many times in vain; `gone=4`: they were gone; `led=4`: has a leader for
    /// so many seconds; `wait=250`: waits for one for at least so many milliseconds now.
    fn check(story: &str) {
        let (mut patience, mut tick) = (Patience::default(), 0);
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
                    patience.gave_up(tick, what == "vain");
                }),
            }
        }
    }
}
