//! The readings of the traffic counters that wardens and relays keep.

use serde::{Deserialize, Serialize};

/// A file descriptor of a process at home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProcessFd {
    /// PID of the process that holds the descriptor.
    pub pid: u32,
    /// Descriptor number.
    pub fd: i32,
}

/// The totals of a counter. Relays send it to newer agents, so it must never gain fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    /// Number of bytes.
    pub bytes: u64,
    /// Number of messages.
    pub messages: u64,
    /// Time since the counter started at zero, if known.
    pub age_ms: Option<u64>,
}

/// The counters that a guest warden keeps for its family.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FamilyTraffic {
    /// The forwarded calls and their input buffers.
    pub to_home: Reading,
    /// The replies and their output buffers.
    pub from_home: Reading,
    /// The writes to direct channels, by the node of the reader.
    pub direct: Vec<(String, Reading)>,
    /// The reads and writes on each open descriptor that has had any, whether forwarded or on a direct channel.
    pub descriptors: Vec<(ProcessFd, Reading)>,
}
