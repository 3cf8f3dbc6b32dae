//! A connection to an identified peer.

use std::collections::VecDeque;
use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use quinn::{ConnectionError, RecvStream, SendStream};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use super::config::{WARDEN_STREAMS_INITIAL, WARDEN_STREAMS_MAX};
use super::low_delay::LowDelayController;
use super::roaming::canonical_addr;
use super::{RESET_UNKNOWN_CHANNEL, tls};
use crate::addr::{KeyHash, NodeId};
use crate::channel::StreamKind;
use crate::frame::{FrameError, FrameReceiver, FrameSender};
use crate::identity::NodeCertificate;

/// A connection to an authenticated peer. Clones are handles to the same connection, which ends when either side closes
/// it or when the last handle and stream are dropped.
#[derive(Clone, Debug)]
pub struct Connection {
    quic: quinn::Connection,
    state: Arc<ConnectionState>,
    /// Whether the peer's stream limit rises once it has opened half of [`WARDEN_STREAMS_INITIAL`].
    raises_stream_limit: bool,
}

#[derive(Debug)]
struct ConnectionState {
    peer: Peer,
    version: u16,
    /// Incoming streams whose first byte, which identifies the [`StreamKind`], has not arrived yet. They are stored here
    /// so that `accept` is cancel-safe.
    unidentified_streams: Mutex<VecDeque<UnidentifiedStream>>,
}

#[derive(Debug)]
struct UnidentifiedStream {
    sender: SendStream,
    receiver: RecvStream,
    deadline: Instant,
}

/// The identity of the peer of a connection.
#[derive(Clone, Debug, derive_more::Display, PartialEq, Eq)]
pub enum Peer {
    /// A node of the cluster.
    #[display("node {name} ({id})")]
    Node {
        /// Node ID, derived from the node's public key.
        id: NodeId,
        /// Node name, taken from the node's certificate.
        name: String,
    },
    /// A warden, identified by its key hash.
    #[display("warden {_0}")]
    Warden(KeyHash),
    /// An unauthenticated node that wants to join the cluster.
    #[display("joining node")]
    Joiner,
}

/// The reason why a connection was closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Closed {
    /// This side closed the connection.
    #[error("connection closed by this side")]
    Locally,
    /// The peer closed the connection.
    #[error("closed by the peer: {reason} (code {code})")]
    ByPeer {
        /// Close code sent by the peer.
        code: u64,
        /// Close reason sent by the peer.
        reason: String,
    },
    /// The idle timeout expired.
    #[error("connection timed out: no response from the peer")]
    TimedOut,
    /// The connection failed with a QUIC error.
    #[error("connection lost")]
    Lost(#[source] ConnectionError),
}

impl Connection {
    pub(super) fn new(quic: quinn::Connection, peer: Peer, version: u16) -> Connection {
        let shared = Arc::new(ConnectionState { peer, version, unidentified_streams: Mutex::default() });
        Connection { quic, state: shared, raises_stream_limit: false }
    }

    /// Lets a warden that opens many streams have up to [`WARDEN_STREAMS_MAX`] of them.
    pub(super) fn with_rising_stream_limit(self) -> Connection {
        Connection { raises_stream_limit: true, ..self }
    }

    /// Opens a stream for `channel`, waiting while the peer's stream limit is reached. If a frame is sent immediately,
    /// the channel byte goes in the same packet.
    ///
    /// # Errors
    /// [`FrameError::Write`] if the connection is closed.
    pub async fn open(&self, channel: StreamKind) -> Result<(FrameSender, FrameReceiver), FrameError> {
        let (mut sender, receiver) =
            self.quic.open_bi().await.map_err(|error| FrameError::Write(error.into()))?;
        sender.write_all(&[channel as u8]).await.map_err(|error| FrameError::Write(error.into()))?;
        Ok((FrameSender::new(sender), FrameReceiver::new(receiver)))
    }

    /// Returns the next stream that the peer opened, or `None` once the connection is closed. A stream for an unknown
    /// channel is reset with [`RESET_UNKNOWN_CHANNEL`] and skipped. Cancel-safe.
    pub async fn accept(&self) -> Option<(StreamKind, FrameSender, FrameReceiver)> {
        let mut pending_streams = self.state.unidentified_streams.lock().await;
        loop {
            let (index, byte) = tokio::select! {
                biased;
                ready = next_stream_type_byte(&mut pending_streams) => ready,
                opened = self.quic.accept_bi() => {
                    let ((sender, receiver), deadline) = (opened.ok()?, Instant::now() + STREAM_TYPE_TIMEOUT);
                    // QUIC hands out every stream in order, so each index occurs exactly once.
                    if self.raises_stream_limit && sender.id().index() == u64::from(WARDEN_STREAMS_INITIAL / 2) {
                        self.quic.set_max_concurrent_bi_streams(WARDEN_STREAMS_MAX.into());
                    }
                    pending_streams.push_back(UnidentifiedStream { sender, receiver, deadline });
                    continue;
                }
            };
            let UnidentifiedStream { mut sender, mut receiver, .. } = pending_streams.remove(index)?;
            if let Some(channel) = StreamKind::from_repr(byte) {
                return Some((channel, FrameSender::new(sender), FrameReceiver::new(receiver)));
            }
            // These calls fail only if the stream is already closed, which is the goal.
            let _ = sender.reset(RESET_UNKNOWN_CHANNEL.into());
            let _ = receiver.stop(RESET_UNKNOWN_CHANNEL.into());
        }
    }

    /// Sends an unreliable datagram, which arrives at most once. A datagram that is too large for the path is dropped.
    pub fn send_datagram(&self, content: Vec<u8>) {
        // Errors are ignored: callers that cannot tolerate loss use a stream.
        let _ = self.quic.send_datagram(content.into());
    }

    /// Returns the next datagram from the peer, or `None` once the connection is closed. If unread datagrams pile up,
    /// the oldest are dropped. Cancel-safe.
    pub async fn recv_datagram(&self) -> Option<Bytes> {
        self.quic.read_datagram().await.ok()
    }

    /// Returns the identity of the peer.
    #[must_use]
    pub fn peer(&self) -> &Peer {
        &self.state.peer
    }

    /// Returns whether the peer presented a certificate issued by the given node CA (a PEM certificate).
    #[must_use]
    pub fn is_peer_certified_by(&self, authority_pem: &str) -> bool {
        let Some(presented) = tls::peer_certificate(&self.quic) else { return false };
        NodeCertificate::parse(&presented).is_ok_and(|certificate| certificate.is_issued_by(authority_pem))
    }

    /// Returns the negotiated protocol version.
    #[must_use]
    pub fn version(&self) -> u16 {
        self.state.version
    }

    /// Returns the peer's current address, which can change during the connection.
    #[must_use]
    pub fn remote_address(&self) -> SocketAddr {
        canonical_addr(self.quic.remote_address())
    }

    /// Returns the smoothed round-trip time.
    #[must_use]
    pub fn rtt(&self) -> Duration {
        self.quic.rtt()
    }

    /// Returns the number of UDP payload bytes sent, including QUIC's overhead and retransmissions.
    #[must_use]
    pub fn bytes_sent(&self) -> u64 {
        self.quic.stats().udp_tx.bytes
    }

    /// Returns the send time of the newest packet that the peer has acknowledged, or `None` if it has acknowledged
    /// nothing on the current path.
    pub(super) fn last_acked_send_time(&self) -> Option<std::time::Instant> {
        let controller = self.quic.congestion_state().into_any().downcast::<LowDelayController>().ok()?;
        controller.last_acked_send_time
    }

    /// Returns the number of UDP payload bytes received.
    #[must_use]
    pub fn bytes_received(&self) -> u64 {
        self.quic.stats().udp_rx.bytes
    }

    /// Closes the connection immediately; frames that the peer has not read yet may be lost. The peer sees the code and
    /// the reason in its [`Closed`].
    pub fn close(&self, code: u32, reason: &str) {
        self.quic.close(code.into(), reason.as_bytes());
    }

    /// Returns why the connection was closed, or `None` if it is still open.
    #[must_use]
    pub fn close_reason(&self) -> Option<Closed> {
        self.quic.close_reason().map(Closed::from)
    }

    /// Waits until the connection is closed.
    pub async fn closed(&self) -> Closed {
        self.quic.closed().await.into()
    }
}

impl From<ConnectionError> for Closed {
    fn from(error: ConnectionError) -> Closed {
        match error {
            ConnectionError::LocallyClosed => Closed::Locally,
            ConnectionError::TimedOut => Closed::TimedOut,
            ConnectionError::ApplicationClosed(close) => Closed::ByPeer {
                code: close.error_code.into_inner(),
                reason: String::from_utf8_lossy(&close.reason).into_owned(),
            },
            other => Closed::Lost(other),
        }
    }
}

/// Waits for any stream to deliver its first byte, which identifies its [`StreamKind`], and returns the stream's index and
/// the byte (0 if the stream ended or timed out). Streams are not awaited in order, because flow control may block an
/// earlier stream until later ones are read.
async fn next_stream_type_byte(pending_streams: &mut VecDeque<UnidentifiedStream>) -> (usize, u8) {
    let Some(due) = pending_streams.front().map(|stream| stream.deadline) else { return pending().await };
    let ready = poll_fn(|context| {
        for (index, stream) in pending_streams.iter_mut().enumerate() {
            let mut first = [0];
            if let Poll::Ready(read) = stream.receiver.poll_read(context, &mut first) {
                return Poll::Ready((index, if read.is_ok() { first[0] } else { 0 }));
            }
        }
        Poll::Pending
    });
    timeout_at(due, ready).await.unwrap_or_default()
}

/// An incoming stream is reset if its first byte, which identifies the [`StreamKind`], does not arrive within this time.
const STREAM_TYPE_TIMEOUT: Duration = Duration::from_secs(5);
