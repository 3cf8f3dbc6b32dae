//! A port is a Unix socket that has the same path on every node.
//!
//! At the port's home the path is the server's own socket, and homing is not involved in local connections. The
//! [publisher], a task of each agent, finds these sockets, and the agents exchange lists of their [names]. On every
//! other node the path is a socket of that node's [relay], a process that outlives the agent and connects client and
//! server over QUIC. Operations that need the credentials of one of the [users] are done by a [worker] process of that
//! user.
//!
//! The [servers] behind `homing port serve`, `queue`, `share` and `open` are ordinary programs.
#![forbid(unsafe_code)]

mod blocking;
pub mod control;
mod local_fd;
pub mod publisher;
pub mod relay;
pub mod servers;
mod unix;
pub mod users;
pub mod worker;

pub use ipc_messages::ports as names;
