//! Executes the program of a submitted job as its owner: the hidden subcommand `job-program`.
//!
//! Standard input is a socket to the job's [parent](super::parent), which passes the output pipes and then sends `go`.
//! The socket closes on `exec`; any failure before that is reported on it.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use cluster::queue::{AttemptEnd, JobOwner};
use machine::exit::{ExitCode, Failure};
use machine::mark::RunMark;
use machine::procfs;
use machine::sys::{confine, fds, spawn};
use rustix::fs::Mode;
use transport::wire;

use crate::launch::{Launch, failure_to_attempt_end};
use crate::limits;
use crate::record::TaskRecord;
use crate::start::exec_failure;

mod streams;

/// Message from the job's parent that carries the standard output descriptor.
pub(super) const STDOUT_FD_MESSAGE: &[u8] = b"out";

/// Message from the job's parent that carries the standard error descriptor.
pub(super) const STDERR_FD_MESSAGE: &[u8] = b"err";

/// Message from the job's parent that allows the program to start.
pub(super) const EXEC_PERMIT_MESSAGE: &[u8] = b"go";

/// Executes the program. Returns only if that fails, after reporting the failure to the parent. Must be called before
/// the process opens any descriptor.
pub fn main(dir: &Path) -> ExitCode {
    // The process that started the parent may have leaked descriptors opened by root.
    let closed = spawn::close_fds_except(&[0, 1, 2]);
    let Ok(parent) = io::stdin().as_fd().try_clone_to_owned() else { return ExitCode::NotStarted };
    let closed = closed
        .map_err(|error| Failure::new(ExitCode::NotStarted, "cannot close inherited descriptors", error));
    let failure = match closed.and_then(|()| prepare_process(dir, &parent)) {
        Ok(launch) => exec_program(&launch),
        Err(failure) => failure,
    };
    let mut bytes = Vec::new();
    if wire::encode(&failure_to_attempt_end(&failure), &mut bytes).is_ok() {
        // Ignore the error if the parent has exited.
        let _ = fds::send(parent.as_fd(), &bytes, None);
    }
    failure.code
}

/// Decodes the failure report that the program's process sent to its parent.
pub(super) fn decode_failure_report(bytes: &[u8]) -> AttemptEnd {
    wire::decode(bytes).unwrap_or(AttemptEnd::NotStarted {
        code: 125,
        reason: "the program's process sent an invalid failure report".into(),
    })
}

/// Sets up the session, limits, credentials, working directory and standard streams for the job's owner.
fn prepare_process(dir: &Path, parent: &OwnedFd) -> Result<Launch, Failure> {
    // Read the record while still root, because only root may access it.
    let record = TaskRecord::from_dir(dir.to_owned());
    let launch = record.read_launch().map_err(setup_failure("cannot read the job's launch file"))?;
    let (out, err) = wait_for_start_message(parent)
        .map_err(setup_failure("cannot receive the start message from the job's parent"))?;
    rustix::process::setsid().map_err(setup_failure("cannot create a session"))?;
    rustix::process::umask(Mode::from_raw_mode(launch.setting.umask & 0o777));
    for limit in &launch.setting.limits {
        limits::set_limit(limit)
            .map_err(setup_failure(format!("cannot set resource limit {}", limit.resource)))?;
    }
    if let Some(own) = procfs::process(std::process::id()) {
        // Without the mark, descendants are still found below the job's parent.
        let _ = RunMark::new(own.pid, own.start_ticks).mark_this_process();
    }
    let JobOwner { uid, gid, groups, .. } = &launch.owner;
    confine::become_user(*uid, *gid, groups)
        .map_err(setup_failure(format!("cannot become uid {uid}, gid {gid}")))?;
    // From here on the process has only the owner's permissions.
    let dir = Path::new(OsStr::from_bytes(&launch.setting.dir));
    std::env::set_current_dir(dir).map_err(setup_failure(format!("cannot enter {}", dir.display())))?;
    streams::redirect_standard_streams(&launch, out, err)?;
    Ok(launch)
}

/// Returns a function that turns an error into the failure of the setup step `what`.
fn setup_failure<E: Into<io::Error>>(what: impl Into<String>) -> impl FnOnce(E) -> Failure {
    move |error| Failure::new(ExitCode::NotStarted, what, error.into())
}

/// Waits until the job's parent allows the program to start. Returns the pipes for standard output and standard error.
fn wait_for_start_message(parent: &OwnedFd) -> io::Result<(OwnedFd, OwnedFd)> {
    let (mut out, mut err) = (None, None);
    let mut message = [0; 16];
    loop {
        let (length, fd) = fds::receive(parent.as_fd(), &mut message)?;
        match &message[..length] {
            [] => return Err(io::ErrorKind::UnexpectedEof.into()),
            STDOUT_FD_MESSAGE => out = fd,
            STDERR_FD_MESSAGE => err = fd,
            EXEC_PERMIT_MESSAGE => return out.zip(err).ok_or(io::ErrorKind::InvalidData.into()),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

fn exec_program(launch: &Launch) -> Failure {
    let mut argv = launch.command.iter().map(|arg| OsStr::from_bytes(arg));
    let Some(program) = argv.next() else {
        return Failure::new(ExitCode::NotStarted, "cannot run", "no program was given");
    };
    let text = |bytes: &[u8]| OsStr::from_bytes(bytes).to_owned();
    let env = launch.setting.env.iter().map(|(key, value)| (text(key), text(value)));
    exec_failure(program, &Command::new(program).args(argv).env_clear().envs(env).exec())
}
