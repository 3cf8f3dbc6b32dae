//! The transfer rates that agents measure for `homing flows`.
//!
//! A guest knows how much passes through each descriptor of a body, and home knows which pipe or socket the descriptor
//! refers to. Each node reports its part as [`NodeRates`], and the viewer's agent joins them into [`ClusterRates`].

use derive_more::{Add, Sum};
use ipc_messages::traffic::ProcessFd;
use serde::{Deserialize, Serialize};
use transport::wire::added;

/// A transfer rate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, Add, Sum)]
pub struct Rate {
    /// Bytes per second.
    pub bytes_per_s: f32,
    /// Messages per second.
    pub messages_per_s: f32,
}

impl Rate {
    /// Returns whether anything is transferred. It is false for negative and non-finite values from a faulty peer.
    #[must_use]
    pub fn is_active(&self) -> bool {
        let parts = [self.bytes_per_s, self.messages_per_s];
        parts.iter().all(|part| part.is_finite() && *part >= 0.0) && parts.iter().any(|part| *part > 0.0)
    }
}

/// The rates that one node has measured. Rates of zero are left out.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeRates {
    /// The processes of this home that are away.
    pub away: Vec<AwayProcess>,
    /// The guest families whose wardens count their traffic.
    pub hosted: Vec<HostedFamily>,
    /// The receive rates of the TCP sockets of this home's processes, by inode.
    pub tcp_received: Vec<(u64, Rate)>,
    /// The traffic between nodes that this node counts.
    pub links: Vec<LinkRate>,
    /// The processes of this home whose shared memory stays here while they are away, including idle ones.
    #[serde(default, with = "added")]
    pub shared_memory: Vec<SharedMemoryRate>,
}

/// The remote accesses of one process to all its shared memory that stays at home.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SharedMemoryRate {
    /// PID and command name of the process that is away.
    pub process: (u32, String),
    /// PID and command name of the oldest sharer that runs at home, or of the process itself if there is none.
    pub sharer: (u32, String),
    /// Number of shared memory objects.
    pub objects: u32,
    /// A message is one remote access or futex call. `None` until there are two samples.
    pub rate: Option<Rate>,
}

/// A process that runs on a guest, as its home sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwayProcess {
    /// PID at home.
    pub pid: u32,
    /// The guest.
    pub at: String,
    /// Its pipes and connected sockets.
    pub descriptors: Vec<OpenDescriptor>,
}

/// A descriptor of a pipe or a connected socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenDescriptor {
    /// Descriptor number.
    pub fd: i32,
    /// Inode number of the pipe or socket.
    pub inode: u64,
    /// Inode number of the peer of a Unix socket.
    pub peer_inode: Option<u64>,
    /// Whether this is the writing end of a pipe; `None` for a socket.
    #[serde(default)]
    pub is_write_end: Option<bool>,
}

/// A family as its guest sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HostedFamily {
    /// The family's home.
    pub home: String,
    /// The PIDs of its processes at home.
    pub pids: Vec<u32>,
    /// The reads and writes on each descriptor.
    pub descriptors: Vec<(ProcessFd, Rate)>,
}

/// Traffic of one kind from one node to another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LinkRate {
    /// The sending node.
    pub from: String,
    /// The receiving node.
    pub to: String,
    /// Kind of traffic.
    pub kind: LinkKind,
    /// Rate of the traffic.
    pub rate: Rate,
}

/// The kind of a [`LinkRate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LinkKind {
    /// Forwarded calls or their replies, counted by the guest.
    Calls,
    /// Data for ports, counted by the sending relay.
    Ports,
    /// Data on direct channels, counted by the sending guest.
    Direct,
    /// Memory before compression, counted by the home of the migrating family.
    Migration,
}

/// The rates of all nodes that measure them. Rates of zero are left out.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ClusterRates {
    /// The pipes and sockets of each home.
    pub homes: Vec<HomeRates>,
    /// The traffic between nodes.
    pub links: Vec<LinkRate>,
}

/// The rates of one home's pipes and sockets.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HomeRates {
    /// Name of the home.
    pub home: String,
    /// The processes whose reads and writes a guest warden counts.
    pub counted_pids: Vec<u32>,
    /// The reads and writes of those processes.
    pub ends: Vec<EndRate>,
    /// The receive rates of the TCP sockets, by inode.
    pub tcp_received: Vec<(u64, Rate)>,
    /// The processes whose shared memory stays at this home while they are away.
    #[serde(default, with = "added")]
    pub shared_memory: Vec<SharedMemoryRate>,
}

/// The reads and writes of a process on one descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct EndRate {
    /// PID at home.
    pub pid: u32,
    /// The descriptor, and what it refers to.
    pub descriptor: OpenDescriptor,
    /// The sum of both directions.
    pub rate: Rate,
}
