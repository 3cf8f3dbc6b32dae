//! What is known of one other node.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use transport::Facts;
use transport::endpoint::Connection;

use super::dialling::DialError;
use crate::agent::protocol::{Details, Machine, Report};

/// What is known of one other node.
#[derive(Debug)]
pub(in crate::agent) struct Peer {
    pub(super) connection: Option<Link>,
    /// Held by each further connection of this pair that waits for its end.
    pub(super) seconds: Arc<()>,
    pub(super) dialling: bool,
    /// Connections under its identity that are being looked into.
    pub(in crate::agent) examined: usize,
    pub(super) dial_at: Instant,
    pub(super) backoff: Duration,
    pub(super) error: Option<DialError>,
    pub(super) heard_at: Option<Instant>,
    /// By its certificate.
    pub(in crate::agent) name: Option<String>,
    pub(in crate::agent) heard_at_unix_ms: Option<u64>,
    pub(in crate::agent) machine: Option<Machine>,
    /// None before it has told them.
    pub(in crate::agent) facts: Facts,
    pub(in crate::agent) report: Option<Report>,
    /// Its last details, and when they arrived.
    pub(in crate::agent) details: Option<(Details, Instant)>,
    /// The last details that it was sent were not empty.
    pub(in crate::agent) was_sent_details: bool,
    /// Where it said to be, and spoke from, when that was last looked into.
    pub(in crate::agent) looked_back: Option<(SocketAddr, IpAddr)>,
    /// It holds the cluster's authority.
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
    /// The side with the greater id lets the other dial first, so that two connections are rare.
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

    /// Takes in a report.
    pub(in crate::agent) fn heard(&mut self, report: Report, unix_ms: u64) {
        self.heard_at = Some(Instant::now());
        self.heard_at_unix_ms = Some(unix_ms);
        remember(&mut self.load_history, report.sample.cpu_percent);
        self.report = Some(report);
    }

    /// The connection to it.
    pub(in crate::agent) fn line(&self) -> Option<Connection> {
        self.connection.as_ref().map(|line| line.connection.clone())
    }

    /// Whether it is connected and has introduced itself.
    pub(in crate::agent) fn has_greeted(&self) -> bool {
        self.is_connected() && self.machine.is_some()
    }

    /// Whether there is a connection to it.
    pub(in crate::agent) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    /// The time since its last report, if there ever was one.
    pub(in crate::agent) fn silence(&self) -> Option<Duration> {
        self.heard_at.map(|at| at.elapsed())
    }

    /// The round trip to it.
    pub(in crate::agent) fn rtt_ms(&self) -> Option<f32> {
        self.connection.as_ref().map(|line| line.connection.rtt().as_secs_f32() * 1000.0)
    }
}

/// Appends a load and drops the oldest.
pub(in crate::agent) fn remember(history: &mut Vec<f32>, cpu_percent: f32) {
    if history.len() >= tui::model::HISTORY_MAX {
        history.remove(0);
    }
    history.push(cpu_percent);
}

/// Until the first attempt to dial again.
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(500);

/// How long the node with the greater id lets the other one dial first.
pub(super) const DIAL_LATER: Duration = Duration::from_millis(300);
