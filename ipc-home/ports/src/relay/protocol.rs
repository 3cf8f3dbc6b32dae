//! The protocol between relays: one stream for each connection of programs, and one for each passed descriptor.

use ipc_home::channels::protocol::PartnerMessage;
use serde::{Deserialize, Serialize};
use transport::NodeId;

use crate::end::FdType;
use crate::names::{Name, SocketKind};
use crate::users::PeerProcess;

/// The first frame of a stream. It is preceded by a stream number that is unique on the link.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum StreamHeader {
    /// A program has connected to one of the receiver's ports, or sends datagrams to it.
    Connect { name: Name, kind: SocketKind, client: PeerProcess, has_address: bool },
    /// The stream of a passed descriptor, to which a message on stream `parent` will refer.
    PassedFd { parent: u64 },
    /// The connection for which the receiver made this shortcut offer continues on this stream.
    Shortcut(ShortcutToken),
    /// Requests the name and usage of each port.
    Usage,
    /// Announces support for [`Frame::DirectChannel`]. A relay without it drops this stream.
    SupportsChannels,
    /// A program has opened the mirror of the receiver's FIFO. Sent only to a relay that does not support `OwnedFifo`.
    Fifo(Name),
    /// Like `Fifo`, with the owner of the mirror, which must match the FIFO's owner. It is acknowledged with `()`; an
    /// older relay drops the stream.
    OwnedFifo { name: Name, uid: u32 },
}

/// Any frame after a stream's header. A stream that ends without `Close` resets its connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Frame {
    /// The tail is one message or a chunk of a byte stream. Passed descriptors attach to its first byte, each with the
    /// number of its own stream.
    Message(Vec<(u64, PassedFd)>),
    /// The program has shut down writing.
    HalfClose,
    /// The program has shut down reading.
    StopReading,
    /// The program has closed its end after `received` messages were delivered to it.
    Close {
        received: u64,
    },
    Route(Route),
    /// A direct channel message from the home warden at the sending end. `None` marks the final one.
    DirectChannel(Option<PartnerMessage>),
}

/// Messages that reroute a connection around nodes that only forward its frames. The two ends negotiate through those
/// nodes, in order with their data, so it works for any number of hops and even if the ends are passed on in the
/// meantime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Route {
    /// Reports to both ends that their connection passes through a third node, which only forwards it.
    Detour,
    /// A shortcut offer, with the node of the offering end and the number of messages that it has sent.
    Offer { node: NodeId, token: ShortcutToken, sent: u64 },
    /// The last frame on the old stream, sent first by the end that accepts the offer and then by the one that made it.
    Moved { token: ShortcutToken, sent: u64 },
}

/// Random bearer token. Knowing it proves that a relay is part of the connection.
pub(super) type ShortcutToken = [u8; 16];

/// A passed descriptor in transit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PassedFd {
    pub(super) fd_type: FdType,
    /// Whether the receiving end makes the shortcut offers.
    pub(super) offers_shortcuts: bool,
    /// Number of times relays have forwarded the descriptor since a program last held it.
    pub(super) hops: u8,
}
