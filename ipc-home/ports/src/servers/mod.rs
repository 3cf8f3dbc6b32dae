//! The servers that ship with homing. They run as the user who starts them and can migrate like any program.

use std::io;
use std::path::Path;

use homing_port::Port;

use crate::control;
use crate::users::PeerProcess;

pub mod command;
pub mod queue;
pub mod tcp;

fn identify_client(root: &Path, client: &Port) -> io::Result<PeerProcess> {
    tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?
        .block_on(control::identify_client(root, client))
}

/// Returns the client's mailbox name, `HOME/PID`, or an empty string if the client cannot be identified.
fn client_address(root: &Path, client: &Port) -> String {
    identify_client(root, client)
        .map(|process| format!("{}/{}", process.node, process.pid))
        .unwrap_or_default()
}
