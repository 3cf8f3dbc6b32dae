//! Connects an interactive job to the command that has submitted it.
//!
//! ```text
//! terminal or pipes - client - port - host - new terminal or pipes - program
//! ```
//! The [client](Console) listens on a port of its user, which every node can reach. The job's first process is the
//! [host](host::main), which connects to that port. Both run as the user, and no agent is involved in the traffic.

#![forbid(unsafe_code)]

mod client;
mod frame;
pub mod host;
mod job;
mod local_streams;

pub use client::{Attachment, Console};
