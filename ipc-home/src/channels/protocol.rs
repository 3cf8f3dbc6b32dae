//! Messages between the four wardens (two home, two guest) that take part in a direct channel.

use std::net::IpAddr;

pub use ipc_messages::traffic::ProcessFd;
use serde::{Deserialize, Serialize};
use transport::KeyHash;
use transport::text::Text;

use super::queue::{Capacity, StreamChunk};

/// ID of one end of a direct channel, assigned by its home warden.
pub type ChannelId = u64;

/// All state that system calls on one end of a direct channel depend on. The channel falls back before any of it
/// changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndConfig {
    /// The descriptors that refer to this end, each with whether it is blocking.
    pub holders: Vec<(ProcessFd, bool)>,
    /// The epoll instances that may watch this end: those that belong to its holders, have a single descriptor, and are
    /// not watched by another instance.
    pub epolls: Vec<ProcessFd>,
    /// Capacity of the direction that this end reads.
    pub inbound: Capacity,
    /// Capacity of the direction that this end writes.
    pub outbound: Capacity,
    /// The other end's `sockaddr`, as `recvmsg` returns it.
    pub peer_addr: Vec<u8>,
}

/// Identifies the other end of a channel and its guest warden.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherEnd {
    /// Channel ID of the other end.
    pub channel: ChannelId,
    /// Key hash of the other end's guest warden.
    pub key: KeyHash,
    /// IP address at which home reaches that guest warden.
    pub ip: IpAddr,
    /// Name of the other end's guest node.
    pub node: Text,
}

/// An entry of an epoll instance. The guest maintains it while the channel is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpollWatch {
    /// The epoll instance.
    pub epoll: ProcessFd,
    /// The watched descriptor, in the same process.
    pub fd: i32,
    /// Event mask (`EPOLLIN` and so on). `EPOLLET` and `EPOLLONESHOT` lie outside these 16 bits.
    pub events: u16,
    /// User data that the program receives with the events.
    pub data: u64,
}

/// The buffered data and epoll watches of one end. They are taken from home's kernel on offload and returned on
/// fallback.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndContent {
    /// Bytes that this end has not read yet.
    pub inbound: StreamChunk,
    /// Bytes that this end has written and the other end may not have read.
    pub outbound: StreamChunk,
    /// The epoll entries that watch this end.
    pub watches: Vec<EpollWatch>,
}

/// A channel command from a home warden to its guest warden.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChannelCommand {
    /// Connect to the other end's guest, then stop forwarding calls on this end to home.
    PauseCalls(EndConfig, OtherEnd),
    /// Connect to the other end's guest, which listens on this UDP port.
    Dial(u16),
    /// Start serving the program's calls on this end at the guest, with the data and epoll entries from home's kernel.
    Open(EndContent),
    /// Stop serving calls on this end, and send its buffered data and epoll entries home.
    FallBack,
    /// The fallback is complete: forward calls to home again.
    FallbackDone,
    /// Home has received [`ChannelReport::Watches`] in time, and restores those epoll entries instead of the earlier
    /// ones.
    EpollWatchesAck,
}

/// A channel report from a guest warden to its home warden.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChannelReport {
    /// The guest is listening for the other end's guest on this UDP port.
    Listening(u16),
    /// No system call on this end is pending at home, and the guest forwards no more of them.
    CallsPaused,
    /// The guest has stopped serving calls on this end, and returns its buffered data for the fallback.
    FallbackContent {
        /// The end's buffered data and epoll entries, or `None` if the guest never received `Open`.
        content: Option<EndContent>,
        /// Number of reads and writes that the guest served.
        calls: u64,
    },
    /// The program has changed the epoll entries for this end during the fallback. These replace the ones sent with
    /// `FallbackContent`, unless home has already restored those.
    Watches(Vec<EpollWatch>),
}

/// A message between the home wardens of a direct channel's two ends, sent directly or through two relays. The format
/// is frozen: no variant may gain fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartnerMessage {
    /// Proposes a direct channel: the sending warden's end of the pipe or connection can be offloaded to its guest.
    Offer {
        /// A descriptor of the receiver's end.
        receiver_descriptor: ProcessFd,
        /// Inode of the receiver's end.
        inode: u64,
        /// Buffer sizes of the receiving warden's end: inbound, then outbound.
        capacities: [Capacity; 2],
        /// The channel ID and guest warden of the sending warden's end.
        sender_end: OtherEnd,
    },
    /// The sender's guest is listening on this UDP port.
    Listening(u16),
    /// The sender's guest has stopped forwarding calls on its end.
    CallsPaused,
    /// The unread bytes that the sending warden has taken out of home's kernel. The receiving warden's end wrote them.
    DrainedData(StreamChunk),
    /// The channel is falling back; these are the last bytes that the sender's end wrote.
    FinalData(StreamChunk),
    /// The fallback is complete at the sending warden: its end's unread data is back in the kernel, and it has closed
    /// its own descriptors for that end.
    FallbackDone,
}

/// A message between two guest wardens. A frame carries a list of them. Channel IDs are the receiver's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkMessage {
    /// The sender's end is ready to receive bytes.
    EndOpened(ChannelId),
    /// The program wrote this many bytes to the channel. They are the next bytes of the frame's payload.
    Written(ChannelId, usize),
    /// The program has read all bytes of the channel before this stream position.
    ReadUpTo(ChannelId, u64),
    /// Written bytes reached the sending guest after its end had fallen back. They are delivered through home, once the
    /// writer's end falls back too.
    WriteAfterFallback(ChannelId),
    /// Requests a `Pong`, to be sent after all pending `ReadUpTo` messages.
    Ping(u64),
    /// Everything sent before the `Ping` with this number has arrived.
    Pong(u64),
    /// An entry of the vector clock of messages from home: the data that follows was written after the guest warden
    /// with this key had received this many of them.
    ClockEntry(KeyHash, u64),
}
