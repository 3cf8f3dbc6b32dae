//! Errors of the lab itself, as opposed to failures of the code under test.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use dev_cluster::node::NodeError;
use dev_cluster::root::RootFsError;
use dev_cluster::switch::SwitchError;
use dev_cluster::uplink::UplinkError;
use thiserror::Error;

/// An error in a lab operation that a test requested.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum LabError {
    #[error("cannot create the lab's network")]
    Switch(#[from] SwitchError),
    #[error("cannot connect this machine to the lab's network")]
    Uplink(#[from] UplinkError),
    #[error("cannot access the lab's directory or the directory of the built programs")]
    Directory(#[source] io::Error),
    #[error("cannot copy {path}, which HOMING_BINARY names")]
    Binary { path: PathBuf, source: io::Error },
    #[error("cannot start node {name}")]
    Node { name: String, source: Box<NodeError> },
    #[error("cannot populate the container image")]
    Root(#[from] RootFsError),
    #[error("docker {verb} failed: {reason}")]
    Docker { verb: String, reason: String },
    #[error("cannot fetch Linux {version} (the first download needs network access): {reason}")]
    Kernel { version: &'static str, reason: String },
    #[error("cannot boot machine {node}: {reason}")]
    Machine { node: String, reason: String },
    #[error("cannot run {program}")]
    Run { program: String, source: io::Error },
    #[error("timeout: {program} has not {expected_event} within {} s", timeout.as_secs())]
    Timeout { program: String, expected_event: &'static str, timeout: Duration },
    #[error("`homing {command}` on {node} exited with {code}: {reason}")]
    Homing { node: String, command: String, code: i32, reason: String },
    #[error("`{command}` failed on {node}: {reason}")]
    Command { node: String, command: String, reason: String },
    #[error("cannot access file {path} on node {node}")]
    File { node: String, path: String, source: io::Error },
    #[error("cannot read /proc data of process {pid}")]
    Process { pid: u32, source: io::Error },
    #[error("cannot access the cgroup file {path}")]
    Group { path: PathBuf, source: io::Error },
    #[error("cannot copy the disk of {node}: {reason}")]
    Disk { node: String, reason: String },
    #[error("the family is not running on the guest: {reason}")]
    NotAway { reason: String },
}
