//! Progress and error reports from the helper processes that set up a family to their parents.

use std::os::fd::BorrowedFd;
use std::os::unix::process::ExitStatusExt;

use machine::exit::error_chain;
use machine::pid::LocalPid;
use machine::sys::fds;
use machine::sys::namespaces;

use super::{InitError, setup_error};

/// Reports to the parent process that the current step of setting up a family's namespaces has succeeded.
///
/// # Errors
/// Fails if the other process has closed the socket.
pub(super) fn send_success(socket: BorrowedFd<'_>) -> Result<(), InitError> {
    fds::send(socket, &[SUCCESS_BYTE], None)
        .map_err(setup_error("sending a status report to the parent process"))
}

/// Sends the error text if `result` is an error, and returns the exit status for this process.
pub(super) fn report_result<T>(socket: BorrowedFd<'_>, result: Result<T, InitError>) -> i32 {
    let Err(error) = result else { return 0 };
    // If the parent is gone, the error cannot be reported.
    let _ = fds::send(socket, error_text(&error).as_bytes(), None);
    1
}

/// Waits for a report from a child, which must hold the only other end of the socket.
///
/// # Errors
/// The error that the child reports, or its exit status if it exits without a report.
pub(super) fn wait_for_success(
    socket: BorrowedFd<'_>,
    child: LocalPid,
    what: &'static str,
) -> Result<(), InitError> {
    let mut message = [0; ERROR_BYTES_MAX];
    match fds::receive(socket, &mut message).map_err(setup_error(what))? {
        (1, _) if message[0] == SUCCESS_BYTE => Ok(()),
        (0, _) => Err(InitError::Helper(format!("{what}: {}", describe_exit(child)))),
        (length, _) => Err(InitError::Helper(String::from_utf8_lossy(&message[..length]).into_owned())),
    }
}

fn describe_exit(child: LocalPid) -> String {
    match namespaces::wait_child(child) {
        Ok(status) => match status.signal() {
            Some(signal) => format!("the helper process was killed by signal {signal}"),
            None => format!("the helper process exited with status {}", status.code().unwrap_or(0)),
        },
        Err(error) => error.to_string(),
    }
}

/// Formats an error for sending. Text received from another helper is forwarded unchanged.
fn error_text(error: &InitError) -> String {
    if let InitError::Helper(message) = error {
        return message.clone();
    }
    let mut text = error_chain(error);
    text.truncate(text.floor_char_boundary(ERROR_BYTES_MAX));
    text
}

/// The byte with which a helper process reports that a setup step has succeeded. No error text starts with it.
const SUCCESS_BYTE: u8 = 1;

const ERROR_BYTES_MAX: usize = 1024;
