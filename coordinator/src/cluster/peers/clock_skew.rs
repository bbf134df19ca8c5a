//! Estimates clock skew between replicas from pings, and decides whose clock is too far off to
//! timestamp log entries. All functions are pure.

use std::collections::{BTreeMap, BTreeSet};

/// Maximum allowed difference between a replica's clock and the cluster's median.
pub(crate) const CLOCK_OFF_MS_MAX: i64 = 1_000;

/// Pings with a longer round trip are too imprecise for measuring clock skew.
pub(crate) const ROUND_TRIP_MS_MAX: u64 = 500;

/// Estimates how far a peer's clock is ahead of the local clock, or returns `None` if the ping was
/// too slow. The estimate assumes that the peer read its clock at the midpoint, so its error is at
/// most half the round trip.
pub(crate) fn ahead_ms(sent_ms: u64, peer_ms: u64, received_ms: u64) -> Option<i64> {
    // The local clock may have been set back during the ping.
    let round_trip = received_ms.checked_sub(sent_ms)?;
    if round_trip > ROUND_TRIP_MS_MAX {
        return None;
    }
    let here = i64::try_from(sent_ms + round_trip / 2).ok()?;
    i64::try_from(peer_ms).ok()?.checked_sub(here)
}

/// Returns the replicas, possibly including `me`, whose clock is too far from the median.
/// `ahead_ms` holds each peer's offset from the local clock.
pub(crate) fn skewed_replicas(me: u64, ahead_ms: &BTreeMap<u64, i64>) -> BTreeSet<u64> {
    let mut clocks = ahead_ms.clone();
    clocks.insert(me, 0);
    let off = |(id, clock): (&u64, &i64)| is_off(*clock, clocks.values()).then_some(*id);
    clocks.iter().filter_map(off).collect()
}

/// Whether `clock` is too far from the median. With an even number of clocks, the nearer of the two
/// middle values is used, so a single peer cannot outvote this clock.
fn is_off<'a>(clock: i64, all: impl Iterator<Item = &'a i64>) -> bool {
    let mut all: Vec<i64> = all.map(|other| other.saturating_sub(clock)).collect();
    all.sort_unstable();
    let middle = match all.len() % 2 {
        1 => all[all.len() / 2],
        _ => nearer(all[all.len() / 2 - 1], all[all.len() / 2]),
    };
    middle.saturating_abs() > CLOCK_OFF_MS_MAX
}

fn nearer(a: i64, b: i64) -> i64 {
    if a.saturating_abs() <= b.saturating_abs() { a } else { b }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_is_skewed_if_far_from_the_median() {
        check(&[], &[]);
        check(&[999_999], &[]);
        check(&[0, 999_999], &[3]);
        check(&[999_999, 999_999], &[1]);
        check(&[-999_999, -999_999], &[1]);
        check(&[-999_999, 999_999], &[2, 3]);
        check(&[1_001, 1_001], &[1]);
        check(&[1_000, 1_000], &[]);
        check(&[1_001, 1_001, 0], &[]);
        check(&[5_000, 5_000, 5_000], &[1]);
        check(&[5_000, 5_000, 0, 0], &[2, 3]);
        check(&[i64::MIN, i64::MIN], &[1]);
    }

    #[test]
    fn slow_pings_do_not_measure_skew() {
        assert_eq!(ahead_ms(1_000, 1_010, 1_020), Some(0));
        assert_eq!(ahead_ms(1_000, 5_010, 1_020), Some(4_000));
        assert_eq!(ahead_ms(5_000, 1_010, 5_020), Some(-4_000));
        assert_eq!(ahead_ms(1_000, 1_010, 1_600), None);
        assert_eq!(ahead_ms(1_000, 1_010, 900), None);
        assert_eq!(ahead_ms(0, u64::MAX, 0), None);
    }

    /// The local replica has ID 1, and the peers have IDs from 2 upwards.
    fn check(ahead_ms: &[i64], want: &[u64]) {
        let ahead = (2..).zip(ahead_ms.iter().copied()).collect();
        assert_eq!(skewed_replicas(1, &ahead), want.iter().copied().collect(), "{ahead_ms:?}");
    }
}
