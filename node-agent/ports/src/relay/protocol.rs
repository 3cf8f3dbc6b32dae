//! What relays say to each other: one stream for each connection of programs, and one for each right that is sent along.

use ipc_home::ways::protocol::Word;
use serde::{Deserialize, Serialize};
use transport::NodeId;

use crate::end::Object;
use crate::names::{Kind, Name};
use crate::users::Party;

/// The first frame of a stream, behind a number that no other stream of its link has.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Opening {
    /// A program has connected to your port, or sends datagrams there.
    Connect { name: Name, kind: Kind, client: Party, has_address: bool },
    /// A message on the stream of this number will name me.
    Right { parent: u64 },
    /// The line for which you have made this offer goes on here.
    Shortcut(Token),
    /// Answered by the name and the usage of each port.
    Usage,
    /// I know [`Frame::Way`]. A relay that does not drops this stream.
    KnowsWays,
    /// A program has opened the mirror of your FIFO. Sent only to a relay that does not know `OwnedFifo`.
    Fifo(Name),
    /// The same, with the owner of the mirror, who must be that of the FIFO. It is acknowledged with `()`; an older relay
    /// drops the stream.
    OwnedFifo { name: Name, uid: u32 },
}

/// All others. A stream that ends without `Close` resets its connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Frame {
    /// The tail is one message, or bytes of a stream; rights belong to its first byte, and each names its own stream.
    Message(Vec<(u64, Right)>),
    /// The program sends no more.
    HalfClose,
    /// The program takes no more.
    StopReading,
    /// The program has closed its end, and was given so many messages.
    Close {
        received: u64,
    },
    Route(Route),
    /// A word of the home warden at this end about a direct way; `None` is its last.
    Way(Option<Word>),
}

/// How a line leaves nodes that only pass its frames on. The two ends agree through these nodes, in the order of their
/// messages, so it does not matter how many there are or that the ends are given away meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Route {
    /// From such a node, to both ends.
    Detour,
    /// From the end that leads: I am at this node, and have sent so many messages.
    Offer { node: NodeId, token: Token, sent: u64 },
    /// The last frame on the old way: first from the other end, then from the one that leads.
    Moved { token: Token, sent: u64 },
}

/// Drawn by chance: whoever knows it is on the line.
pub(super) type Token = [u8; 16];

/// A descriptor on its way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Right {
    pub(super) object: Object,
    /// Whether the end that gets it makes the offers.
    pub(super) leads: bool,
    /// How often relays have passed it on since a program had it.
    pub(super) hops: u8,
}
