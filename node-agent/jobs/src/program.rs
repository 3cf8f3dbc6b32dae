//! Executes the program of a submitted job as its owner, in a child that the job's [parent](super::parent) has forked.
//!
//! The parent sends `go` on a socket. The socket closes on `exec`; any failure before that is reported on it. If
//! the job's [script](crate::script) has changed, the child first requests a copy, and waits for a second `go`.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use cluster::queue::{AttemptEnd, JobOwner, OsBytes};
use machine::exit::{ExitCode, Failure};
use machine::mark::RunMark;
use machine::procfs;
use machine::sys::{confine, fds, inherited, spawn};
use machine::user_files::PathFd;
use rustix::fs::Mode;
use transport::wire;

use crate::launch::{Launch, failure_to_attempt_end};
use crate::limits;
use crate::scratch::TaskDirectory;
use crate::script::AttemptScript;
use crate::slurm::TASK_PID_VARIABLE;
use crate::start::exec_failure;

pub mod gate;
pub mod login;
mod streams;

/// The hidden subcommand that starts the program of an interactive job and relays its streams. It is also the command name
/// (`comm`) of that process.
pub const CONSOLE_SUBCOMMAND: &str = "job-console";

/// Message from the job's parent that allows the program to start.
pub(super) const EXEC_PERMIT_MESSAGE: &[u8] = b"go";

/// Message to the job's parent that requests a copy of the stored script.
pub(super) const SCRIPT_CHANGED_MESSAGE: &[u8] = b"script changed";

/// Executes the program, with the pipes `out` and `err` for its output. Returns only if that fails, after reporting the
/// failure to the parent. It closes all other descriptors, so the process must then exit without dropping their owners.
pub(crate) fn exec_when_permitted(
    launch: &Launch,
    starts_away: bool,
    parent: &OwnedFd,
    [out, err]: [OwnedFd; 2],
) -> ExitCode {
    // This comes first, because the parent's signal handlers use descriptors that are about to be closed.
    let reset = inherited::reset().map_err(setup_failure("cannot drop what the agent has inherited"));
    let kept = [0, 1, 2, parent.as_raw_fd(), out.as_raw_fd(), err.as_raw_fd()];
    if spawn::close_fds_except(&kept).is_err() {
        // The parent's end of the socket may still be open here, so a wait might never end.
        return ExitCode::NotStarted;
    }
    let prepared = reset.and_then(|()| prepare_process(launch));
    if !wait_for_permit(parent) {
        return ExitCode::NotStarted;
    }
    match prepared.and_then(|()| become_owner(launch, out, err)) {
        Ok(()) if starts_away => gate::enter(launch, parent),
        Ok(()) => exec_command_or_script(launch, parent),
        Err(failure) => report_failure(&failure, parent),
    }
}

/// Executes the job's command, or the stored script if its file has changed. Returns only after a failure.
fn exec_command_or_script(launch: &Launch, parent: &OwnedFd) -> ExitCode {
    let failure = match AttemptScript::of(launch).filter(AttemptScript::has_changed) {
        None => exec_program(launch, &launch.command),
        Some(script) if request_script_copy(parent) => exec_program(launch, &script.command_for_copy()),
        Some(_) => return ExitCode::NotStarted,
    };
    report_failure(&failure, parent)
}

fn report_failure(failure: &Failure, parent: &OwnedFd) -> ExitCode {
    let mut bytes = Vec::new();
    if wire::encode(&failure_to_attempt_end(failure), &mut bytes).is_ok() {
        // Ignore the error if the parent has exited.
        let _ = fds::send(parent.as_fd(), &bytes, None);
    }
    failure.code
}

/// Decodes the failure report that the program's process sent to its parent.
pub(super) fn decode_failure_report(bytes: &[u8]) -> AttemptEnd {
    // A gate runs under its user's control, and must not report any other result.
    let report = wire::decode(bytes).ok().filter(|end| matches!(end, AttemptEnd::NotStarted { .. }));
    report.unwrap_or(AttemptEnd::NotStarted {
        code: 125,
        reason: "the program's process sent an invalid failure report".into(),
    })
}

/// Sets up the session and the limits. This has no effect outside the process, so it need not wait for the permit.
fn prepare_process(launch: &Launch) -> Result<(), Failure> {
    rustix::process::setsid().map_err(setup_failure("cannot create a session"))?;
    rustix::process::umask(Mode::from_raw_mode(launch.setting.umask & 0o777));
    for limit in &launch.setting.limits {
        limits::set_limit(limit)
            .map_err(setup_failure(format!("cannot set resource limit {}", limit.resource)))?;
    }
    let pid = std::process::id();
    if let Some((_, start_ticks)) = procfs::parent_and_start(pid) {
        // Without the mark, descendants are still found below the job's parent.
        let _ = RunMark::new(pid, start_ticks).mark_this_process();
    }
    Ok(())
}

/// Sets up the credentials, working directory and standard streams for the job's owner.
fn become_owner(launch: &Launch, out: OwnedFd, err: OwnedFd) -> Result<(), Failure> {
    let JobOwner { uid, gid, groups, .. } = &launch.owner;
    confine::become_user(*uid, *gid, groups)
        .map_err(setup_failure(format!("cannot become uid {uid}, gid {gid}")))?;
    // From here on the process has only the owner's permissions.
    inherited::link_user_keyring();
    let dir = Path::new(OsStr::from_bytes(&launch.setting.dir));
    let entered = PathFd::locate(dir).and_then(|dir| Ok(rustix::process::fchdir(dir)?));
    entered.map_err(setup_failure(format!("cannot enter {}", dir.display())))?;
    let created = TaskDirectory::of(launch).map_or(Ok(()), |directory| directory.create());
    created.map_err(setup_failure("cannot create its scratch directory"))?;
    streams::redirect_standard_streams(launch, out, err)
}

/// Returns a function that turns an error into the failure of the setup step `what`.
fn setup_failure<E: Into<io::Error>>(what: impl Into<String>) -> impl FnOnce(E) -> Failure {
    move |error| Failure::new(ExitCode::NotStarted, what, error.into())
}

/// Waits until the job's parent allows the program to start. Returns false if the parent has exited instead.
fn wait_for_permit(parent: &OwnedFd) -> bool {
    let mut message = [0; 16];
    let received = fds::receive(parent.as_fd(), &mut message);
    received.is_ok_and(|(length, _)| &message[..length] == EXEC_PERMIT_MESSAGE)
}

/// Waits until the job's parent has written the copy of the script. Returns false if the parent has exited instead.
fn request_script_copy(parent: &OwnedFd) -> bool {
    fds::send(parent.as_fd(), SCRIPT_CHANGED_MESSAGE, None).is_ok() && wait_for_permit(parent)
}

fn exec_program(launch: &Launch, command: &[OsBytes]) -> Failure {
    let mut argv = command.iter().map(|arg| OsStr::from_bytes(arg));
    let Some(program) = argv.next() else {
        return Failure::new(ExitCode::NotStarted, "cannot run", "no program was given");
    };
    let text = |bytes: &[u8]| OsStr::from_bytes(bytes).to_owned();
    let mut env: Vec<_> = launch.setting.env.iter().map(|(key, value)| (text(key), text(value))).collect();
    if let Some(directory) = TaskDirectory::of(launch).map(|directory| directory.enter(&mut env))
        && let Err(error) = login::add_environment(&mut env, &directory)
    {
        return setup_failure("cannot read its login environment")(error);
    }
    let pid = launch.setting.has_slurm_variables.then(|| (TASK_PID_VARIABLE, std::process::id().to_string()));
    let mut command = match &launch.options.console_port {
        Some(port) => {
            let mut relay = Command::new("/proc/self/exe");
            let port = launch.wardens.with_file_name("port").join(port);
            relay.arg0("homing").args([
                OsStr::new(CONSOLE_SUBCOMMAND),
                "--".as_ref(),
                port.as_ref(),
                program,
            ]);
            relay
        }
        None => Command::new(program),
    };
    exec_failure(program, &command.args(argv).env_clear().envs(env).envs(pid).exec())
}
