//! Carries: identities, QUIC endpoints, typed frames with limits.
//!
//! `transport` never learns what a message means: it moves frames between peers that have proved who they are.
//!
//! # Which connections there are
//!
//! | between | connections | what goes over them |
//! |---|---|---|
//! | two agents | one | a stream for each question, one for what the cluster agrees on; loads and signs of life as datagrams |
//! | two wardens | one for calls | a stream for each thread of the family, one for the handoff, one for pages that a body waits for |
//! | | one for memory, from sockets of its own | pages, and the mappings that they belong to |
//! | two relays | one | a stream for each connection to a port, and for each descriptor that is sent along |
//!
//! Memory would keep calls waiting on a connection that both share. The priority of a stream only orders what has not left
//! yet; what has left stands in the queue in front of the link, and that is where the time goes. So each connection
//! [bounds](endpoint::Profile) what it has under way. A stream for each thread keeps the calls of one thread in order and
//! lets no thread wait for another one.
//!
//! TCP with TLS would carry memory faster (`docs/performance.md` has both). QUIC is used all the same: its connections
//! outlive the address of either end, its streams do not wait for each other, and it has datagrams.
//!
//! # When an address changes
//!
//! Whoever has dialled a connection may go on from another address; QUIC does that by itself. For whoever was dialled,
//! [`WardenEndpoint`](endpoint::WardenEndpoint) tries the addresses at which the peer may be now and keeps to the one that
//! answers. Connections of agents are simply made anew, since nothing is lost with them.
//!
//! # When the other side is older or newer
//!
//! The [version] of a protocol is agreed in the handshake. Within a version messages never change; what a side
//! can do beyond it stands in its [facts], which can grow.
//!
//! # What a peer can cost
//!
//! All that a peer can fill has a limit, a constant beside the code that keeps it: handshakes and attempts to join in
//! [`endpoint`], streams and unread bytes with each kind of endpoint, the length of messages in [`wire`] and of frames in
//! [`frame`]. Lengths are checked before memory is taken for them.
#![forbid(unsafe_code)]

pub mod addr;
pub mod channel;
pub mod endpoint;
pub mod facts;
pub mod frame;
pub mod identity;
pub mod join;
pub mod memory;
pub mod text;
pub mod version;
pub mod wire;

#[cfg(test)]
mod fuzz;

pub use addr::{Epoch, KeyHash, NodeId, ProcessId};
pub use facts::Facts;
