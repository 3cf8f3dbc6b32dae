//! Rate limit for join attempts.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

/// A token bucket of join attempts per address: a burst of ten, then one per minute.
#[derive(Debug, Default)]
pub(super) struct JoinLimit {
    by_address: HashMap<IpAddr, AttemptBucket>,
}

#[derive(Debug)]
struct AttemptBucket {
    remaining: u32,
    /// Time of the last refill.
    last_refill: Instant,
}

impl JoinLimit {
    /// Returns whether `address` may make an attempt now, and if so counts it.
    pub(super) fn admit(&mut self, address: IpAddr, now: Instant) -> bool {
        let address = network(address);
        if self.by_address.len() >= ADDRESSES_MAX && !self.by_address.contains_key(&address) {
            self.by_address.retain(|_, attempts| !attempts.refill(now));
            if self.by_address.len() >= ADDRESSES_MAX {
                return false;
            }
        }
        let attempts = self
            .by_address
            .entry(address)
            .or_insert(AttemptBucket { remaining: BURST_ATTEMPTS, last_refill: now });
        attempts.refill(now);
        let admitted = attempts.remaining > 0;
        attempts.remaining = attempts.remaining.saturating_sub(1);
        admitted
    }
}

impl AttemptBucket {
    /// Refills the bucket according to the elapsed time. Returns true if it is full.
    fn refill(&mut self, now: Instant) -> bool {
        while self.remaining < BURST_ATTEMPTS
            && now.saturating_duration_since(self.last_refill) >= REFILL_INTERVAL
        {
            self.remaining += 1;
            self.last_refill += REFILL_INTERVAL;
        }
        if self.remaining == BURST_ATTEMPTS {
            self.last_refill = now;
        }
        self.remaining == BURST_ATTEMPTS
    }
}

/// Returns the key under which an address is limited. IPv6 addresses are grouped by /64, since one host can use all of
/// it.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => IpAddr::V4(address),
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
    }
}

/// Number of attempts that one address may make before it must wait.
const BURST_ATTEMPTS: u32 = 10;

/// Time it takes to regain one attempt.
const REFILL_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of tracked addresses. At this limit, new addresses are refused until some buckets have refilled.
const ADDRESSES_MAX: usize = 4_096;

#[cfg(test)]
mod tests {
    use super::*;

    fn address(n: u32) -> IpAddr {
        IpAddr::from(n.to_be_bytes())
    }

    #[test]
    fn allows_a_burst_of_ten_then_one_per_minute() {
        let (mut limit, start) = (JoinLimit::default(), Instant::now());
        let admitted = |limit: &mut JoinLimit, now| (0..100).filter(|_| limit.admit(address(1), now)).count();
        assert_eq!(admitted(&mut limit, start), 10);
        assert_eq!(admitted(&mut limit, start + REFILL_INTERVAL - Duration::from_secs(1)), 0);
        assert_eq!(admitted(&mut limit, start + REFILL_INTERVAL), 1);
        assert_eq!(admitted(&mut limit, start + 4 * REFILL_INTERVAL), 3);
        assert_eq!(admitted(&mut limit, start + 1000 * REFILL_INTERVAL), 10);
        assert!(limit.admit(address(2), start));
    }

    #[test]
    fn addresses_of_one_ipv6_network_count_together() {
        let (mut limit, now) = (JoinLimit::default(), Instant::now());
        let host = |last| IpAddr::V6(Ipv6Addr::new(0xfd00, 1, 2, 3, 0, 0, 0, last));
        assert_eq!((0..100).filter(|last| limit.admit(host(*last), now)).count(), 10);
    }

    #[test]
    fn tracked_addresses_are_bounded_and_expire() {
        let (mut limit, now) = (JoinLimit::default(), Instant::now());
        let admitted = (0..10_000).filter(|n| limit.admit(address(*n), now)).count();
        assert_eq!(admitted, ADDRESSES_MAX);
        assert!(limit.admit(address(20_000), now + REFILL_INTERVAL));
        assert_eq!(limit.by_address.len(), 1);
    }
}
