//! Chooses the result of a call that a signal interrupted before it was executed.

use machine::sys::ptrace::{RESTART_ALWAYS, RESTART_IF_WANTED, RESTART_WITHOUT_HANDLER};

use crate::protocol::{Attempt, FileClass};
use crate::syscall::at_home::{Blocking, at_home};

/// Returns the kernel restart code (`ERESTART*`) for a call that a signal kept from being executed.
///
/// A new call is always restarted after the handler. A call that was in progress before a migration is interrupted by
/// the signal under the usual `SA_RESTART` rules. A call that never blocks, including I/O on a regular file, must not
/// fail with EINTR.
pub(super) fn restart_code_for_signal(nr: u32, attempt: Attempt, file: impl Fn() -> FileClass) -> i64 {
    match (attempt, at_home(nr).map_or(Blocking::Never, |call| call.wait)) {
        (Attempt::First, _) | (_, Blocking::Never) => RESTART_ALWAYS,
        (_, Blocking::ByFile(_)) if file() == FileClass::Regular => RESTART_ALWAYS,
        (_, Blocking::ByFile(_) | Blocking::Restarts(_)) => RESTART_IF_WANTED,
        (_, Blocking::Fails(_)) => RESTART_WITHOUT_HANDLER,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(nr: i64, attempt: Attempt, file: FileClass, expect: i64) {
        let nr = u32::try_from(nr).expect("the system call number should fit in a u32");
        assert_eq!(restart_code_for_signal(nr, attempt, || file), expect, "call {nr}, {attempt:?}, {file:?}");
    }

    #[test]
    fn only_a_call_that_may_have_blocked_can_fail_with_eintr() {
        check(libc::SYS_read, Attempt::First, FileClass::Other, RESTART_ALWAYS);
        check(libc::SYS_read, Attempt::Retry, FileClass::Other, RESTART_IF_WANTED);
        check(libc::SYS_read, Attempt::Retry, FileClass::Regular, RESTART_ALWAYS);
        check(libc::SYS_getppid, Attempt::Retry, FileClass::Other, RESTART_ALWAYS);
        check(libc::SYS_close, Attempt::Retry, FileClass::Stream, RESTART_ALWAYS);
        check(libc::SYS_poll, Attempt::Resumed, FileClass::Other, RESTART_WITHOUT_HANDLER);
        check(libc::SYS_wait4, Attempt::Retry, FileClass::Other, RESTART_IF_WANTED);
    }
}
