//! Replaces the current process with the user's program, leaving nothing of homing in it.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use machine::exit::{ExitCode, Failure};
use machine::sys::caller_state;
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
pub(crate) fn exec_failure(program: &OsStr, error: &io::Error) -> Failure {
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
