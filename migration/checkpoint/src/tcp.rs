//! Creates TCP connections within this machine and fills them, with ordinary calls that need no privilege.
//!
//! Only `TCP_REPAIR` could read a send queue, and that needs `CAP_NET_ADMIN`. So the receiver's buffer is made to grow
//! until it has all bytes, where they can be peeked at.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use machine::sys::sockopt::{get_at, set_at};
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, Shutdown, SocketFlags, SocketType, sockopt};

use crate::description::{SocketOption, TcpConnection, TcpEnd};
use crate::readiness;
use crate::socket_options::{self, IP_LOCAL_PORT_RANGE};

/// The fields of a `struct tcp_info` that a checkpoint needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Info {
    pub(crate) state: u8,
    /// The number of segments that wait for an acknowledgement.
    unacknowledged: u32,
    unsent_bytes: u32,
    /// The backlog of a listener.
    pub(crate) backlog: u32,
    /// The largest segment that it has announced, which `TCP_MAXSEG` limits.
    pub(crate) segment_bytes: u32,
    /// How many of SYN and FIN are acknowledged, once all bytes are. An accepted socket does not count its SYN.
    pub(crate) acknowledged_flags: u64,
}

impl Info {
    pub(crate) fn of(socket: impl AsFd) -> io::Result<Info> {
        let mut bytes = [0; INFO_BYTES];
        get_at(socket.as_fd(), (libc::SOL_TCP, libc::TCP_INFO), &mut bytes)?;
        let word = |offset: usize| u32::from_ne_bytes(bytes.as_chunks().0[offset / 4]);
        let long = |offset: usize| u64::from_ne_bytes(bytes.as_chunks().0[offset / 8]);
        let (acknowledged, sent, retransmitted) = (long(120), long(200), long(208));
        Ok(Info {
            state: bytes[0],
            unacknowledged: word(24),
            backlog: word(28),
            unsent_bytes: word(144),
            segment_bytes: word(84) + if bytes[5] & HAS_TIMESTAMPS == 0 { 0 } else { TIMESTAMP_BYTES },
            acknowledged_flags: (acknowledged + retransmitted).saturating_sub(sent),
        })
    }

    pub(crate) fn has_delivered_all(&self) -> bool {
        (self.unacknowledged, self.unsent_bytes) == (0, 0)
    }
}

/// Returns a socket for an address, whose `IPV6_V6ONLY` does not depend on a sysctl.
pub(crate) fn new_socket(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = net::socket_with(family, SocketType::STREAM, SOCKET_FLAGS, None)?;
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    Ok(socket)
}

/// Returns an IPv4 address in place of a mapped one.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Creates a connection between two addresses of this machine, and returns the client's socket first. Port 0 is any.
///
/// Both keep `SO_REUSEADDR` until they are [filled](fill), so that further connections and a listener can share their ports.
pub(crate) fn connect(saved: &TcpConnection, [from, to]: [SocketAddr; 2]) -> io::Result<[OwnedFd; 2]> {
    let (listener, client) = (new_socket(to)?, new_socket(from)?);
    for (socket, end) in [&client, &listener].into_iter().zip(&saved.ends) {
        socket_options::apply(socket, &end.early_options)?;
        sockopt::set_socket_reuseaddr(socket, true)?;
    }
    net::bind(&listener, &address_to_bind(&saved.ends[1], to))?;
    bind_client(&client, address_to_bind(&saved.ends[0], from))?;
    net::listen(&listener, libc::SOMAXCONN)?;
    let ip = match (from, to.ip().to_canonical()) {
        (SocketAddr::V6(_), IpAddr::V4(ip)) => ip.to_ipv6_mapped().into(),
        (_, ip) => ip,
    };
    match net::connect(&client, &SocketAddr::new(ip, local_address(&listener)?.port())) {
        Ok(()) | Err(Errno::INPROGRESS) => {}
        Err(errno) => return Err(errno.into()),
    }
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    readiness::within(&client, PollFlags::OUT, CONNECT_TIMEOUT);
    sockopt::socket_error(&client)??;
    let own = local_address(&client)?;
    if peer_address(&client).is_none() {
        return Err(io::ErrorKind::TimedOut.into());
    }
    if ![0, own.port()].contains(&from.port()) {
        reset(client);
        return Err(Errno::ADDRINUSE.into());
    }
    if own.ip() != from.ip() {
        reset(client);
        return Err(Errno::ADDRNOTAVAIL.into());
    }
    // Only the fallback of `bind_client` has set these.
    for option in [BIND_ADDRESS_NO_PORT, LOCAL_PORT_RANGE] {
        let _ = set_at(client.as_fd(), option, &[0; 4]);
    }
    while let Some(left) = deadline.checked_duration_since(Instant::now()) {
        readiness::within(&listener, PollFlags::IN, left);
        // Any process can connect to the port. But while the client is connected, no other one can have its address.
        match net::accept_with(&listener, SOCKET_FLAGS) {
            Ok(server) if peer_address(&server).map(canonical) == Some(canonical(own)) => {
                return Ok([client, server]);
            }
            Ok(stranger) => reset(stranger),
            Err(Errno::AGAIN | Errno::CONNABORTED) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

/// Binding one IPv6 address sets `IPV6_V6ONLY`, so an end without that has got its address from the handshake.
fn address_to_bind(end: &TcpEnd, address: SocketAddr) -> SocketAddr {
    let is_wildcard =
        canonical(address).is_ipv6() && end.early_options.iter().any(SocketOption::clears_v6_only);
    if is_wildcard { SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), address.port()) } else { address }
}

/// `connect` gives one port to any number of connections with different peers, which `bind` cannot join. Since Linux 6.3
/// `connect` can be restricted to that port.
fn bind_client(client: &OwnedFd, address: SocketAddr) -> io::Result<()> {
    let range = (u32::from(address.port()) * 0x1_0001).to_ne_bytes();
    match net::bind(client, &address) {
        Err(Errno::ADDRINUSE) if set_at(client.as_fd(), LOCAL_PORT_RANGE, &range).is_ok() => {
            set_at(client.as_fd(), BIND_ADDRESS_NO_PORT, &1_i32.to_ne_bytes())?;
            Ok(net::bind(client, &SocketAddr::new(address.ip(), 0))?)
        }
        bound => Ok(bound?),
    }
}

/// Gives a new connection its unread bytes and shuts it down as it was, but sets no options.
pub(crate) fn fill(saved: &TcpConnection, sockets: &[OwnedFd; 2]) -> io::Result<()> {
    for (own, other) in [(0, 1), (1, 0)] {
        let (receiver, sender, unread) = (&sockets[own], &sockets[other], &saved.ends[own].unread);
        sockopt::set_socket_reuseaddr(receiver, false)?;
        make_room(receiver, unread.len())?;
        readiness::write_all(sender, unread)?;
        if saved.ends[other].is_shut_for_writing {
            net::shutdown(sender, Shutdown::Write)?;
        }
        if !deliver(sender, receiver, DELIVERY_TIMEOUT)? {
            return Err(io::Error::other("its unread bytes do not fit; see the sysctl net.ipv4.tcp_rmem"));
        }
    }
    for (end, socket) in saved.ends.iter().zip(sockets) {
        if end.is_shut_for_reading {
            net::shutdown(socket, Shutdown::Read)?;
        }
    }
    Ok(())
}

/// Moves all that `sender` has written into the buffer of `receiver`. Returns whether that has happened in time.
pub(crate) fn deliver(sender: &OwnedFd, receiver: &OwnedFd, timeout: Duration) -> io::Result<bool> {
    let deadline = Instant::now() + timeout;
    loop {
        let info @ Info { unsent_bytes, .. } = Info::of(sender)?;
        if info.has_delivered_all() {
            return Ok(true);
        }
        if Instant::now() > deadline {
            return Ok(false);
        }
        let unread = machine::units::to_usize(rustix::io::ioctl_fionread(receiver)?);
        if unsent_bytes > 0 && unread > 0 {
            make_room(receiver, unread + unsent_bytes as usize)?;
            // Only a read makes the receiver announce its larger window.
            socket_options::peek(receiver, &mut [0])?;
        }
        sockopt::set_tcp_quickack(receiver, true)?;
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Enlarges a receive buffer as the kernel's own tuning would. `SO_RCVBUF` has a lower limit, and would end that tuning.
fn make_room(socket: &OwnedFd, bytes: usize) -> io::Result<()> {
    if bytes == 0 || socket_options::has_fixed_size(socket, libc::SO_RCVBUF) {
        return Ok(());
    }
    let (option, mut original) = ((libc::SOL_SOCKET, libc::SO_RCVLOWAT), [0; 4]);
    get_at(socket.as_fd(), option, &mut original)?;
    let wanted = i32::try_from(bytes.saturating_mul(2)).unwrap_or(i32::MAX);
    set_at(socket.as_fd(), option, &wanted.to_ne_bytes())?;
    Ok(set_at(socket.as_fd(), option, &original)?)
}

/// Closes a connection with a reset, which unlike `TIME_WAIT` frees its ports at once.
pub(crate) fn reset(socket: OwnedFd) {
    // Otherwise a restore waits for the ports.
    let _ = sockopt::set_socket_linger(socket, Some(Duration::ZERO));
}

pub(crate) fn local_address(socket: impl AsFd) -> io::Result<SocketAddr> {
    Ok(net::getsockname(socket)?.try_into()?)
}

/// Returns the address of the peer, unless the connection has yet to be established or has ended.
pub(crate) fn peer_address(socket: impl AsFd) -> Option<SocketAddr> {
    net::getpeername(socket).ok()??.try_into().ok()
}

const SOCKET_FLAGS: SocketFlags = SocketFlags::CLOEXEC.union(SocketFlags::NONBLOCK);
const BIND_ADDRESS_NO_PORT: (i32, i32) = (libc::SOL_IP, libc::IP_BIND_ADDRESS_NO_PORT);
const LOCAL_PORT_RANGE: (i32, i32) = (libc::SOL_IP, IP_LOCAL_PORT_RANGE);

/// The size of a `struct tcp_info` up to `tcpi_bytes_retrans`; see linux/tcp.h.
const INFO_BYTES: usize = 216;

/// `TCPI_OPT_TIMESTAMPS`, and the bytes that `tcpi_advmss` leaves for them.
const HAS_TIMESTAMPS: u8 = 1;
const TIMESTAMP_BYTES: u32 = 12;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_micros(500);
