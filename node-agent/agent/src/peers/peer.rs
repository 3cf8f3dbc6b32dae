//! Per-peer state.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use protocol::peer::{NodeBoot, Report, UsageReport};
use transport::Capabilities;
use transport::endpoint::Connection;

use super::load_history::LoadHistory;
use crate::event::DialError;

/// This node's state for one other node.
#[derive(Debug, Default)]
pub(crate) struct Peer {
    pub(super) connection: Option<ActiveConnection>,
    /// Reference count of the duplicate connections to this peer that wait to be closed.
    pub(super) closing_connection_refs: Arc<()>,
    pub(super) is_dialling: bool,
    /// Number of new connections with this peer's certificate that have yet to pass the check for a cloned disk.
    pub(crate) pending_identity_checks: usize,
    pub(super) redial: RedialTimer,
    pub(super) dial_error: Option<DialError>,
    /// Whether the peer has refused this node as removed from the cluster, and has not greeted it since.
    pub(super) reports_removal: bool,
    pub(super) last_report_at: Option<Instant>,
    /// Node name from the peer's certificate.
    pub(crate) name: Option<String>,
    pub(crate) last_report_unix_ms: Option<u64>,
    pub(crate) machine: Option<NodeBoot>,
    /// The features and limits that the peer advertises; empty until it has sent them.
    pub(crate) capabilities: Capabilities,
    pub(crate) report: Option<Report>,
    /// The last resource usage that the peer has reported, and when it arrived.
    pub(crate) usage_report: Option<(UsageReport, Instant)>,
    /// The peer's advertised address and actual source IP when its reachability was last probed.
    pub(crate) last_probed_addrs: Option<(SocketAddr, IpAddr)>,
    /// Whether the peer holds the key of the cluster's CA.
    pub(crate) has_ca_key: bool,
    pub(crate) load_history: LoadHistory,
}

#[derive(Debug)]
pub(super) struct ActiveConnection {
    pub(super) connection: Connection,
    pub(super) serial: u64,
    pub(super) is_outgoing: bool,
    pub(super) since: Instant,
}

/// When a disconnected peer is dialled next, with exponential backoff.
#[derive(Debug)]
pub(super) struct RedialTimer {
    pub(super) due: Instant,
    /// Delay before reconnecting after the next failed connection attempt.
    pub(super) backoff: Duration,
}

impl Default for RedialTimer {
    fn default() -> RedialTimer {
        RedialTimer { due: Instant::now(), backoff: REDIAL_BACKOFF_MIN }
    }
}

impl RedialTimer {
    /// Schedules the next dial after the current backoff, and doubles the backoff.
    pub(super) fn back_off(&mut self) {
        (self.due, self.backoff) = (Instant::now() + self.backoff, (self.backoff * 2).min(BACKOFF_MAX));
    }
}

impl Peer {
    pub(crate) fn record_report(&mut self, mut report: Report, unix_ms: u64) {
        if let Some(previous) = self.report.take().filter(|_| report.repeats_rows) {
            (report.processes, report.bodies) = (previous.processes, previous.bodies);
        }
        self.last_report_at = Some(Instant::now());
        self.last_report_unix_ms = Some(unix_ms);
        self.load_history.push(report.sample.cpu_percent);
        self.report = Some(report);
    }

    pub(crate) fn active_connection(&self) -> Option<Connection> {
        self.connection.as_ref().map(|link| link.connection.clone())
    }

    /// Returns whether the peer is connected and has sent its `Hello`.
    pub(crate) fn has_sent_hello(&self) -> bool {
        self.is_connected() && self.machine.is_some()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    pub(crate) fn rtt_ms(&self) -> Option<f32> {
        self.connection.as_ref().map(|link| link.connection.rtt().as_secs_f32() * 1000.0)
    }
}

/// Delay before the first redial.
const REDIAL_BACKOFF_MIN: Duration = Duration::from_millis(500);
/// Longest delay between two dials of a peer.
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// Returns the IP address of a node's wardens. This is the address from which its agent connected, unless that is of
/// another address family than `advertised`, the address that the node advertises.
pub(crate) fn peer_warden_ip(home: Option<&Peer>, advertised: Option<IpAddr>) -> Option<IpAddr> {
    let observed = home.and_then(Peer::active_connection).map(|connection| connection.remote_address().ip());
    observed
        .filter(|observed| advertised.is_none_or(|advertised| advertised.is_ipv4() == observed.is_ipv4()))
        .or(advertised)
}
