//! The socket of a warden's endpoint, whose own address may change and whose peers' may.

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

/// What successive sockets of one endpoint share.
#[derive(Clone)]
pub(super) struct Compass {
    paths: Arc<Mutex<Paths>>,
    /// By which this endpoint knows the connection IDs that it has given away.
    secret: u64,
}

impl Compass {
    pub(super) fn new() -> Compass {
        // Keyed by chance.
        Compass { paths: Arc::default(), secret: RandomState::new().build_hasher().finish() }
    }

    pub(super) fn paths(&self) -> MutexGuard<'_, Paths> {
        self.paths.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the connection IDs of the endpoint.
    pub(super) fn connection_ids(&self) -> HashedConnectionIdGenerator {
        HashedConnectionIdGenerator::from_key(self.secret)
    }

    /// Whether a datagram belongs to a connection that was made here, as far as its first bytes tell.
    fn is_for_connection(&self, datagram: &[u8]) -> bool {
        let ids = self.connection_ids();
        let id = datagram.get(1..=ids.cid_len()).map(ConnectionId::new);
        // Those with a long header make connections, and are answered where they come from.
        datagram.first().is_some_and(|first| first & LONG_HEADER == 0)
            && id.is_some_and(|id| ids.validate(&id).is_ok())
    }
}

impl fmt::Debug for Compass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Compass").field("paths", &*self.paths()).finish_non_exhaustive()
    }
}

/// A socket on the running event loop.
#[derive(Debug)]
pub(super) struct Roaming {
    datagrams: Arc<Datagrams>,
    compass: Compass,
    /// From which QUIC answers, where that is not the one that is bound.
    source: OnceLock<IpAddr>,
    /// It may be gone: the kernel says from which address to answer.
    has_moved: AtomicBool,
    is_of_ipv6: bool,
}

impl Roaming {
    pub(super) fn new(socket: UdpSocket, compass: Compass) -> io::Result<Roaming> {
        let is_of_ipv6 = socket.local_addr()?.is_ipv6();
        let (datagrams, has_moved) = (Arc::new(Datagrams::new(socket)?), AtomicBool::new(false));
        Ok(Roaming { datagrams, compass, source: OnceLock::new(), has_moved, is_of_ipv6 })
    }

    /// Another one with the same port, on whatever address this machine has now. Whoever learns of the new address
    /// elsewhere knows the port already.
    pub(super) fn moved(&self) -> io::Result<Roaming> {
        let former = self.datagrams.socket();
        let bound = former.local_addr()?;
        let (family, anywhere) = match bound.ip() {
            IpAddr::V4(_) => (AddressFamily::INET, IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
            IpAddr::V6(_) => (AddressFamily::INET6, IpAddr::V6(Ipv6Addr::UNSPECIFIED)),
        };
        let next = rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
        // QUIC keeps the former one until something has come by the next. Both must allow it, and nobody else does.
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

    /// The address that peers know, as far as there is one.
    pub(super) fn source(&self) -> io::Result<Option<IpAddr>> {
        let bound = self.datagrams.socket().local_addr()?.ip();
        let own = self.source.get().filter(|_| !self.has_moved.load(Ordering::Relaxed));
        Ok(if bound.is_unspecified() { own.copied() } else { Some(bound) })
    }

    /// True if it is bound to all addresses of this machine.
    pub(super) fn is_everywhere(&self) -> io::Result<bool> {
        Ok(self.datagrams.socket().local_addr()?.ip().is_unspecified())
    }

    /// An address as this socket and QUIC write it: one for both kinds has those of IPv4 as ones of IPv6.
    fn written(&self, addr: SocketAddr) -> SocketAddr {
        match (addr.ip(), self.is_of_ipv6) {
            (IpAddr::V4(ip), true) => SocketAddr::new(ip.to_ipv6_mapped().into(), addr.port()),
            _ => addr,
        }
    }

    /// Answers from whatever address leads to a peer.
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
            // What does not leave now is sent again by QUIC.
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

/// An address as everybody else writes it.
pub(super) fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// Set in the first byte of the packets that make a connection (RFC 9000, section 17.2).
const LONG_HEADER: u8 = 0x80;
