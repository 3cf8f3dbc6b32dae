//! Makes a connection fall back to small packets while its path keeps losing large ones.
//!
//! One lost fragment loses its whole packet, so large packets multiply a path's loss by 13. quinn has no call that lowers
//! the packet size, and lowers it itself only if no large packet arrives at all. The endpoint's socket therefore discards
//! large packets until quinn has noticed, which takes four probe timeouts. quinn tries larger packets again a minute later.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The time until which an endpoint's socket discards packets that need fragments. It applies to all its connections,
/// because the socket cannot tell them apart.
#[derive(Clone, Debug, Default)]
pub(in crate::endpoint) struct LargePacketBan(Arc<Mutex<Option<Instant>>>);

impl LargePacketBan {
    pub(in crate::endpoint) fn is_in_force(&self) -> bool {
        self.0.lock().is_some_and(|until| Instant::now() < until)
    }
}

/// Measures the loss of one connection's large packets.
#[derive(Clone, Debug)]
pub(super) struct LossMeter {
    ban: LargePacketBan,
    /// The end of the ban that this connection has asked for.
    banned_until: Option<Instant>,
    /// The counts since the first of the current run of losses.
    round_trips_with_loss: u32,
    acked_bytes: u64,
    lost_bytes: u64,
}

impl LossMeter {
    pub(super) fn new(ban: LargePacketBan) -> LossMeter {
        LossMeter { ban, banned_until: None, round_trips_with_loss: 0, acked_bytes: 0, lost_bytes: 0 }
    }

    pub(super) fn record_ack(&mut self, bytes: u64) {
        if self.round_trips_with_loss > 0 {
            self.acked_bytes += bytes;
        }
    }

    /// Records a loss, which `is_first` of its round trip or not.
    pub(super) fn record_loss(&mut self, now: Instant, bytes: u64, is_first: bool) {
        self.lost_bytes += bytes;
        self.round_trips_with_loss += u32::from(is_first);
        self.banned_until = self.banned_until.filter(|until| now < *until);
        if self.round_trips_with_loss == LOSSY_ROUND_TRIPS {
            if self.lost_bytes * 100 > (self.acked_bytes + self.lost_bytes) * LOSS_PERCENT_MAX {
                self.banned_until.get_or_insert(now + BAN_DURATION_MAX);
            }
            self.clear_counts();
        }
        // Another connection may have lifted the ban.
        if self.banned_until.is_some() {
            *self.ban.0.lock() = self.banned_until;
        }
    }

    /// Records that the connection has fallen back to small packets.
    pub(super) fn record_fallback(&mut self) {
        if self.banned_until.take().is_some() {
            *self.ban.0.lock() = None;
        }
        self.clear_counts();
    }

    fn clear_counts(&mut self) {
        (self.round_trips_with_loss, self.acked_bytes, self.lost_bytes) = (0, 0, 0);
    }
}

/// Number of round trips with a loss over which the loss is measured. A single overrun of a buffer loses many packets,
/// but is no reason to spend more CPU time for a minute.
const LOSSY_ROUND_TRIPS: u32 = 8;

/// The highest loss of large packets that is tolerated. It corresponds to 0.5 % of the datagrams.
const LOSS_PERCENT_MAX: u64 = 6;

/// Limits a ban whose connection has ended or has nothing large left to send.
const BAN_DURATION_MAX: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    fn is_banned_after(acked_per_loss: u64, round_trips: u32, losses_in_each: u32) -> bool {
        let mut meter = LossMeter::new(LargePacketBan::default());
        for _ in 0..round_trips {
            for loss in 0..losses_in_each {
                meter.record_loss(Instant::now(), 1, loss == 0);
                meter.record_ack(acked_per_loss);
            }
        }
        let is_banned = meter.ban.is_in_force();
        meter.record_fallback();
        assert!(!meter.ban.is_in_force());
        is_banned
    }

    #[test]
    fn only_high_loss_that_persists_bans_large_packets() {
        assert!(is_banned_after(7, 8, 1));
        assert!(!is_banned_after(75, 100, 1));
        assert!(!is_banned_after(1, 2, 100));
    }
}
