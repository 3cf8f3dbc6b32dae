//! UDP sockets with buffers large enough for bursts.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::ops::RangeInclusive;

use rustix::net::sockopt;
use tracing::debug;

use super::EndpointError;

/// Binds a socket to `addr`; with UDP port 0 the kernel chooses one.
pub(super) fn bind(addr: SocketAddr) -> Result<UdpSocket, EndpointError> {
    UdpSocket::bind(addr).inspect(enlarge_buffers).map_err(|source| EndpointError::Bind { addr, source })
}

/// Binds a socket to the first free UDP port of the range, starting `offset` ports into it and wrapping around, so that
/// callers with different offsets do not all try the same ports.
pub(super) fn bind_in_range(
    ip: IpAddr,
    ports: RangeInclusive<u16>,
    offset: u16,
) -> Result<UdpSocket, EndpointError> {
    let (first, last) = (*ports.start(), *ports.end());
    let count = ports.clone().count();
    for port in ports.cycle().skip(usize::from(offset) % count.max(1)).take(count) {
        match bind(SocketAddr::new(ip, port)) {
            Err(EndpointError::Bind { source, .. }) if source.kind() == io::ErrorKind::AddrInUse => {}
            bound => return bound,
        }
    }
    Err(EndpointError::NoFreePort { ip, first, last })
}

/// Returns whether `ip` is an address of this machine.
#[must_use]
pub fn is_local_address(ip: IpAddr) -> bool {
    !UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

/// Returns the wildcard IP address (`0.0.0.0` or `::`) in the address family of `addr`.
pub(super) fn wildcard_ip(addr: SocketAddr) -> IpAddr {
    if addr.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// Enlarges the socket's buffers so that they can absorb bursts.
pub(super) fn enlarge_buffers(socket: &UdpSocket) {
    // The `FORCE` options can exceed the system maximum but need CAP_NET_ADMIN; the plain ones are clamped to it.
    // Failure is not fatal: with small buffers a burst is lost and retransmitted.
    let _ = sockopt::set_socket_recv_buffer_size_force(socket, SOCKET_BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(socket, SOCKET_BUFFER_BYTES));
    let _ = sockopt::set_socket_send_buffer_size_force(socket, SOCKET_BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_send_buffer_size(socket, SOCKET_BUFFER_BYTES));
    debug!(
        addr = ?socket.local_addr(),
        receive_bytes = sockopt::socket_recv_buffer_size(socket).unwrap_or(0),
        send_bytes = sockopt::socket_send_buffer_size(socket).unwrap_or(0),
        "opened UDP socket",
    );
}

/// Socket buffer size for each direction. The default of 208 KiB loses thousands of packets even on loopback.
const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;
