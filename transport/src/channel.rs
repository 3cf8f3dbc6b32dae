//! Stream types. The first byte of a stream identifies its channel.

/// The purpose of a stream, identified by its first byte. A stream that starts with zero or an unknown byte is reset
/// with [`RESET_UNKNOWN_CHANNEL`](crate::endpoint::RESET_UNKNOWN_CHANNEL); the connection stays open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::Display, strum::FromRepr)]
#[strum(serialize_all = "lowercase")]
#[repr(u8)]
pub enum StreamKind {
    /// Requests between agents, and the single exchange with a joining node.
    Agent = 1,
    /// The forwarded system calls of one body thread, in order.
    Calls = 2,
    /// Migration control messages between two wardens.
    Control = 3,
    /// Memory pages of a migrating process.
    Pages = 4,
    /// Consensus traffic: between Raft servers, and between them and the nodes that follow the replicated state.
    Cluster = 5,
    /// One program connection to a port, carried between two relays.
    Ports = 6,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn channel_numbers_are_stable() {
        use StreamKind::{Agent, Calls, Cluster, Control, Pages, Ports};
        let numbers = [Agent, Calls, Control, Pages, Cluster, Ports].map(|channel| channel as u8);
        assert_eq!(numbers, [1, 2, 3, 4, 5, 6]);
    }

    #[test]
    fn unknown_channel_bytes_are_rejected() {
        for byte in (0..=u8::MAX).filter(|byte| !(1..=6).contains(byte)) {
            assert_eq!(StreamKind::from_repr(byte), None);
        }
    }
}
