//! View types for the use of ports and the traffic between nodes.

use serde::Serialize;

use super::{Conversation, ConversationEnd};

/// Printed by `homing flows`: one sample of the cluster's communication. The dashboard shows it too.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct FlowSnapshot {
    /// The conversations, highest rate first.
    #[serde(rename = "flows")]
    pub conversations: Vec<Conversation>,
    /// The ports, by home and name.
    pub ports: Vec<PortStatus>,
    /// The traffic of each ordered pair of nodes that has any, by sender and receiver.
    pub traffic: Vec<NodeTraffic>,
}

/// A port and its current use.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PortStatus {
    /// The port's home node.
    pub home: String,
    /// The first component of the port's path, which names a user or a service; empty if there is only one.
    pub user: String,
    /// The rest of the port's path.
    pub name: String,
    /// `queue` if [`queue`](Self::queue) is known, otherwise the type that `homing port ls` shows, or `none`.
    pub kind: String,
    /// The process that serves the port; `None` if there is none, or if the viewer may not see it.
    pub server: Option<ConversationEnd>,
    /// Number of client connections, including those whose programs the viewer may not see.
    pub clients: u32,
    /// The state of the queue, if the port is one and the viewer is root, or owns or serves it.
    pub queue: Option<QueueDepth>,
    /// Bytes per second in both directions, of the connections that the viewer may see; `None` if none is counted.
    pub bytes_per_s: Option<f32>,
    /// Messages per second in both directions; `None` if the port's home does not reply.
    pub messages_per_s: Option<f32>,
}

impl PortStatus {
    /// Returns `HOME/USER/NAME`, which is also the [`by`](Conversation::by) of the port's conversations.
    #[must_use]
    pub fn full_name(&self) -> String {
        let separator = if self.user.is_empty() { "" } else { "/" };
        format!("{}/{}{separator}{}", self.home, self.user, self.name)
    }
}

/// How full a queue of `homing port queue` is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct QueueDepth {
    /// Number of messages that the queue holds.
    pub depth: u32,
    /// Number of messages at which senders have to wait; `None` if only memory limits the queue.
    pub capacity: Option<u32>,
}

/// The payload that homing carries from one node to another.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct NodeTraffic {
    /// The sending node.
    pub from: String,
    /// The receiving node.
    pub to: String,
    /// Bytes per second of forwarded system calls or their results.
    pub calls_bytes_per_s: f32,
    /// Bytes per second that relays carry for ports.
    pub ports_bytes_per_s: f32,
    /// Bytes per second on direct channels.
    pub direct_bytes_per_s: f32,
    /// Bytes per second of the memory of migrations.
    pub migration_bytes_per_s: f32,
    /// Calls, results and messages per second, of all kinds except migrations.
    pub messages_per_s: f32,
    /// Remote accesses per second to shared memory that stays at the receiving node. The calls include them.
    pub shm_accesses_per_s: f32,
}

impl NodeTraffic {
    /// Returns the bytes per second of all kinds.
    #[must_use]
    pub fn total_bytes_per_s(&self) -> f32 {
        self.calls_bytes_per_s + self.ports_bytes_per_s + self.direct_bytes_per_s + self.migration_bytes_per_s
    }
}
