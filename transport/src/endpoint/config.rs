//! QUIC configuration.

use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    AckFrequencyConfig, ClientConfig, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, ServerConfig,
    TransportConfig, VarInt,
};

use super::EndpointError;
use super::low_delay::LowDelayConfig;
use super::tasks::Executor;
use crate::version::Versions;

/// The kind of traffic that an endpoint is tuned for. It affects only what this side sends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Profile {
    /// System calls, signals and control messages: minimal queueing.
    #[default]
    Latency,
    /// Memory pages: saturates the link, but bounds the queue so that other traffic still gets through.
    Bulk,
    /// Relayed program connections, any of which may never be read.
    Relay,
}

impl Profile {
    pub(super) fn limits(self) -> Limits {
        match self {
            Profile::Latency | Profile::Bulk => Limits::WARDEN,
            Profile::Relay => Limits::RELAY,
        }
    }

    /// Returns the target queueing delay for outgoing traffic.
    fn queue_target(self) -> Duration {
        match self {
            Profile::Latency => LATENCY_QUEUE_TARGET,
            Profile::Bulk | Profile::Relay => BULK_QUEUE_TARGET,
        }
    }
}

/// Optional settings of an endpoint.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The kind of traffic to tune for.
    pub profile: Profile,
    /// The protocol versions to offer.
    pub versions: Versions,
    /// Where the endpoint's tasks run.
    pub tasks: Executor,
    /// Timing for detecting a dead peer.
    pub liveness: Liveness,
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
pub(super) struct Limits {
    /// Maximum number of concurrent streams.
    streams: VarInt,
    /// Maximum unread bytes per stream.
    stream_bytes: VarInt,
    /// Maximum unread bytes per connection. Above `u32::MAX`, quinn would disable its pacer.
    pub(super) connection_bytes: VarInt,
}

impl Limits {
    /// A stream for each of a family's 4,096 threads, one for page fetches, and a margin because QUIC returns the credit of
    /// closed streams in batches. 8 MiB are enough for 1 GiB/s at 8 ms.
    pub(super) const WARDEN: Limits = Limits {
        streams: VarInt::from_u32(5_120),
        stream_bytes: VarInt::from_u32(8 * 1024 * 1024),
        connection_bytes: VarInt::from_u32(16 * 1024 * 1024),
    };

    /// The connection window covers full stream windows in both directions, so unread streams cannot block others.
    const RELAY: Limits = Limits {
        streams: VarInt::from_u32(4_000),
        stream_bytes: VarInt::from_u32(512 * 1024),
        connection_bytes: VarInt::from_u32(u32::MAX),
    };

    /// Limits for requests from agents and from unauthenticated joining nodes.
    pub(super) const AGENT: Limits = Limits {
        streams: VarInt::from_u32(1_024),
        stream_bytes: VarInt::from_u32(1024 * 1024),
        connection_bytes: VarInt::from_u32(4 * 1024 * 1024),
    };
}

/// Returns the UDP-level endpoint configuration.
pub(super) fn endpoint() -> EndpointConfig {
    let mut config = EndpointConfig::default();
    config.max_udp_payload_size(MTU_BYTES_MAX).expect("the MTU is in the range that QUIC allows");
    config
}

/// Returns the configuration for outgoing connections.
pub(super) fn client(
    tls: rustls::ClientConfig,
    profile: Profile,
    limits: Limits,
    liveness: Liveness,
) -> Result<ClientConfig, EndpointError> {
    let crypto = QuicClientConfig::try_from(tls).map_err(no_initial_suite)?;
    let mut config = ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport(profile, limits, liveness)));
    Ok(config)
}

/// Returns the configuration for incoming connections.
pub(super) fn server(
    tls: rustls::ServerConfig,
    profile: Profile,
    limits: Limits,
    liveness: Liveness,
) -> Result<ServerConfig, EndpointError> {
    let crypto = QuicServerConfig::try_from(tls).map_err(no_initial_suite)?;
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config.transport_config(Arc::new(transport(profile, limits, liveness)));
    config.max_incoming(INCOMING_MAX);
    Ok(config)
}

fn transport(profile: Profile, limits: Limits, liveness: Liveness) -> TransportConfig {
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(MTU_BYTES_MAX);
    let mut acks = AckFrequencyConfig::default();
    acks.max_ack_delay(Some(ACK_DELAY_MAX));
    acks.ack_eliciting_threshold(match profile {
        Profile::Latency => VarInt::from_u32(1),
        Profile::Bulk | Profile::Relay => BULK_ACK_THRESHOLD,
    });
    let idle = IdleTimeout::try_from(liveness.idle_timeout).unwrap_or(VarInt::MAX.into());

    let mut config = TransportConfig::default();
    config
        .max_concurrent_bidi_streams(limits.streams)
        .max_concurrent_uni_streams(VarInt::from_u32(1))
        .stream_receive_window(limits.stream_bytes)
        .receive_window(limits.connection_bytes)
        .send_window(limits.connection_bytes.into_inner())
        .initial_rtt(INITIAL_RTT)
        .keep_alive_interval(Some(liveness.keep_alive))
        .max_idle_timeout(Some(idle))
        .mtu_discovery_config(Some(mtu))
        .congestion_controller_factory(Arc::new(LowDelayConfig { target: profile.queue_target() }))
        .ack_frequency_config(Some(acks));
    config
}

fn no_initial_suite(_: quinn::crypto::rustls::NoInitialCipherSuite) -> EndpointError {
    EndpointError::Key(rustls::Error::General(
        "the cipher suite AES-128-GCM, which QUIC needs for initial packets, is missing".into(),
    ))
}

/// Largest UDP payload that path MTU discovery tries. The kernel takes at most 65,507 bytes in one segmented (GSO)
/// send, and quinn passes ten packets at a time, so batches of larger packets would be silently dropped.
const MTU_BYTES_MAX: u16 = 6_500;
const _: () = assert!(MTU_BYTES_MAX as usize * 10 <= 65_507);

/// Maximum number of connection attempts that wait to be processed; further ones are dropped.
const INCOMING_MAX: usize = 512;

/// Round-trip time assumed until it is measured. The first retransmission comes after three times this.
const INITIAL_RTT: Duration = Duration::from_millis(100);

/// Maximum time that the peer may delay an acknowledgement. It delays retransmission of a lost final packet.
const ACK_DELAY_MAX: Duration = Duration::from_millis(5);

/// Target queueing delay for system calls, where low latency matters more than the last tenth of the bandwidth.
const LATENCY_QUEUE_TARGET: Duration = Duration::from_millis(1);

/// Target queueing delay for bulk data. It fills 99 % of a 1 Gbit/s link with a 50 ms buffer and delays other traffic
/// by 3 to 5 ms, where Cubic delays it by 37 ms.
const BULK_QUEUE_TARGET: Duration = Duration::from_millis(3);

/// Number of packets that a bulk receiver may leave unacknowledged.
const BULK_ACK_THRESHOLD: VarInt = VarInt::from_u32(10);
