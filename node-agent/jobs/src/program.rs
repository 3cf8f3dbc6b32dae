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

use cluster::queue::AttemptEnd;
use machine::exit::{ExitCode, Failure};
use machine::mark::RunMark;
use machine::procfs;
use machine::sys::{fds, spawn};
use rustix::fs::Mode;
use transport::wire;

use crate::launch::{Launch, not_started};
use crate::limits;
use crate::record::Record;
use crate::start::exec_failure;

mod streams;

/// Message from the parent that carries the standard output descriptor.
pub(super) const STDOUT_MESSAGE: &[u8] = b"out";

/// Message from the parent that carries the standard error descriptor.
pub(super) const STDERR_MESSAGE: &[u8] = b"err";

/// Message from the parent that allows the program to start.
pub(super) const GO_MESSAGE: &[u8] = b"go";

/// Executes the program. Returns only if that fails, after reporting the failure to the parent. Must be called before
/// the process opens any descriptor.
pub fn main(dir: &Path) -> ExitCode {
    // The process that started the parent may have leaked descriptors opened by root.
    let closed = spawn::close_others(&[0, 1, 2]);
    let Ok(parent) = io::stdin().as_fd().try_clone_to_owned() else { return ExitCode::NotStarted };
    let failure = match closed {
        Ok(()) => prepare_and_exec(dir, &parent),
        Err(error) => Failure::new(ExitCode::NotStarted, "cannot close inherited descriptors", error),
    };
    let end = not_started(&failure);
    let mut bytes = Vec::new();
    if wire::encode(&end, &mut bytes).is_ok() {
        // Ignore the error if the parent has exited.
        let _ = fds::send(parent.as_fd(), &bytes, None);
    }
    failure.code
}

/// Decodes the failure report that the program's process sent to its parent.
pub(super) fn decode_failure(bytes: &[u8]) -> AttemptEnd {
    wire::decode(bytes).unwrap_or(AttemptEnd::NotStarted {
        code: 125,
        reason: "the program's process sent an invalid failure report".into(),
    })
}

fn prepare_and_exec(dir: &Path, parent: &OwnedFd) -> Failure {
    match prepare(dir, parent) {
        Ok(launch) => exec_program(&launch),
        Err(failure) => failure,
    }
}

/// Sets up the session, limits, credentials, working directory and standard streams for the job's owner.
fn prepare(dir: &Path, parent: &OwnedFd) -> Result<Launch, Failure> {
    let failed = |what: &str| {
        let what = what.to_owned();
        move |error: io::Error| Failure::new(ExitCode::NotStarted, what, error)
    };
    // Read the record while still root, because only root may access it.
    let launch =
        Record::from_dir(dir.to_owned()).launch().map_err(failed("cannot read the job's launch file"))?;
    let (out, err) =
        wait_for_go(parent).map_err(failed("cannot receive the start message from the job's parent"))?;
    rustix::process::setsid().map_err(|error| failed("cannot create a session")(error.into()))?;
    rustix::process::umask(Mode::from_raw_mode(launch.setting.umask & 0o777));
    for limit in &launch.setting.limits {
        limits::set(limit).map_err(failed(&format!("cannot set resource limit {}", limit.resource)))?;
    }
    if let Some(own) = procfs::process(std::process::id()) {
        // Without the mark, descendants are still found below the job's parent.
        let _ = RunMark::new(own.pid, own.start_ticks).apply();
    }
    become_owner(&launch)
        .map_err(failed(&format!("cannot become uid {}, gid {}", launch.owner.uid, launch.owner.gid)))?;
    // From here on the process has only the owner's permissions.
    let dir = Path::new(OsStr::from_bytes(&launch.setting.dir));
    std::env::set_current_dir(dir).map_err(failed(&format!("cannot enter {}", dir.display())))?;
    streams::redirect(&launch, out, err)?;
    Ok(launch)
}

fn wait_for_go(parent: &OwnedFd) -> io::Result<(OwnedFd, OwnedFd)> {
    let (mut out, mut err) = (None, None);
    let mut message = [0; 16];
    loop {
        match fds::receive(parent.as_fd(), &mut message)? {
            (0, _) => return Err(io::ErrorKind::UnexpectedEof.into()),
            (length, fd) if &message[..length] == STDOUT_MESSAGE => out = fd,
            (length, fd) if &message[..length] == STDERR_MESSAGE => err = fd,
            (length, _) if &message[..length] == GO_MESSAGE => break,
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
    out.zip(err).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

fn become_owner(launch: &Launch) -> io::Result<()> {
    Ok(machine::sys::confine::become_user(launch.owner.uid, launch.owner.gid, &launch.owner.groups)?)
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
