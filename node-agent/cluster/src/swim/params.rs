//! SWIM parameters. Two of them grow with the logarithm of the cluster size, because updates take longer to spread.

use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::Config;

use super::datagram::FOCA_PAYLOAD_BYTES;

/// Returns log2 of the cluster size plus one, for a cluster with `others` other nodes.
fn log2_cluster_size(others: usize) -> f64 {
    (f64::from(u32::try_from(others).unwrap_or(u32::MAX)) + 2.0).log2()
}

/// Returns how long a suspected node has to refute the suspicion.
pub(super) fn suspicion_timeout(others: usize) -> Duration {
    Duration::from_secs_f64(log2_cluster_size(others).ceil())
        .clamp(SUSPICION_TIMEOUT_RANGE.0, SUSPICION_TIMEOUT_RANGE.1)
}

/// Returns the `foca` configuration for a cluster with `others` other nodes.
pub(super) fn foca_config(others: usize) -> Config {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "at most 97")]
    let transmissions = (3.0 * log2_cluster_size(others)).ceil() as u8;
    Config {
        probe_period: PROBE_PERIOD,
        probe_rtt: ACK_TIMEOUT,
        num_indirect_probes: INDIRECT_PROBES,
        max_transmissions: NonZeroU8::new(transmissions).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: suspicion_timeout(others),
        // Dead nodes are remembered until they are removed from the member list.
        remove_down_after: None,
        max_packet_size: PACKET_BYTES_MAX,
        notify_down_members: true,
        periodic_announce: None,
        periodic_announce_to_down_members: None,
        periodic_gossip: None,
    }
}

/// Time between two pings.
pub(super) const PROBE_PERIOD: Duration = Duration::from_secs(1);

/// Time to wait for an ack before asking other nodes to probe indirectly.
const ACK_TIMEOUT: Duration = Duration::from_millis(200);

/// Number of nodes asked to probe indirectly.
const INDIRECT_PROBES: NonZeroUsize = NonZeroUsize::new(3).expect("3 is not zero");

/// Minimum and maximum suspicion timeout. Between them it grows by one second for each doubling of the cluster size.
const SUSPICION_TIMEOUT_RANGE: (Duration, Duration) = (Duration::from_secs(4), Duration::from_secs(20));

const PACKET_BYTES_MAX: NonZeroUsize =
    NonZeroUsize::new(FOCA_PAYLOAD_BYTES).expect("a SWIM datagram has room for a payload");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspicion_timeout_grows_with_cluster_size() {
        let params = |nodes: usize| {
            let config = foca_config(nodes - 1);
            (config.suspect_to_down_after.as_secs(), config.max_transmissions.get())
        };
        assert_eq!([1, 3, 15, 16].map(params), [(4, 3), (4, 6), (4, 12), (5, 13)]);
        assert_eq!([255, 256, 65_535, 1 << 30].map(params), [(8, 24), (9, 25), (16, 48), (20, 91)]);
    }
}
