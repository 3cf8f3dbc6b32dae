//! Per-peer state.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use transport::Facts;
use transport::endpoint::Connection;

use super::dialling::DialError;
use crate::agent::protocol::{Details, Machine, Report};

/// This node's state for one other node.
#[derive(Debug)]
pub(in crate::agent) struct Peer {
    pub(super) connection: Option<Link>,
    /// Reference count of the duplicate connections to this peer that wait to be closed.
    pub(super) seconds: Arc<()>,
    pub(super) dialling: bool,
    /// Number of connections under this identity whose identity check is pending.
    pub(in crate::agent) examined: usize,
    pub(super) dial_at: Instant,
    pub(super) backoff: Duration,
    pub(super) error: Option<DialError>,
    pub(super) heard_at: Option<Instant>,
    /// Node name from the peer's certificate.
    pub(in crate::agent) name: Option<String>,
    pub(in crate::agent) heard_at_unix_ms: Option<u64>,
    pub(in crate::agent) machine: Option<Machine>,
    /// Empty until the peer has sent its capabilities.
    pub(in crate::agent) facts: Facts,
    pub(in crate::agent) report: Option<Report>,
    /// The last `Details` message from the peer, and when it arrived.
    pub(in crate::agent) details: Option<(Details, Instant)>,
    /// Whether the last `Details` message sent to the peer was non-empty.
    pub(in crate::agent) was_sent_details: bool,
    /// The peer's advertised address and actual source IP when its reachability was last probed.
    pub(in crate::agent) looked_back: Option<(SocketAddr, IpAddr)>,
    /// Whether the peer holds the key of the cluster's CA.
    pub(in crate::agent) signs: bool,
    pub(in crate::agent) load_history: Vec<f32>,
}

#[derive(Debug)]
pub(super) struct Link {
    pub(super) connection: Connection,
    pub(super) serial: u64,
    pub(super) dialled: bool,
    pub(super) since: Instant,
}

impl Peer {
    /// Creates the state of a disconnected peer. The node with the greater ID sets `dial_later`, so that duplicate
    /// connections are rare.
    pub(super) fn new(dial_later: bool) -> Peer {
        let wait = if dial_later { DIAL_LATER } else { Duration::ZERO };
        Peer {
            connection: None,
            seconds: Arc::default(),
            dialling: false,
            examined: 0,
            dial_at: Instant::now() + wait,
            backoff: BACKOFF_MIN,
            error: None,
            heard_at: None,
            name: None,
            heard_at_unix_ms: None,
            machine: None,
            facts: Facts::default(),
            report: None,
            details: None,
            was_sent_details: false,
            looked_back: None,
            signs: false,
            load_history: Vec::new(),
        }
    }

    /// Stores a report from the peer.
    pub(in crate::agent) fn heard(&mut self, report: Report, unix_ms: u64) {
        self.heard_at = Some(Instant::now());
        self.heard_at_unix_ms = Some(unix_ms);
        remember(&mut self.load_history, report.sample.cpu_percent);
        self.report = Some(report);
    }

    /// Returns the connection to the peer.
    pub(in crate::agent) fn line(&self) -> Option<Connection> {
        self.connection.as_ref().map(|line| line.connection.clone())
    }

    /// Returns whether the peer is connected and has sent its `Hello`.
    pub(in crate::agent) fn has_greeted(&self) -> bool {
        self.is_connected() && self.machine.is_some()
    }

    /// Returns whether the peer is connected.
    pub(in crate::agent) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    /// Returns the time since the peer's last report, if it has sent one.
    pub(in crate::agent) fn silence(&self) -> Option<Duration> {
        self.heard_at.map(|at| at.elapsed())
    }

    /// Returns the round-trip time to the peer, in milliseconds.
    pub(in crate::agent) fn rtt_ms(&self) -> Option<f32> {
        self.connection.as_ref().map(|line| line.connection.rtt().as_secs_f32() * 1000.0)
    }
}

/// Appends a load sample to `history`, dropping the oldest one if it is full.
pub(in crate::agent) fn remember(history: &mut Vec<f32>, cpu_percent: f32) {
    if history.len() >= tui::model::HISTORY_MAX {
        history.remove(0);
    }
    history.push(cpu_percent);
}

/// Delay before the first redial.
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(500);

/// How long the node with the greater ID waits, so that the other node dials first.
pub(super) const DIAL_LATER: Duration = Duration::from_millis(300);
