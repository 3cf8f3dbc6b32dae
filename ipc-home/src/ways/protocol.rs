//! What the four wardens of a way say to each other.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use transport::KeyHash;
use transport::text::Text;

use super::queue::{Capacity, Stretch};

/// One end of a way, as its home warden numbers them.
pub type WayId = u64;

/// A descriptor at home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Descriptor {
    /// Whose it is.
    pub pid: u32,
    /// Its number.
    pub fd: i32,
}

/// All that the calls on one end depend on. Whatever changes it folds the way first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// Its descriptors, and whether each blocks.
    pub holders: Vec<(Descriptor, bool)>,
    /// The epoll instances that may watch it: those of its holders that have one descriptor, which no other instance watches.
    pub epolls: Vec<Descriptor>,
    /// For what it reads.
    pub inbound: Capacity,
    /// For what it writes.
    pub outbound: Capacity,
    /// The other end's `sockaddr`, as `recvmsg` gives it.
    pub sender: Vec<u8>,
}

/// The other end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Partner {
    /// Its number.
    pub way: WayId,
    /// Of its guest warden.
    pub key: KeyHash,
    /// Where home reaches that.
    pub ip: IpAddr,
    /// The name of its guest.
    pub node: Text,
}

/// An entry of an epoll instance. The guest keeps it while the way is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    /// The instance.
    pub epoll: Descriptor,
    /// What it watches, in the same process.
    pub fd: i32,
    /// `EPOLLIN` and the like; the flags for edges and single shots lie above these bits.
    pub events: u16,
    /// What the program gets with them.
    pub data: u64,
}

/// What is in one end: taken out of home's kernel, and given back to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// What it has yet to read.
    pub inbound: Stretch,
    /// What it has written and the other end may not have read.
    pub outbound: Stretch,
    /// Who watches it.
    pub watches: Vec<Watch>,
}

/// From a home to its guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Meet the partner, and then send no more calls on this end.
    Hold(End, Partner),
    /// The partner waits at this port.
    Dial(u16),
    /// Answer them.
    Open(Content),
    /// Stop, and send the rest.
    Fold,
    /// Forward them again.
    Folded,
    /// The `Watches` have come in time.
    Noted,
}

/// From a guest to its home.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// It waits for the partner at this port.
    Listens(u16),
    /// No call on this end is at home, and none will come.
    Held,
    /// It answers none any more.
    Rest {
        /// None if it has not heard `Open`.
        content: Option<Content>,
        /// How many reads and writes it has answered.
        calls: u64,
    },
    /// These replace those of the rest, unless that is poured already.
    Watches(Vec<Watch>),
}

/// From one home warden to the other, or through two relays: none of these may grow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Word {
    /// Mine can be lent.
    Offer {
        /// A descriptor of your end.
        yours: Descriptor,
        /// Of your end.
        inode: u64,
        /// Those of your end, inbound first.
        capacities: [Capacity; 2],
        /// Where mine is.
        mine: Partner,
    },
    /// As my guest has said.
    Listens(u16),
    /// As my guest has said.
    Held,
    /// Your end had written this, and mine has yet to read it.
    Drained(Stretch),
    /// The way is folded; my end has written this last.
    Rest(Stretch),
    /// My end has all that it is to read, and I have closed my descriptors.
    Poured,
}

/// From guest to guest; a frame has a list of them. Ways have the receiver's numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Note {
    /// My end takes bytes.
    Opened(WayId),
    /// So many bytes of the frame's tail were written.
    Written(WayId, usize),
    /// All before this position was read.
    Read(WayId, u64),
    /// Bytes have come when my end was folded already: they are safe only when yours is, too.
    Missed(WayId),
    /// Asks for a `Pong`, behind every `Read` that is due.
    Ping(u64),
    /// All before the `Ping` of this number has arrived.
    Pong(u64),
    /// What follows was written after this guest warden had heard from home so often.
    Heard(KeyHash, u64),
}
