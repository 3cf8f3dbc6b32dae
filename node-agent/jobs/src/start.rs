//! Replaces the current process with the user's program, leaving nothing of homing in it.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};

use machine::exit::{ExitCode, Failure};
use machine::sys::{caller_state, confine, signal};
use migration::cpu::{MicroarchLevel, TUNABLES};

/// Executes the program, restricted to the CPU features of `level` and with added environment `variables`, if these are
/// given. Returns only if that fails.
#[must_use]
pub fn exec_program(
    command: &[OsString],
    level: Option<MicroarchLevel>,
    variables: Vec<(&str, String)>,
) -> Failure {
    let Some((program, arguments)) = command.split_first() else {
        return Failure::new(ExitCode::NotStarted, "cannot run", "no program was given");
    };
    let mut command = Command::new(program);
    caller_state::pass_on(&mut command);
    if let Some(level) = level {
        let tunables = std::env::var_os(TUNABLES).unwrap_or_default();
        command.env(TUNABLES, OsString::from_vec(level.added_to(tunables.as_encoded_bytes())));
    }
    exec_failure(program, &command.args(arguments).envs(variables).exec())
}

/// Converts an `exec` error into a user-facing failure.
#[must_use]
pub fn exec_failure(program: &OsStr, error: &io::Error) -> Failure {
    let what = format!("cannot run {}", program.to_string_lossy());
    match error.kind() {
        io::ErrorKind::NotFound => {
            Failure::new(ExitCode::CommandNotFound, what, "no such program, or its interpreter is missing")
                .with_advice("check the name and PATH")
        }
        _ => Failure::new(ExitCode::NotExecutable, what, error)
            .with_advice("check that the file is executable"),
    }
}

/// Dies of the signal in `status`, or returns the code to exit with.
#[must_use]
pub fn end_like(status: ExitStatus) -> u8 {
    if let Some(number) = status.signal() {
        // A core dump of this process would replace the program's.
        let _ = confine::set_not_dumpable();
        signal::raise_with_default_action(number);
    }
    let code = status.code().or(status.signal().map(|number| 128 + number));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}
