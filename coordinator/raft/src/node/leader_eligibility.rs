//! Conditions that bar a replica from leading, and their effect on elections and leadership
//! transfers.

use std::cmp::Ordering::{Equal, Greater, Less};

use super::TICK_MS;

/// How long a replica with a disk or object store problem stays out of elections while no leader
/// exists. After that, an impaired leader is better than none.
const LEADERLESS_TICKS_MAX: u64 = 2_000 / TICK_MS;

/// How long a replica with a skewed clock stays out of elections while no leader exists. If it is
/// elected, it does not advance the log's time, and transfers leadership as soon as possible.
const CLOCKLESS_TICKS_MAX: u64 = 10_000 / TICK_MS;

/// Backoff after a barred leader has offered leadership to every voter without success. Raft
/// accepts no proposals during a transfer.
const REFUSED_TICKS: u64 = 8_000 / TICK_MS;

/// A reason why a replica should not be the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeadershipBar {
    /// The clock is far from the other replicas' clocks, so it must not timestamp entries.
    Clock,
    /// The disk is nearly full.
    Disk,
    /// This replica cannot use the object store, but another replica can.
    Origin,
}

/// Whether a replica may start an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Candidacy {
    /// The normal election timeout applies.
    Allowed,
    /// The replica must not start an election yet.
    HoldBack,
    /// The wait has just ended. Stagger the election timeout, because other replicas may have
    /// waited equally long.
    Staggered,
}

/// The conditions that currently bar this replica from leading, and the related timers.
#[derive(Debug, Default)]
pub(super) struct LeadershipBars {
    clock: bool,
    disk: bool,
    origin: bool,
    /// Consecutive ticks without a leader.
    leaderless: u64,
    /// The replica to which leadership was last offered.
    offered: Option<u64>,
    /// The earliest tick for the next offer.
    next_offer: u64,
}

impl LeadershipBars {
    pub(super) const fn set(&mut self, why: LeadershipBar, barred: bool) {
        match why {
            LeadershipBar::Clock => self.clock = barred,
            LeadershipBar::Disk => self.disk = barred,
            LeadershipBar::Origin => self.origin = barred,
        }
    }

    pub(super) const fn any(&self) -> bool {
        self.clock || self.disk || self.origin
    }

    /// Whether the clock is barred from timestamping entries.
    pub(super) const fn clock(&self) -> bool {
        self.clock
    }

    /// Decides whether the replica may start an election. Call this once per tick.
    pub(super) fn candidacy(&mut self, leaderless: bool) -> Candidacy {
        self.leaderless = if leaderless { self.leaderless + 1 } else { 0 };
        let wait_ticks = match (self.clock, self.disk || self.origin) {
            (true, _) => CLOCKLESS_TICKS_MAX,
            (false, true) => LEADERLESS_TICKS_MAX,
            (false, false) => return Candidacy::Allowed,
        };
        match self.leaderless.cmp(&wait_ticks) {
            Less => Candidacy::HoldBack,
            Equal => Candidacy::Staggered,
            Greater => Candidacy::Allowed,
        }
    }

    /// Chooses the next target for a leadership transfer, in round-robin order.
    pub(super) fn next_transfer_target(&mut self, others: &[u64], tick: u64) -> Option<u64> {
        if tick < self.next_offer || others.is_empty() {
            return None;
        }
        let last = self.offered.and_then(|last| others.iter().position(|id| *id == last));
        let next = last.map_or(0, |last| (last + 1) % others.len());
        if next + 1 == others.len() {
            self.next_offer = tick + REFUSED_TICKS;
        }
        self.offered = others.get(next).copied();
        self.offered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn barred_replica_campaigns_after_a_leaderless_timeout() {
        let wait_ticks = |why| {
            let mut bars = LeadershipBars::default();
            bars.set(why, true);
            let asked: Vec<_> = (0..1_000).map(|_| bars.candidacy(true)).collect();
            let wait_ticks =
                asked.iter().take_while(|stand| **stand == Candidacy::HoldBack).count();
            assert_eq!(asked[wait_ticks], Candidacy::Staggered);
            assert!(asked[wait_ticks + 1..].iter().all(|stand| *stand == Candidacy::Allowed));
            wait_ticks as u64 + 1
        };
        assert_eq!(wait_ticks(LeadershipBar::Disk), LEADERLESS_TICKS_MAX);
        assert_eq!(wait_ticks(LeadershipBar::Clock), CLOCKLESS_TICKS_MAX);
        let mut bars = LeadershipBars::default();
        bars.set(LeadershipBar::Disk, true);
        let mut led = (0..10 * LEADERLESS_TICKS_MAX).map(|_| bars.candidacy(false));
        assert!(led.all(|stand| stand == Candidacy::HoldBack), "somebody leads");
        // Clearing one bar leaves the other in effect.
        bars.set(LeadershipBar::Clock, false);
        assert_eq!(bars.candidacy(true), Candidacy::HoldBack);
        bars.set(LeadershipBar::Disk, false);
        assert!(!bars.any() && bars.candidacy(true) == Candidacy::Allowed);
    }

    #[test]
    fn leadership_is_offered_to_all_in_turn_and_then_kept_for_a_while() {
        let mut bars = LeadershipBars::default();
        let offers = |bars: &mut LeadershipBars, ids: &[u64], ticks: std::ops::Range<u64>| {
            ticks
                .filter_map(|tick| Some((tick, bars.next_transfer_target(ids, tick)?)))
                .collect::<Vec<_>>()
        };
        let round = |at| vec![(at, 3), (at + 1, 1), (at + 2, 2)];
        let second = 2 + REFUSED_TICKS;
        assert_eq!(offers(&mut bars, &[3, 1, 2], 0..second), round(0));
        assert_eq!(offers(&mut bars, &[3, 1, 2], second..2 * REFUSED_TICKS), round(second));
        let third = second + 2 + REFUSED_TICKS;
        assert_eq!(offers(&mut bars, &[1], third..third + 2), [(third, 1)]);
        assert_eq!(bars.next_transfer_target(&[], u64::MAX), None);
    }
}
