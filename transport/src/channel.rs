//! Stream types. The first byte of a stream identifies its channel.

use std::fmt;

/// The purpose of a stream, identified by its first byte. A stream that starts with zero or an unknown byte is reset
/// with [`CODE_UNKNOWN_CHANNEL`](crate::endpoint::CODE_UNKNOWN_CHANNEL); the connection stays open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Channel {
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

/// Error for a first byte that is not a channel number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown channel number {0}")]
pub struct UnknownChannel(pub u8);

impl Channel {
    /// All channels, in numerical order.
    pub const ALL: &[Channel] =
        &[Channel::Agent, Channel::Calls, Channel::Control, Channel::Pages, Channel::Cluster, Channel::Ports];
}

impl From<Channel> for u8 {
    fn from(channel: Channel) -> u8 {
        channel as u8
    }
}

impl TryFrom<u8> for Channel {
    type Error = UnknownChannel;

    fn try_from(byte: u8) -> Result<Channel, UnknownChannel> {
        Channel::ALL.iter().copied().find(|channel| u8::from(*channel) == byte).ok_or(UnknownChannel(byte))
    }
}

impl fmt::Display for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Channel::Agent => "agent",
            Channel::Calls => "calls",
            Channel::Control => "control",
            Channel::Pages => "pages",
            Channel::Cluster => "cluster",
            Channel::Ports => "ports",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn channel_numbers_are_stable() {
        let numbers: Vec<u8> = Channel::ALL.iter().map(|channel| u8::from(*channel)).collect();
        assert_eq!(numbers, [1, 2, 3, 4, 5, 6]);
    }

    #[test]
    fn unknown_channel_bytes_are_rejected() {
        for byte in (0..=u8::MAX).filter(|byte| !(1..=6).contains(byte)) {
            assert_eq!(Channel::try_from(byte), Err(UnknownChannel(byte)));
        }
    }
}
