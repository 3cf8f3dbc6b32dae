//! Holds a task back until it has migrated to the guest that has its memory, and executes its program there.
//!
//! A program could fill its home's memory before a migration ends. The child of the job's parent cannot migrate in its
//! place, because it has a copy of root's memory. So it executes `homing job-gate`, as the job's owner.

use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use machine::exit::ExitCode;
use machine::sys::{fds, pidfd, spawn};
use migration::cpu::TUNABLES;
use transport::wire::stored;

use super::{exec_command_or_script, report_failure, setup_failure};
use crate::launch::Launch;

/// Replaces this process with the gate. If the owner may not execute `homing`, it waits as it is. It then cannot migrate,
/// and gets its permit when home has the memory.
pub(super) fn enter(launch: &Launch, parent: &OwnedFd) -> ExitCode {
    if let Ok(inherited) = rustix::io::dup(parent) {
        let env =
            launch.setting.env.iter().map(|(key, value)| (OsStr::from_bytes(key), OsStr::from_bytes(value)));
        let env = env.filter(|(key, _)| MIGRATION_VARIABLES.iter().any(|name| key == name));
        let arguments = [GATE_SUBCOMMAND, &inherited.as_raw_fd().to_string()];
        let _ = Command::new("/proc/self/exe").arg0("homing").args(arguments).env_clear().envs(env).exec();
    }
    wait_and_exec(parent)
}

/// Runs `homing job-gate`, whose descriptor `socket` leads to the job's parent. Returns only after a failure.
///
/// # Errors
/// Fails if there is no such descriptor.
pub fn main(socket: RawFd) -> io::Result<ExitCode> {
    let parent = pidfd::duplicate_fd(std::process::id(), socket)?;
    spawn::close_fds_except(&[0, 1, 2, parent.as_raw_fd()])?;
    rustix::thread::set_name(&CString::new(GATE_SUBCOMMAND)?)?;
    Ok(wait_and_exec(&parent))
}

fn wait_and_exec(parent: &OwnedFd) -> ExitCode {
    match receive_launch(parent) {
        Ok(launch) => exec_command_or_script(&launch, parent),
        Err(error) => report_failure(&setup_failure("cannot receive the job's description")(error), parent),
    }
}

/// Waits for the second permit, which carries the record's `launch` file.
fn receive_launch(parent: &OwnedFd) -> io::Result<Launch> {
    fds::send(parent.as_fd(), GATE_READY_MESSAGE, None)?;
    let (_, file) = fds::receive(parent.as_fd(), &mut [0; 16])?;
    let mut bytes = Vec::new();
    File::from(file.ok_or(io::ErrorKind::UnexpectedEof)?).read_to_end(&mut bytes)?;
    stored::decode(&bytes).map_err(io::Error::other)
}

/// The hidden subcommand of the gate, and its command name (`comm`), by which the agent allows it to migrate.
pub const GATE_SUBCOMMAND: &str = "job-gate";

/// Message to the job's parent: the gate can migrate, and waits for a second permit.
pub(crate) const GATE_READY_MESSAGE: &[u8] = b"gate ready";

/// The variables that a warden reads from a migrating process. Others, such as `LD_PRELOAD`, are only for the program.
const MIGRATION_VARIABLES: [&str; 3] = [TUNABLES, "HOMING_FILE_CACHE", machine::config::RECOVERY_VARIABLE];
