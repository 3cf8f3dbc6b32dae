//! Several nodes on one machine: namespaces connected by a bridge, created without external tools.
//!
//! `spec` describes a node, `init` is its first process, `root` builds its file system, `switch` and `uplink` provide
//! the network, and `node` is the handle of the process that started it. Nothing outlives that process: nodes exit when
//! their standard input closes, the network namespace belongs to one of its threads, and no file, name or process is
//! left behind.
//!
//! `homing dev` adds agents and forms a `cluster` of such nodes and this machine. To protect processes that are away,
//! the cluster does outlive the command in the terminal: the `daemon` process owns it, and the command controls it
//! through `daemon_client`. `paths` has the file locations that both use, `cleanup` removes what a killed daemon left,
//! and `demo` is a script whose workers are load-balanced.
#![forbid(unsafe_code)]

mod agents;
mod cleanup;
pub mod cluster;
pub mod daemon;
pub mod daemon_client;
pub mod demo;
pub mod init;
pub mod node;
pub mod paths;
pub mod root;
pub mod spec;
pub mod switch;
pub mod uplink;
mod wardens;
