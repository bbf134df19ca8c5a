//! Shares a bounded number of slots, such as connections, fairly among owners. One busy owner
//! cannot crowd out the others.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use tokio::time::Instant;

/// A bounded collection of items with owners, which evicts from the owner that has the most items.
#[derive(Debug)]
pub struct FairSlots<K, T> {
    max: usize,
    grace: Duration,
    held: VecDeque<(K, Instant, T)>,
}

impl<K: Ord, T> FairSlots<K, T> {
    /// Creates a collection of at most `max` items.
    ///
    /// An item younger than `grace` is never evicted for a new item of the same owner. Otherwise,
    /// with a steady stream of new connections, each would be evicted before it could finish.
    pub const fn new(max: usize, grace: Duration) -> Self {
        Self { max, grace, held: VecDeque::new() }
    }

    /// Adds an item. If the collection overflows, returns the evicted item: the oldest item of the
    /// largest owner, or the new item itself.
    pub fn push(&mut self, owner: K, item: T) -> Option<T> {
        let now = Instant::now();
        self.held.push_back((owner, now, item));
        if self.held.len() <= self.max {
            return None;
        }
        let mut counts = BTreeMap::new();
        for (owner, ..) in &self.held {
            *counts.entry(owner).or_insert(0_usize) += 1;
        }
        let (most, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        let at = self.held.iter().position(|(owner, ..)| owner == most)?;
        let newest = self.held.len() - 1;
        let is_in_grace = now.duration_since(self.held[at].1) < self.grace;
        let at = if is_in_grace && self.held[newest].0 == *most { newest } else { at };
        self.held.remove(at).map(|(.., item)| item)
    }

    /// Keeps only the items for which `keep` returns true.
    pub fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.held.retain(|(.., item)| keep(item));
    }
}

/// Returns the owner key for an IP address. IPv6 addresses are grouped by /64 prefix, because one
/// host can use its whole prefix.
pub fn address_block(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => {
            let [a, b, c, d, ..] = v6.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
        v4 @ IpAddr::V4(_) => v4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TURN: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn the_largest_owner_is_evicted_after_the_grace_period() {
        let mut crowd = FairSlots::new(4, TURN);
        for (address, item, goes) in [
            ("10.0.0.1", 1, None),
            // These two addresses are in the same /64, so they count as one owner.
            ("2001:db8::1", 2, None),
            ("2001:db8::2", 3, None),
            ("::ffff:10.0.0.2", 4, None),
            ("10.0.0.3", 5, Some(2)),
            ("10.0.0.2", 6, Some(6)),
        ] {
            let address = address_block(address.parse().unwrap());
            assert_eq!(crowd.push(address, item), goes, "{item}");
        }
        tokio::time::advance(TURN).await;
        let address = address_block("10.0.0.2".parse().unwrap());
        assert_eq!(crowd.push(address, 7), Some(4));
        crowd.retain(|item| *item != 1);
        assert_eq!(crowd.push(address, 8), None);
    }
}
