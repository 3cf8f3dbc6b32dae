//! Inputs and outputs of the SWIM failure detector.

use std::time::Duration;

use policy::balance::NodeNumber;

use super::datagram::Datagram;

/// An input to the failure detector. `now` is the node's monotonic clock.
#[derive(Clone, Debug)]
pub enum Event<'a> {
    /// The current member list, which may include this node. All other nodes are forgotten.
    MemberList(&'a [NodeNumber]),
    /// The clock has advanced, so that timers of the failure detector may be due.
    Tick {
        /// Current time.
        now: Duration,
    },
    /// A datagram was received. The caller has verified that it came from the sender named in its header.
    Received {
        /// Current time.
        now: Duration,
        /// The decoded datagram.
        datagram: Datagram,
    },
}

/// An output of the failure detector, for the caller to act on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send these bytes as a datagram. It may be lost, or dropped if there is no connection.
    Send {
        /// Recipient node.
        to: NodeNumber,
        /// The encoded datagram.
        bytes: Vec<u8>,
    },
    /// A node was declared dead.
    Died(NodeNumber),
}
