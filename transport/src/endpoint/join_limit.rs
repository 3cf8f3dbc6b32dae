//! Rate limit for join attempts.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

/// A token bucket of join attempts per address: a burst of ten, then one per minute.
#[derive(Debug, Default)]
pub(super) struct JoinRateLimiter {
    /// The time at which each address's token bucket is full again. Every join attempt postpones it by
    /// [`REFILL_INTERVAL`].
    bucket_full_at: HashMap<IpAddr, Instant>,
}

impl JoinRateLimiter {
    /// Returns whether `address` may attempt to join now, and if so counts the attempt.
    pub(super) fn allow_attempt(&mut self, address: IpAddr, now: Instant) -> bool {
        let (buckets, address) = (&mut self.bucket_full_at, rate_limit_key(address));
        if buckets.len() >= TRACKED_ADDRESSES_MAX && !buckets.contains_key(&address) {
            buckets.retain(|_, full_at| *full_at > now);
            if buckets.len() >= TRACKED_ADDRESSES_MAX {
                return false;
            }
        }
        let full_at = buckets.get(&address).map_or(now, |full_at| now.max(*full_at)) + REFILL_INTERVAL;
        let is_allowed = full_at <= now + JOIN_BURST_MAX * REFILL_INTERVAL;
        if is_allowed {
            buckets.insert(address, full_at);
        }
        is_allowed
    }
}

/// Returns the key under which an address is limited. IPv6 addresses are grouped by /64, since one host can use all of
/// it.
fn rate_limit_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        ipv4 => ipv4,
    }
}

/// Number of join attempts that one address may make before it must wait.
const JOIN_BURST_MAX: u32 = 10;

/// Time after which an address regains one join attempt.
const REFILL_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of tracked addresses. At this limit, new addresses are refused until some buckets have refilled.
const TRACKED_ADDRESSES_MAX: usize = 4_096;

#[cfg(test)]
mod tests {
    use super::*;

    fn address(n: u32) -> IpAddr {
        IpAddr::from(n.to_be_bytes())
    }

    #[test]
    fn allows_a_burst_of_ten_then_one_per_minute() {
        let (mut limit, start) = (JoinRateLimiter::default(), Instant::now());
        let admitted = |limit: &mut JoinRateLimiter, now| {
            (0..100).filter(|_| limit.allow_attempt(address(1), now)).count()
        };
        assert_eq!(admitted(&mut limit, start), 10);
        assert_eq!(admitted(&mut limit, start + REFILL_INTERVAL - Duration::from_secs(1)), 0);
        assert_eq!(admitted(&mut limit, start + REFILL_INTERVAL), 1);
        assert_eq!(admitted(&mut limit, start + 4 * REFILL_INTERVAL), 3);
        assert_eq!(admitted(&mut limit, start + 1000 * REFILL_INTERVAL), 10);
        assert!(limit.allow_attempt(address(2), start));
    }

    #[test]
    fn addresses_of_one_ipv6_network_count_together() {
        let (mut limit, now) = (JoinRateLimiter::default(), Instant::now());
        let host = |last| IpAddr::V6(Ipv6Addr::new(0xfd00, 1, 2, 3, 0, 0, 0, last));
        assert_eq!((0..100).filter(|last| limit.allow_attempt(host(*last), now)).count(), 10);
    }

    #[test]
    fn tracked_addresses_are_bounded_and_expire() {
        let (mut limit, now) = (JoinRateLimiter::default(), Instant::now());
        let admitted = (0..10_000).filter(|n| limit.allow_attempt(address(*n), now)).count();
        assert_eq!(admitted, TRACKED_ADDRESSES_MAX);
        assert!(limit.allow_attempt(address(20_000), now + REFILL_INTERVAL));
        assert_eq!(limit.bucket_full_at.len(), 1);
    }
}
