//! An endpoint's UDP socket, tuned to make as few system calls as possible.
//!
//! quinn's own socket reads again after each batch of datagrams until it gets `EAGAIN`, and only then processes them.
//! This socket treats a partial batch as proof that the queue is empty; the next datagram raises a new event. quinn's
//! socket also always polls for writability, so every datagram wakes its sender when it leaves the socket buffer. This
//! socket polls for writability only after the buffer was full.

use std::io::{self, IoSliceMut};
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use quinn::UdpPoller;
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::standby;

/// A UDP socket registered with the running event loop.
#[derive(Debug)]
pub(super) struct DatagramSocket {
    socket: AsyncFd<UdpSocket>,
    pub(super) udp_state: UdpSocketState,
    /// Set when the kernel's send buffer was full; senders then wait until the socket is writable.
    is_send_buffer_full: AtomicBool,
}

impl DatagramSocket {
    pub(super) fn new(socket: UdpSocket) -> io::Result<DatagramSocket> {
        socket.set_nonblocking(true)?;
        let state = UdpSocketState::new((&socket).into())?;
        let socket = register_socket(socket, Interest::READABLE)?;
        Ok(DatagramSocket { socket, udp_state: state, is_send_buffer_full: AtomicBool::new(false) })
    }

    pub(super) fn socket(&self) -> &UdpSocket {
        self.socket.get_ref()
    }

    /// Waits until the socket is writable.
    async fn wait_writable(&self) -> io::Result<()> {
        let socket = register_socket(self.socket.get_ref().try_clone()?, Interest::WRITABLE)?;
        socket.writable().await?.retain_ready();
        self.is_send_buffer_full.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Returns a poller with which one connection waits until this socket is writable.
    pub(super) fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritablePoller { socket: self, writable_future: None })
    }

    /// Sends a batch of datagrams without blocking.
    pub(super) fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let (long, short) = split_short_last_datagram(transmit);
        let send = |part: &Transmit<'_>| self.udp_state.send(self.socket.get_ref().into(), part);
        let sent = send(&long).and_then(|()| short.as_ref().map_or(Ok(()), send));
        if sent.as_ref().is_err_and(is_would_block) {
            self.is_send_buffer_full.store(true, Ordering::Relaxed);
        }
        sent
    }

    /// Receives a batch of datagrams, and returns how many of `buffers` were filled.
    pub(super) fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        if standby::is_current_thread() {
            let received = self.udp_state.recv(self.socket.get_ref().into(), buffers, metas);
            return received.map_or(Poll::Pending, |received| Poll::Ready(Ok(received)));
        }
        loop {
            let mut guard = ready!(self.socket.poll_read_ready(cx))?;
            match self.udp_state.recv(self.socket.get_ref().into(), buffers, metas) {
                Ok(received) => {
                    if received < buffers.len() {
                        // This clears only the readiness that was observed before the read.
                        guard.clear_ready();
                    }
                    return Poll::Ready(Ok(received));
                }
                Err(error) if is_would_block(&error) => guard.clear_ready(),
                // The error refers to a datagram sent earlier, and QUIC detects such losses itself.
                Err(_) => {}
            }
        }
    }
}

/// Splits a short final datagram off a batch, so that it is sent separately.
///
/// If the interface's MTU has become too small for the long datagrams, the kernel drops the whole batch. QUIC would see
/// that short datagrams are lost too, conclude that size is not the cause, and never lower its MTU.
fn split_short_last_datagram<'a>(transmit: &Transmit<'a>) -> (Transmit<'a>, Option<Transmit<'a>>) {
    let Transmit { destination, ecn, contents, segment_size, src_ip } = *transmit;
    let part =
        |contents: &'a [u8], segment_size| Transmit { destination, ecn, contents, segment_size, src_ip };
    let Some(length) = segment_size.filter(|length| contents.len() > *length && *length > MTU_BYTES_MIN)
    else {
        return (part(contents, segment_size), None);
    };
    let (long, short) = contents.split_at(contents.len() - contents.len() % length);
    if short.is_empty() || short.len() > MTU_BYTES_MIN {
        return (part(contents, segment_size), None);
    }
    (part(long, (long.len() > length).then_some(length)), Some(part(short, None)))
}

/// Datagram size that every QUIC path supports (RFC 9000, section 14).
const MTU_BYTES_MIN: usize = 1200;

/// Waits for the socket to become writable on behalf of one connection.
#[derive(derive_more::Debug)]
struct WritablePoller {
    socket: Arc<DatagramSocket>,
    #[debug(skip)]
    writable_future: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl UdpPoller for WritablePoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.writable_future.is_none() && !self.socket.is_send_buffer_full.load(Ordering::Relaxed) {
            return Poll::Ready(Ok(()));
        }
        if standby::is_current_thread() {
            // Its next poll tries to send again.
            self.writable_future = None;
            self.socket.is_send_buffer_full.store(false, Ordering::Relaxed);
            return Poll::Pending;
        }
        let socket = Arc::clone(&self.socket);
        let waiting =
            self.writable_future.get_or_insert_with(|| Box::pin(async move { socket.wait_writable().await }));
        let ready = ready!(waiting.as_mut().poll(cx));
        self.writable_future = None;
        Poll::Ready(ready)
    }
}

/// Registers a socket with the event loop for one direction.
#[expect(
    deprecated,
    reason = "a UdpSocket owns its descriptor, and the non-deprecated constructor is unsafe"
)]
fn register_socket(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    AsyncFd::with_interest(socket, interest)
}

fn is_would_block(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use super::*;

    fn loopback_socket() -> Arc<DatagramSocket> {
        Arc::new(DatagramSocket::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap())
    }

    async fn recv_batch(socket: &DatagramSocket) -> usize {
        let (mut first, mut second, mut third) = ([0; 64], [0; 64], [0; 64]);
        let mut buffers = [&mut first, &mut second, &mut third].map(|buffer| IoSliceMut::new(buffer));
        let mut metas = [RecvMeta::default(); 3];
        poll_fn(|cx| socket.poll_recv(cx, &mut buffers, &mut metas)).await.unwrap()
    }

    #[test]
    fn a_short_final_datagram_is_sent_separately() {
        let destination = ([127, 0, 0, 1], 1).into();
        let batch = |contents, segment_size| Transmit {
            destination,
            ecn: None,
            contents,
            segment_size,
            src_ip: None,
        };
        let bytes = [0; 20_000];
        for (length, segment, expected) in [
            (6789, Some(6500), ((6500, None), Some(289))),
            (13_300, Some(6500), ((13_000, Some(6500)), Some(300))),
            (13_000, Some(6500), ((13_000, Some(6500)), None)),
            (8000, Some(6500), ((8000, Some(6500)), None)),
            (2500, Some(1200), ((2500, Some(1200)), None)),
            (300, None, ((300, None), None)),
        ] {
            let transmit = batch(&bytes[..length], segment);
            let (long, short) = split_short_last_datagram(&transmit);
            let seen = ((long.contents.len(), long.segment_size), short.map(|short| short.contents.len()));
            assert_eq!(seen, expected, "{length} bytes in segments of {segment:?}");
        }
    }

    #[tokio::test]
    async fn every_datagram_is_received_after_full_and_partial_batches() {
        let socket = loopback_socket();
        let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
        sender.connect(socket.socket().local_addr().unwrap()).unwrap();
        for batch in [1, 2, 3, 1, 3, 2] {
            for _ in 0..batch {
                sender.send(b"x").unwrap();
            }
            assert_eq!(recv_batch(&socket).await, batch);
        }
        let nothing = tokio::time::timeout(Duration::from_millis(10), recv_batch(&socket)).await;
        assert!(nothing.is_err());
        sender.send(b"x").unwrap();
        assert_eq!(recv_batch(&socket).await, 1);
    }

    #[tokio::test]
    async fn a_blocked_sender_resumes_when_the_socket_is_writable() {
        let socket = loopback_socket();
        let mut poller = Arc::clone(&socket).create_io_poller();
        assert!(poll_fn(|cx| Poll::Ready(poller.as_mut().poll_writable(cx).is_ready())).await);
        socket.is_send_buffer_full.store(true, Ordering::Relaxed);
        // The first poll registers with the event loop, which then reports the socket as writable.
        assert!(poll_fn(|cx| Poll::Ready(poller.as_mut().poll_writable(cx).is_pending())).await);
        poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
        assert!(!socket.is_send_buffer_full.load(Ordering::Relaxed));
    }
}
