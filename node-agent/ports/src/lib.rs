//! A port is a Unix socket that has the same path on every node.
//!
//! At its home the path is the server's own socket, and nothing of homing is between it and its clients. The [registrar], a
//! task of each agent, finds these sockets, and agents tell each other their [names]. On every other node the path is a
//! socket of that node's [relay], a process that outlives the agent and joins the two ends over QUIC. What must be done as
//! one of the [users], a [worker] of that user does.
//!
//! The [servers] behind `homing port serve`, `queue`, `share` and `open` are programs like any other.
#![forbid(unsafe_code)]

mod blocking;
pub mod control;
mod end;
pub mod names;
pub mod registrar;
pub mod relay;
pub mod servers;
mod unix;
pub mod users;
pub mod worker;
