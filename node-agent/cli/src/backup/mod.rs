//! `homing backup`: saves the replicated state and the keys of one Raft server, and restores a cluster from them.

mod create;
mod file;
mod restore;

use std::fs::File;
use std::io;
use std::path::PathBuf;

use machine::config::NodeDirs;
use machine::exit::{ExitCode, Failure};

pub(super) use create::create;
pub(super) use restore::restore;

/// Returns the files and directories that make a machine a particular node, but for its Raft log. The last one marks
/// the machine as a node.
fn node_paths(dirs: &NodeDirs) -> [PathBuf; 5] {
    [dirs.identity_dir(), dirs.ca_dir(), dirs.members_file(), dirs.role_file(), dirs.node_file()]
}

/// Returns a warning if a backup cannot admit nodes after its restore.
fn missing_ca_key(header: &file::Header, dirs: &NodeDirs) -> Option<Failure> {
    let has_key = header.files.keys().any(|name| dirs.state_dir.join(name).starts_with(dirs.ca_dir()));
    let why =
        "this server has no copy of the CA key, without which no node can join and no certificate be renewed";
    (!has_key).then(|| Failure::new(ExitCode::Done, "the backup is incomplete", why))
}

/// Locks the state directory against other `backup` commands.
fn lock_state_dir(dirs: &NodeDirs, what: &str) -> Result<File, Failure> {
    let locked = File::open(&dirs.state_dir).and_then(|dir| dir.lock().map(|()| dir));
    locked.map_err(|error| state_dir_failure(dirs, what, &error))
}

fn state_dir_failure(dirs: &NodeDirs, what: &str, error: &io::Error) -> Failure {
    Failure::new(ExitCode::Failed, what, format!("{}: {error}", dirs.state_dir.display()))
}

fn require_root(what: &str) -> Result<(), Failure> {
    let refusal =
        || Failure::new(ExitCode::NotAllowed, what, "only root may do this").with_advice("use sudo");
    rustix::process::geteuid().is_root().then_some(()).ok_or_else(refusal)
}
