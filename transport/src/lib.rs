//! The network layer: identities, QUIC endpoints, and typed frames with size limits.
//!
//! `transport` does not interpret messages; it only moves frames between authenticated peers.
//!
//! # Connections
//!
//! | between | connections | what goes over them |
//! |---|---|---|
//! | two agents | one | a stream for each request, one for consensus; load reports and heartbeats as datagrams |
//! | two wardens | one for calls | a stream for each thread of the family, one for the handoff, one for pages that a body waits for |
//! | | one for memory, on separate sockets | pages, and the mappings that they belong to |
//! | two relays | one | a stream for each connection to a port, and for each passed descriptor |
//!
//! On a shared connection, memory pages would delay system calls. Stream priorities only order data that has not been
//! sent yet, while most of the delay arises in the queue at the bottleneck link. Each connection therefore
//! [bounds](endpoint::TrafficProfile) its data in flight. One stream per thread keeps each thread's calls in order
//! without head-of-line blocking between threads.
//!
//! TCP with TLS would transfer memory faster (`docs/reference/performance.md` compares them). QUIC is used anyway, because its
//! connections survive an address change at either end, its streams do not block each other, and it has datagrams.
//!
//! # Address changes
//!
//! QUIC itself lets the client of a connection change its address. If the server's address changes,
//! [`WardenEndpoint`](endpoint::WardenEndpoint) probes the peer's candidate addresses and settles on the one that
//! replies. Agents simply reconnect, since their connections hold no state.
//!
//! # Compatibility between versions
//!
//! The protocol [version] is negotiated in the handshake. Within a version, only messages in the
//! [extensible](wire::extensible) encoding gain fields. Each side advertises the requests that it supports in its
//! [capabilities].
//!
//! # Resource limits
//!
//! Every resource that a peer can consume has a limit, a constant next to the code that enforces it: handshakes and
//! join attempts in [`endpoint`], streams and unread bytes for each kind of endpoint, message size in [`wire`] and
//! frame size in [`frame`]. Lengths are checked before memory is allocated.
#![forbid(unsafe_code)]

pub mod addr;
pub mod capabilities;
pub mod channel;
pub mod endpoint;
pub mod escape;
pub mod frame;
pub mod identity;
pub mod join;
pub mod text;
pub mod version;
pub mod wire;

#[cfg(test)]
mod fuzz;

pub use addr::{Epoch, KeyHash, NodeId, ProcessId};
pub use capabilities::Capabilities;
