//! The servers that ship with homing. They run as the user who starts them and can migrate like any program.

use std::path::Path;

use homing_port::Port;

use crate::control;

pub mod command;
pub mod queue;
pub mod tcp;

/// Returns the client's address, `HOME/PID`, or an empty string if the client cannot be identified.
fn client_address(root: &Path, client: &Port) -> String {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
    let process = runtime.and_then(|runtime| runtime.block_on(control::identify_client(root, client)));
    process.map(|process| format!("{}/{}", process.node, process.pid)).unwrap_or_default()
}
