//! Chooses the result of a call that a signal interrupted before it was executed.

use machine::sys::ptrace::{ERESTARTNOHAND, ERESTARTNOINTR, ERESTARTSYS};

use crate::protocol::{CallAttempt, FileClass};
use crate::syscall::at_home::{Blocking, call_properties};

/// Returns the kernel restart code (`ERESTART*`) for a call that a signal kept from being executed.
///
/// A new call is always restarted after the handler. A call that was in progress before a migration is interrupted by
/// the signal under the usual `SA_RESTART` rules. A call that never blocks, including I/O on a regular file, must not
/// fail with EINTR.
pub(crate) fn restart_code_for_signal(nr: u32, attempt: CallAttempt, file: impl Fn() -> FileClass) -> i64 {
    match (attempt, call_properties(nr).map_or(Blocking::Never, |call| call.blocking)) {
        (CallAttempt::First, _) | (_, Blocking::Never) => ERESTARTNOINTR,
        (_, Blocking::UnlessRegularFile(_)) if file() == FileClass::Regular => ERESTARTNOINTR,
        (_, Blocking::UnlessRegularFile(_) | Blocking::Restarts(_)) => ERESTARTSYS,
        (_, Blocking::Fails(_)) => ERESTARTNOHAND,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(nr: i64, attempt: CallAttempt, file: FileClass, expect: i64) {
        let nr = u32::try_from(nr).expect("the system call number should fit in a u32");
        assert_eq!(restart_code_for_signal(nr, attempt, || file), expect, "call {nr}, {attempt:?}, {file:?}");
    }

    #[test]
    fn only_a_call_that_may_have_blocked_can_fail_with_eintr() {
        check(libc::SYS_read, CallAttempt::First, FileClass::Other, ERESTARTNOINTR);
        check(libc::SYS_read, CallAttempt::Retry, FileClass::Other, ERESTARTSYS);
        check(libc::SYS_read, CallAttempt::Retry, FileClass::Regular, ERESTARTNOINTR);
        check(libc::SYS_getppid, CallAttempt::Retry, FileClass::Other, ERESTARTNOINTR);
        check(libc::SYS_close, CallAttempt::Retry, FileClass::StreamSocket, ERESTARTNOINTR);
        check(libc::SYS_poll, CallAttempt::RestartBlock, FileClass::Other, ERESTARTNOHAND);
        check(libc::SYS_wait4, CallAttempt::Retry, FileClass::Other, ERESTARTSYS);
    }
}
