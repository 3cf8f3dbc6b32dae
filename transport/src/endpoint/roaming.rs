//! The socket of a warden's endpoint, which survives changes of the local address and of its peers' addresses.

use std::fmt;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, ConnectionId, ConnectionIdGenerator, UdpPoller};
use quinn_proto::HashedConnectionIdGenerator;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use super::datagrams::Datagrams;
use super::paths::Paths;
use super::socket;

/// State shared by the successive sockets of one endpoint.
#[derive(Clone)]
pub(super) struct Compass {
    paths: Arc<Mutex<Paths>>,
    /// Key with which this endpoint recognises the connection IDs that it has issued.
    secret: u64,
}

impl Compass {
    pub(super) fn new() -> Compass {
        // `RandomState` provides a random key.
        Compass { paths: Arc::default(), secret: RandomState::new().build_hasher().finish() }
    }

    pub(super) fn paths(&self) -> MutexGuard<'_, Paths> {
        self.paths.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the endpoint's connection ID generator.
    pub(super) fn connection_ids(&self) -> HashedConnectionIdGenerator {
        HashedConnectionIdGenerator::from_key(self.secret)
    }

    /// Returns whether a datagram's header shows that it belongs to an established connection of this endpoint.
    fn is_for_connection(&self, datagram: &[u8]) -> bool {
        let ids = self.connection_ids();
        let id = datagram.get(1..=ids.cid_len()).map(ConnectionId::new);
        // Long-header packets belong to handshakes, and replies to them go to their source address.
        datagram.first().is_some_and(|first| first & LONG_HEADER == 0)
            && id.is_some_and(|id| ids.validate(&id).is_ok())
    }
}

impl fmt::Debug for Compass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RoamingState").field("paths", &*self.paths()).finish_non_exhaustive()
    }
}

/// A UDP socket that translates peer addresses, registered with the running event loop.
#[derive(Debug)]
pub(super) struct Roaming {
    datagrams: Arc<Datagrams>,
    compass: Compass,
    /// The source address that QUIC uses for replies, if it differs from the bound address.
    source: OnceLock<IpAddr>,
    /// Set when that source address may no longer exist; the kernel then chooses the source address.
    has_moved: AtomicBool,
    is_of_ipv6: bool,
}

impl Roaming {
    pub(super) fn new(socket: UdpSocket, compass: Compass) -> io::Result<Roaming> {
        let is_of_ipv6 = socket.local_addr()?.is_ipv6();
        let (datagrams, has_moved) = (Arc::new(Datagrams::new(socket)?), AtomicBool::new(false));
        Ok(Roaming { datagrams, compass, source: OnceLock::new(), has_moved, is_of_ipv6 })
    }

    /// Creates a new socket with the same UDP port, bound to all current addresses of this machine. Keeping the port
    /// means that a peer only needs to learn the new IP address.
    pub(super) fn moved(&self) -> io::Result<Roaming> {
        let former = self.datagrams.socket();
        let bound = former.local_addr()?;
        let (family, anywhere) = match bound.ip() {
            IpAddr::V4(_) => (AddressFamily::INET, IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
            IpAddr::V6(_) => (AddressFamily::INET6, IpAddr::V6(Ipv6Addr::UNSPECIFIED)),
        };
        let next = rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
        // QUIC keeps the old socket until a packet arrives on the new one, so both need `SO_REUSEADDR`. It is cleared
        // after the bind so that no other socket can share the UDP port.
        sockopt::set_socket_reuseaddr(former, true)?;
        sockopt::set_socket_reuseaddr(&next, true)?;
        rustix::net::bind(&next, &SocketAddr::new(anywhere, bound.port()))?;
        sockopt::set_socket_reuseaddr(&next, false)?;
        let next = UdpSocket::from(next);
        socket::make_room(&next);
        let next = Roaming::new(next, self.compass.clone())?;
        next.let_kernel_choose();
        Ok(next)
    }

    /// Returns the local IP address that peers know, if there is one.
    pub(super) fn source(&self) -> io::Result<Option<IpAddr>> {
        let bound = self.datagrams.socket().local_addr()?.ip();
        let own = self.source.get().filter(|_| !self.has_moved.load(Ordering::Relaxed));
        Ok(if bound.is_unspecified() { own.copied() } else { Some(bound) })
    }

    /// Returns whether the socket is bound to the wildcard address.
    pub(super) fn is_everywhere(&self) -> io::Result<bool> {
        Ok(self.datagrams.socket().local_addr()?.ip().is_unspecified())
    }

    /// Converts an address to the form that this socket and QUIC use: a dual-stack socket needs IPv4-mapped IPv6
    /// addresses.
    fn written(&self, addr: SocketAddr) -> SocketAddr {
        match (addr.ip(), self.is_of_ipv6) {
            (IpAddr::V4(ip), true) => SocketAddr::new(ip.to_ipv6_mapped().into(), addr.port()),
            _ => addr,
        }
    }

    /// Lets the kernel choose the source address by the route to each peer.
    pub(super) fn let_kernel_choose(&self) {
        self.has_moved.store(true, Ordering::Relaxed);
    }
}

impl AsyncUdpSocket for Roaming {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.datagrams).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Transmit { ecn, contents, segment_size, .. } = *transmit;
        if let Some(ip) = transmit.src_ip {
            self.source.get_or_init(|| ip.to_canonical());
        }
        let src_ip = transmit.src_ip.filter(|_| !self.has_moved.load(Ordering::Relaxed));
        let send = |destination| {
            let destination = self.written(destination);
            self.datagrams.try_send(&Transmit { destination, ecn, contents, segment_size, src_ip })
        };
        let (present, others) = self.compass.paths().to(canonical(transmit.destination));
        for other in others {
            // Errors are ignored: QUIC retransmits whatever is not sent now.
            let _ = send(other);
        }
        send(present)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let received = ready!(self.datagrams.poll_recv(cx, buffers, metas))?;
        let mut paths = self.compass.paths();
        for (meta, buffer) in metas.iter_mut().zip(buffers).take(received) {
            let from = canonical(meta.addr);
            if !paths.is_usual(from) && self.compass.is_for_connection(buffer) {
                meta.addr = self.written(paths.came(from, Instant::now()));
            }
        }
        Poll::Ready(Ok(received))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.datagrams.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.datagrams.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.datagrams.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.datagrams.may_fragment()
    }
}

/// Converts an IPv4-mapped IPv6 address to plain IPv4.
pub(super) fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// The long-header bit, set in the first byte of handshake packets (RFC 9000, section 17.2).
const LONG_HEADER: u8 = 0x80;
