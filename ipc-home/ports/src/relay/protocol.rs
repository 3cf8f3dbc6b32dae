//! The protocol between relays: one stream for each connection of programs, and one for each passed descriptor.

use ipc_home::channels::protocol::PartnerMessage;
use serde::{Deserialize, Serialize};
use transport::NodeId;

use crate::local_fd::FdType;
use crate::names::{PortName, SocketKind};
use crate::users::PeerProcess;

/// The first frame of a stream. It is preceded by a stream number that is unique on the link.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum StreamHeader {
    /// A program has connected to one of the receiver's ports, or sends datagrams to it.
    Connect { name: PortName, kind: SocketKind, client: PeerProcess, has_address: bool },
    /// The stream of a passed descriptor, to which a message on stream `parent` will refer.
    PassedFd { parent: u64 },
    /// Accepts the receiver's reroute offer with this token: the rerouted connection continues on this stream.
    Reroute(RerouteToken),
    /// Requests the name and usage of each of the receiver's ports.
    Usage,
    /// Announces that the sending relay supports [`Frame::DirectChannel`]. An older relay drops this stream.
    HasDirectChannels,
    /// A program has opened the mirror of the receiver's FIFO. Sent only to a relay that does not support `OwnedFifo`.
    Fifo(PortName),
    /// Like `Fifo`, with the owner of the mirror, which must match the FIFO's owner. It is acknowledged with `()`; an
    /// older relay drops the stream.
    OwnedFifo { name: PortName, uid: u32 },
}

/// Any frame after a stream's header. A stream that ends without `Close` resets its connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Frame {
    /// Data from the program: the frame's payload is one message or a chunk of a byte stream. The listed descriptors
    /// are passed with its first byte, each with the number of its own stream.
    Message(Vec<(u64, PassedFd)>),
    /// The program has shut down writing.
    HalfClose,
    /// The program has shut down reading.
    StopReading,
    /// The program has closed its socket or pipe after `received` messages were delivered to it.
    Close {
        received: u64,
    },
    Route(RerouteMessage),
    /// A direct channel message from the home warden on the sending node. `None` means that no more follow.
    DirectChannel(Option<PartnerMessage>),
}

/// Messages that reroute a connection. After a program has passed its socket to another node, the first node only
/// forwards frames, and the two outer relays replace that path with a stream between themselves. They negotiate along
/// the old path, in order with their data, so this works for any number of hops and even if a socket is passed on again
/// meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RerouteMessage {
    /// Tells the relays at both ends of a connection that it passes through a third node, which only forwards it.
    Detour,
    /// Asks the relay at the connection's other end to open a stream straight to `node` and continue there. `sent` is
    /// the number of messages that the offering relay has sent.
    Offer { node: NodeId, token: RerouteToken, sent: u64 },
    /// The last frame on the old stream of a rerouted connection, sent first by the relay that accepts the offer and
    /// then by the one that made it.
    Switched { token: RerouteToken, sent: u64 },
}

/// Random bearer token of a reroute offer. Knowing it proves that a relay is part of the connection.
pub(super) type RerouteToken = [u8; 16];

/// Describes a descriptor that a program passes to another node with `SCM_RIGHTS`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PassedFd {
    pub(super) fd_type: FdType,
    /// Whether the receiving relay is the side of the descriptor's connection that offers to reroute it.
    pub(super) offers_reroute: bool,
    /// Number of times relays have forwarded the descriptor since a program last held it.
    pub(super) hops: u8,
}
