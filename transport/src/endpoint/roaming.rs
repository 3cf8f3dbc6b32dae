//! The socket of a warden's endpoint, which survives changes of the local address and of its peers' addresses.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, ConnectionId, ConnectionIdGenerator, UdpPoller};
use quinn_proto::HashedConnectionIdGenerator;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use super::config::PacketSize;
use super::datagrams::DatagramSocket;
use super::fragments::LONG_HEADER_BIT;
use super::large_packets::{PACKETS_PER_BATCH_MAX, PacketReceiver, PacketSender};
use super::low_delay::LargePacketBan;
use super::paths::PeerAddrTable;
use super::socket;

/// The state that an endpoint keeps when it replaces its socket after a change of the local address.
#[derive(Clone, derive_more::Debug)]
pub(super) struct RoamingState {
    paths: Arc<Mutex<PeerAddrTable>>,
    /// Key with which this endpoint recognises the connection IDs that it has issued.
    #[debug(skip)]
    connection_id_key: u64,
    pub(super) large_packet_ban: LargePacketBan,
}

impl RoamingState {
    pub(super) fn new() -> RoamingState {
        // `RandomState` provides a random key.
        RoamingState {
            paths: Arc::default(),
            connection_id_key: RandomState::new().hash_one(()),
            large_packet_ban: LargePacketBan::default(),
        }
    }

    pub(super) fn paths(&self) -> MutexGuard<'_, PeerAddrTable> {
        self.paths.lock()
    }

    /// Returns the endpoint's connection ID generator.
    pub(super) fn connection_id_generator(&self) -> HashedConnectionIdGenerator {
        HashedConnectionIdGenerator::from_key(self.connection_id_key)
    }

    /// Returns whether a datagram's header shows that it belongs to an established connection of this endpoint.
    fn has_our_connection_id(&self, datagram: &[u8]) -> bool {
        let ids = self.connection_id_generator();
        let id = datagram.get(1..=ids.cid_len()).map(ConnectionId::new);
        // Long-header packets belong to handshakes, and replies to them go to their source address.
        datagram.first().is_some_and(|first| first & LONG_HEADER_BIT == 0)
            && id.is_some_and(|id| ids.validate(&id).is_ok())
    }
}

/// A UDP socket that translates peer addresses, registered with the running event loop.
#[derive(Debug)]
pub(super) struct RoamingSocket {
    socket: Arc<DatagramSocket>,
    /// The state of fragmentation, if the endpoint uses [`PacketSize::Large`].
    large_packets: Option<Mutex<(PacketSender, PacketReceiver)>>,
    state: RoamingState,
    /// The source address that QUIC uses for replies, if it differs from the bound address.
    reply_source_ip: OnceLock<IpAddr>,
    /// Whether the kernel chooses the source address of outgoing datagrams, because the previous one may no longer
    /// exist.
    kernel_chooses_source: AtomicBool,
    is_ipv6: bool,
}

impl RoamingSocket {
    pub(super) fn new(
        socket: UdpSocket,
        state: RoamingState,
        packet_size: PacketSize,
    ) -> io::Result<RoamingSocket> {
        let large_packets = (packet_size == PacketSize::Large).then(Mutex::default);
        let is_ipv6 = socket.local_addr()?.is_ipv6();
        let datagrams = Arc::new(DatagramSocket::new(socket)?);
        let (reply_source_ip, kernel_chooses_source) = (OnceLock::new(), AtomicBool::new(false));
        Ok(RoamingSocket {
            socket: datagrams,
            large_packets,
            state,
            reply_source_ip,
            kernel_chooses_source,
            is_ipv6,
        })
    }

    /// Creates a new socket with the same UDP port, bound to all current addresses of this machine. Keeping the port
    /// means that a peer only needs to learn the new IP address.
    pub(super) fn rebind(&self, packet_size: PacketSize) -> io::Result<RoamingSocket> {
        let old_socket = self.socket.socket();
        let bound = old_socket.local_addr()?;
        let family = if self.is_ipv6 { AddressFamily::INET6 } else { AddressFamily::INET };
        let next = rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
        // QUIC keeps the old socket until a packet arrives on the new one, so both need `SO_REUSEADDR`. It is cleared
        // after the bind so that no other socket can share the UDP port.
        sockopt::set_socket_reuseaddr(old_socket, true)?;
        sockopt::set_socket_reuseaddr(&next, true)?;
        rustix::net::bind(&next, &SocketAddr::new(socket::wildcard_ip(bound), bound.port()))?;
        sockopt::set_socket_reuseaddr(&next, false)?;
        let next = UdpSocket::from(next);
        socket::enlarge_buffers(&next);
        let next = RoamingSocket::new(next, self.state.clone(), packet_size)?;
        next.let_kernel_choose_source();
        Ok(next)
    }

    /// Returns the local IP address that peers know, if there is one.
    pub(super) fn ip_known_to_peers(&self) -> io::Result<Option<IpAddr>> {
        let bound = self.local_addr()?.ip();
        let reply_source =
            self.reply_source_ip.get().filter(|_| !self.kernel_chooses_source.load(Ordering::Relaxed));
        Ok(if bound.is_unspecified() { reply_source.copied() } else { Some(bound) })
    }

    pub(super) fn has_unread_datagram(&self) -> bool {
        self.socket.socket().peek_from(&mut [0]).is_ok()
    }

    /// Returns whether the socket is bound to the wildcard address.
    pub(super) fn is_wildcard(&self) -> io::Result<bool> {
        Ok(self.local_addr()?.ip().is_unspecified())
    }

    /// Converts an address to the form that this socket and QUIC use: a dual-stack socket needs IPv4-mapped IPv6
    /// addresses.
    fn to_address_family(&self, addr: SocketAddr) -> SocketAddr {
        match (addr.ip(), self.is_ipv6) {
            (IpAddr::V4(ip), true) => SocketAddr::new(ip.to_ipv6_mapped().into(), addr.port()),
            _ => addr,
        }
    }

    fn large_packets(&self) -> Option<MutexGuard<'_, (PacketSender, PacketReceiver)>> {
        Some(self.large_packets.as_ref()?.lock())
    }

    /// Lets the kernel choose the source address by the route to each peer.
    pub(super) fn let_kernel_choose_source(&self) {
        self.kernel_chooses_source.store(true, Ordering::Relaxed);
    }
}

impl AsyncUdpSocket for RoamingSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.socket).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Transmit { ecn, contents, segment_size, .. } = *transmit;
        if let Some(ip) = transmit.src_ip {
            self.reply_source_ip.get_or_init(|| ip.to_canonical());
        }
        let src_ip = transmit.src_ip.filter(|_| !self.kernel_chooses_source.load(Ordering::Relaxed));
        let send = |destination| {
            let destination = self.to_address_family(destination);
            let transmit = Transmit { destination, ecn, contents, segment_size, src_ip };
            match self.large_packets() {
                Some(mut large) => large.0.try_send(&self.socket, &transmit, &self.state.large_packet_ban),
                None => self.socket.try_send(&transmit),
            }
        };
        let (current, candidates) = self.state.paths().destinations(canonical_addr(transmit.destination));
        for candidate in candidates {
            // Errors are ignored: QUIC retransmits whatever is not sent now.
            let _ = send(candidate);
        }
        send(current)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let is_ours = |datagram: &[u8]| self.state.has_our_connection_id(datagram);
        let received = ready!(match self.large_packets() {
            Some(mut large) => large.1.poll_recv(cx, &self.socket, (buffers, metas), is_ours),
            None => self.socket.poll_recv(cx, buffers, metas),
        })?;
        let mut paths = self.state.paths();
        for (meta, buffer) in metas.iter_mut().zip(buffers).take(received) {
            let from = canonical_addr(meta.addr);
            if !paths.needs_no_translation(from) && is_ours(buffer) {
                meta.addr = self.to_address_family(paths.on_datagram(from, Instant::now()));
            }
        }
        Poll::Ready(Ok(received))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.socket().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        let segments = self.socket.udp_state.max_gso_segments();
        if self.large_packets.is_some() { segments.min(PACKETS_PER_BATCH_MAX) } else { segments }
    }

    fn max_receive_segments(&self) -> usize {
        if self.large_packets.is_some() { 1 } else { self.socket.udp_state.gro_segments() }
    }

    fn may_fragment(&self) -> bool {
        self.socket.udp_state.may_fragment()
    }
}

/// Converts an IPv4-mapped IPv6 address to plain IPv4.
pub(super) fn canonical_addr(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}
