//! QUIC endpoints and connections between mutually authenticated peers.
//!
//! Both sides must present a TLS 1.3 certificate; the only exception is a [joining node](Peer::Joiner), which has none
//! yet. Session resumption and 0-RTT are disabled, so nothing can be replayed. An outgoing connection is returned only
//! after the peer has confirmed with one byte that it accepts this side, and an incoming one only after its peer has
//! been identified.

use std::time::Duration;

use tokio::time::timeout;

mod admission;
mod agent;
mod config;
mod connection;
mod datagrams;
mod dial;
mod error;
mod fragments;
mod join_limit;
mod large_packets;
mod listener;
mod low_delay;
mod paths;
mod roaming;
mod socket;
mod standby;
mod tasks;
mod tls;
mod warden;

pub use agent::{AgentEndpoint, JoinListener};
pub use config::{Liveness, Options, PacketSize, TrafficProfile};
pub use connection::{Closed, Connection, Peer};
pub use error::{CertificateProblem, EndpointError};
pub use socket::is_local_address;
pub use tasks::Executor;
pub use warden::WardenEndpoint;

pub(crate) use agent::dial_to_join;

/// QUIC close code for a normal shutdown.
pub const CLOSE_NORMAL: u32 = 0;

/// QUIC reset code for a stream whose first byte is not a known channel.
pub const RESET_UNKNOWN_CHANNEL: u32 = 1;

/// QUIC close code: the two sides have no version in common. The reason lists the refusing side's versions.
pub const CLOSE_VERSION_MISMATCH: u32 = 2;

/// QUIC close code: the peer presented no node certificate.
pub const CLOSE_NO_CERTIFICATE: u32 = 3;

/// QUIC close code: the endpoint does not accept this connection at the moment.
pub const CLOSE_BUSY: u32 = 4;

/// Closes an endpoint and waits a limited time until its peers are notified.
pub(crate) async fn close_endpoint(endpoint: &quinn::Endpoint) {
    endpoint.close(CLOSE_NORMAL.into(), b"endpoint closed");
    // The timeout covers dead peers, which never reply.
    let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
}

/// Maximum time to wait when closing an endpoint.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests;
