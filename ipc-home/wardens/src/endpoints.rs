//! Options and addresses of a warden's QUIC endpoints.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use handoff::heartbeat::{idle_probe_interval, rest_max};
use handoff::lease::keep_alive;
use machine::address;
use transport::endpoint::{Connection, Executor, Liveness, Options, PacketSize, WardenEndpoint};
use transport::version::Versions;

use crate::describe;

/// Returns the options for the connection between a family's home and guest wardens. The wardens probe it themselves.
#[must_use]
pub(super) fn monitored_connection_options(lease: Duration) -> Options {
    let (options, rest) = (call_connection_options(lease), rest_max(lease));
    if rest.is_zero() {
        return options;
    }
    // QUIC's own keep-alive timer is so late that it never wakes an idle warden.
    let liveness = Liveness { keep_alive: idle_probe_interval(lease) * 3 / 2, idle_timeout: lease + rest };
    Options { liveness, ..options }
}

/// Returns home's options for that connection. Home's event loop accesses the program's files, pipes and memory, and can
/// wait for them as long as the program would.
#[must_use]
pub(super) fn home_connection_options(lease: Duration) -> Options {
    Options { standby_interval: Some(idle_probe_interval(lease)), ..monitored_connection_options(lease) }
}

/// Returns the options for a connection between wardens that QUIC keeps alive, with the lease as its idle timeout.
#[must_use]
pub(super) fn call_connection_options(lease: Duration) -> Options {
    let liveness = Liveness { keep_alive: keep_alive(lease), idle_timeout: lease };
    Options {
        executor: Executor::Local,
        liveness,
        versions: Versions::for_family(),
        packet_size: PacketSize::Large,
        ..Options::default()
    }
}

/// Returns the UDP ports for endpoints that count towards no user's quota: the last fifth of a large range.
#[must_use]
pub(super) fn ports_without_quota(all: &RangeInclusive<u16>) -> RangeInclusive<u16> {
    let first = all.clone().nth_back((all.len() / 5).max(PORTS_WITHOUT_QUOTA_MIN) - 1);
    first.unwrap_or(*all.start())..=*all.end()
}

/// Rebinds the endpoint if this node's address has changed. Returns whether it did.
pub(super) fn rebind_if_ip_changed(endpoint: &WardenEndpoint) -> bool {
    let moved = endpoint.handle_address_change();
    match &moved {
        Ok(true) => tracing::warn!("this node's IP address has changed"),
        Ok(false) => {}
        Err(error) => tracing::warn!(error = describe(error), "this node has lost its IP address"),
    }
    moved.unwrap_or(false)
}

/// Returns the address at which the connection's peer can reach a local socket, resolving a wildcard IP.
pub(super) fn reachable_address(connection: &Connection, mut bound: SocketAddr) -> SocketAddr {
    if bound.ip().is_unspecified()
        && let Some(ip) = address::source_address_for(connection.remote_address().ip())
    {
        bound.set_ip(ip);
    }
    bound
}

/// Minimum number of UDP ports for direct channels, however small the wardens' range is.
const PORTS_WITHOUT_QUOTA_MIN: usize = 64;
