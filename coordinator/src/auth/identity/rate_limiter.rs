//! Rate-limits failed join attempts by source address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use steading_proto::address_block;
use tokio::time::Instant;

/// Number of failures allowed per address within [`WINDOW`]. Further attempts are rejected without
/// being checked.
const FAILURES_MAX: u32 = 10;
const WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of tracked addresses; an IPv6 network counts as one address. When the table is
/// full, untracked addresses are still allowed, because tokens cannot be guessed and legitimate
/// callers must not be locked out.
const ADDRESSES_MAX: usize = 4_096;

/// Counts recent failures for each address, to slow down token guessing.
#[derive(Debug, Default)]
pub(super) struct FailureLimiter(Mutex<BTreeMap<IpAddr, (Instant, u32)>>);

impl FailureLimiter {
    /// Whether `address` is below the failure limit.
    pub(super) fn may_try(&self, address: IpAddr) -> bool {
        let mut failed = self.0.lock();
        if failed.len() >= ADDRESSES_MAX {
            failed.retain(|_, (since, _)| since.elapsed() < WINDOW);
        }
        let known = failed.get(&address_block(address));
        known.is_none_or(|(since, failures)| since.elapsed() >= WINDOW || *failures < FAILURES_MAX)
    }

    /// Records a failed attempt from `address`.
    pub(super) fn record_failure(&self, address: IpAddr) {
        let mut failed = self.0.lock();
        let address = address_block(address);
        if failed.len() >= ADDRESSES_MAX && !failed.contains_key(&address) {
            return;
        }
        let entry = failed.entry(address).or_insert_with(|| (Instant::now(), 0));
        if entry.0.elapsed() >= WINDOW {
            *entry = (Instant::now(), 0);
        }
        entry.1 += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn address_is_blocked_after_too_many_failures() {
        let limiter = FailureLimiter::default();
        let [one, other] = [1, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        for _ in 0..FAILURES_MAX {
            assert!(limiter.may_try(one));
            limiter.record_failure(one);
        }
        assert!(!limiter.may_try(one));
        assert!(limiter.may_try(other));
        tokio::time::advance(WINDOW).await;
        assert!(limiter.may_try(one));
        limiter.record_failure(one);
        assert!(limiter.may_try(one));
    }

    #[test]
    fn failures_from_many_addresses_do_not_block_others() {
        let v6 = |bits: u128| IpAddr::from(std::net::Ipv6Addr::from(bits));
        let limiter = FailureLimiter::default();
        for number in 0..=ADDRESSES_MAX as u32 {
            limiter.record_failure(v6((0x2001_0db8_0000_0000_u128 + u128::from(number)) << 64));
        }
        assert!(limiter.may_try(IpAddr::from([10, 0, 0, 1])));
        // All addresses of one IPv6 network share a counter.
        let of_network = |host: u128| v6((0x2001_0db8_ffff_0000_u128 << 64) + host);
        let limiter = FailureLimiter::default();
        for host in 0..u128::from(FAILURES_MAX) {
            assert!(limiter.may_try(of_network(host)));
            limiter.record_failure(of_network(host));
        }
        assert!(!limiter.may_try(of_network(u128::from(FAILURES_MAX))));
    }
}
