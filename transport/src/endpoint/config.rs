//! QUIC configuration.

use std::sync::Arc;
use std::time::Duration;

use quinn::{AckFrequencyConfig, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};

use super::fragments;
use super::low_delay::{LargePacketBan, LowDelayControllerFactory};
use super::tasks::Executor;
use crate::version::Versions;

/// The kind of traffic that an endpoint is tuned for. It affects only what this side sends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TrafficProfile {
    /// Tuned for system calls, signals and control messages: minimal queueing.
    #[default]
    LowLatency,
    /// Tuned for memory pages: saturates the link, but bounds the queue so that other traffic still gets through.
    Bulk,
    /// Tuned for the connections to ports that a relay carries. A program may stop reading any of them.
    Relay,
}

/// How large the packets of an endpoint are. Both sides of a connection must use the same setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PacketSize {
    /// As large as one datagram on the path.
    #[default]
    PathMtu,
    /// About 15 KiB, sent as several datagrams, which takes a fraction of the CPU time.
    Large,
}

impl PacketSize {
    fn bytes_max(self) -> u16 {
        match self {
            PacketSize::PathMtu => MTU_BYTES_MAX,
            PacketSize::Large => {
                u16::try_from(fragments::PACKET_BYTES_MAX).expect("a packet is below 64 KiB")
            }
        }
    }
}

/// Settings of a warden's or relay's endpoint.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The kind of traffic to tune for.
    pub profile: TrafficProfile,
    /// The size of the packets.
    pub packet_size: PacketSize,
    /// The protocol versions to offer.
    pub versions: Versions,
    /// The executor on which the endpoint's async tasks run.
    pub executor: Executor,
    /// Timing for detecting a dead peer.
    pub liveness: Liveness,
    /// If set, a thread checks this often whether the executor is blocked, and then keeps the connections alive.
    pub standby_interval: Option<Duration>,
}

/// Timing with which one side of a connection detects a dead peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Liveness {
    /// Interval between keep-alive packets on an idle connection.
    pub keep_alive: Duration,
    /// The connection times out after this long without a packet. The shorter value of the two sides applies.
    pub idle_timeout: Duration,
}

impl Default for Liveness {
    fn default() -> Liveness {
        Liveness { keep_alive: Duration::from_secs(5), idle_timeout: Duration::from_secs(30) }
    }
}

/// Flow-control limits for the peer. The number of connections times the window bounds the memory that peers can make
/// this side use.
#[derive(Clone, Copy)]
pub(super) struct FlowControlLimits {
    /// Maximum number of concurrent streams on a new connection.
    streams_max: u32,
    /// Maximum unread bytes per stream.
    stream_bytes: u32,
    /// Maximum unread bytes per connection. Above `u32::MAX`, quinn would disable its pacer.
    pub(super) connection_bytes: u32,
}

impl FlowControlLimits {
    /// Flow-control limits between wardens. 8 MiB are enough for 1 GiB/s at 8 ms. QUIC allocates state for every stream
    /// that the peer may open, so the limit rises to [`WARDEN_STREAMS_MAX`] only for a peer that opens many.
    pub(super) const WARDEN: FlowControlLimits = FlowControlLimits {
        streams_max: WARDEN_STREAMS_INITIAL,
        stream_bytes: 8 * MIB,
        connection_bytes: 16 * MIB,
    };

    /// Limits between relays. The connection window covers full stream windows in both directions, so unread streams
    /// cannot block others.
    const RELAY: FlowControlLimits =
        FlowControlLimits { streams_max: 4_000, stream_bytes: 512 * 1024, connection_bytes: u32::MAX };

    /// Flow-control limits for connections from agents and from unauthenticated joining nodes.
    const AGENT: FlowControlLimits =
        FlowControlLimits { streams_max: 1_024, stream_bytes: MIB, connection_bytes: 4 * MIB };
}

/// Returns the UDP-level endpoint configuration.
pub(super) fn endpoint_config(packet_size: PacketSize) -> EndpointConfig {
    let mut config = EndpointConfig::default();
    config.max_udp_payload_size(packet_size.bytes_max()).expect("the size is in the range that QUIC allows");
    // The fixed bit distinguishes packets from fragments.
    config.grease_quic_bit(packet_size == PacketSize::PathMtu);
    config
}

/// Returns the QUIC settings of an agent's connections, including those of joining nodes.
pub(super) fn agent_transport() -> Arc<TransportConfig> {
    transport_config(&Options::default(), FlowControlLimits::AGENT, None)
}

/// Returns the QUIC settings of a warden's or relay's connections.
pub(super) fn warden_transport(options: &Options, ban: &LargePacketBan) -> Arc<TransportConfig> {
    let limits = match options.profile {
        TrafficProfile::LowLatency | TrafficProfile::Bulk => FlowControlLimits::WARDEN,
        TrafficProfile::Relay => FlowControlLimits::RELAY,
    };
    transport_config(options, limits, (options.packet_size == PacketSize::Large).then(|| ban.clone()))
}

fn transport_config(
    options: &Options,
    limits: FlowControlLimits,
    large_packet_ban: Option<LargePacketBan>,
) -> Arc<TransportConfig> {
    let Options { profile, packet_size, liveness, .. } = *options;
    let (target_queue_delay, ack_threshold) = match profile {
        TrafficProfile::LowLatency => (LATENCY_QUEUE_DELAY_TARGET, 1),
        TrafficProfile::Bulk | TrafficProfile::Relay => (BULK_QUEUE_DELAY_TARGET, BULK_ACK_THRESHOLD),
    };
    let ack_threshold =
        if packet_size == PacketSize::Large { LARGE_PACKET_ACK_THRESHOLD } else { ack_threshold };
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(packet_size.bytes_max());
    let mut acks = AckFrequencyConfig::default();
    acks.max_ack_delay(Some(ACK_DELAY_MAX)).ack_eliciting_threshold(VarInt::from_u32(ack_threshold));
    let idle = IdleTimeout::try_from(liveness.idle_timeout).unwrap_or(VarInt::MAX.into());

    let mut config = TransportConfig::default();
    config
        .max_concurrent_bidi_streams(limits.streams_max.into())
        .max_concurrent_uni_streams(VarInt::from_u32(1))
        .stream_receive_window(limits.stream_bytes.into())
        .receive_window(limits.connection_bytes.into())
        .send_window(limits.connection_bytes.into())
        .initial_rtt(INITIAL_RTT)
        .keep_alive_interval(Some(liveness.keep_alive))
        .max_idle_timeout(Some(idle))
        .mtu_discovery_config(Some(mtu))
        .congestion_controller_factory(Arc::new(LowDelayControllerFactory {
            target_queue_delay,
            may_compete: profile == TrafficProfile::Bulk,
            large_packet_ban,
        }))
        .ack_frequency_config(Some(acks));
    if packet_size == PacketSize::Large {
        // Fragments pass every path, so there is nothing to discover until losses have lowered the size.
        config.initial_mtu(packet_size.bytes_max());
    }
    Arc::new(config)
}

const MIB: u32 = 1024 * 1024;

/// Maximum number of concurrent streams on a new connection between wardens.
pub(super) const WARDEN_STREAMS_INITIAL: u32 = 64;

/// Maximum number of concurrent streams between wardens: one for each of a family's 4,096 threads, one for page fetches,
/// and a margin because QUIC returns the credit of closed streams in batches.
pub(super) const WARDEN_STREAMS_MAX: u32 = 5_120;

/// Largest UDP payload that path MTU discovery tries. The kernel takes at most 65,507 bytes in one segmented (GSO)
/// send, and quinn passes ten packets at a time, so batches of larger packets would be silently dropped.
const MTU_BYTES_MAX: u16 = 6_500;
const _: () = assert!(MTU_BYTES_MAX as usize * 10 <= 65_507);

/// Maximum number of connection attempts that wait to be processed; further ones are dropped.
pub(super) const PENDING_CONNECTIONS_MAX: usize = 512;

/// Round-trip time assumed until it is measured. The first retransmission comes after three times this.
const INITIAL_RTT: Duration = Duration::from_millis(100);

/// Maximum time that the peer may delay an acknowledgement. It delays retransmission of a lost final packet.
const ACK_DELAY_MAX: Duration = Duration::from_millis(5);

/// Target queueing delay for system calls, where low latency matters more than the last tenth of the bandwidth.
const LATENCY_QUEUE_DELAY_TARGET: Duration = Duration::from_millis(1);

/// Target queueing delay for bulk data. It fills 99 % of a 1 Gbit/s link with a 50 ms buffer and delays other traffic
/// by 3 to 5 ms, where Cubic delays it by 37 ms.
const BULK_QUEUE_DELAY_TARGET: Duration = Duration::from_millis(3);

/// Number of packets that a bulk receiver may leave unacknowledged.
const BULK_ACK_THRESHOLD: u32 = 10;

/// Number of large packets that a receiver may leave unacknowledged. It is enough for a call with 64 KiB, whose reply
/// then carries the acknowledgement, and less than the smallest congestion window.
const LARGE_PACKET_ACK_THRESHOLD: u32 = 5;
