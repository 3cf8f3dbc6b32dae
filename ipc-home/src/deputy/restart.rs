//! Chooses the result of a call that a signal interrupted before it was executed.

use crate::protocol::{FileClass, Issue};
use crate::syscall::at_home::{Wait, at_home};
use migration::sys::ptrace::{RESTART_ALWAYS, RESTART_IF_WANTED, RESTART_WITHOUT_HANDLER};

/// Returns the kernel restart code (`ERESTART*`) for a call that a signal kept from being executed.
///
/// A new call is always restarted after the handler. A call that was in progress before a migration is interrupted by
/// the signal under the usual `SA_RESTART` rules. A call that never blocks, including I/O on a regular file, must not
/// fail with EINTR.
pub(super) fn interrupted_before(nr: u32, issue: Issue, file: impl Fn() -> FileClass) -> i64 {
    match (issue, at_home(nr).map_or(Wait::Never, |call| call.wait)) {
        (Issue::First, _) | (_, Wait::Never) => RESTART_ALWAYS,
        (_, Wait::ByFile(_)) if file() == FileClass::Regular => RESTART_ALWAYS,
        (_, Wait::ByFile(_) | Wait::Restarts(_)) => RESTART_IF_WANTED,
        (_, Wait::Fails(_)) => RESTART_WITHOUT_HANDLER,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(nr: i64, issue: Issue, file: FileClass, expect: i64) {
        let nr = u32::try_from(nr).expect("the system call number should fit in a u32");
        assert_eq!(interrupted_before(nr, issue, || file), expect, "call {nr}, {issue:?}, {file:?}");
    }

    #[test]
    fn only_a_call_that_may_have_waited_before_ends_by_a_signal() {
        check(libc::SYS_read, Issue::First, FileClass::Other, RESTART_ALWAYS);
        check(libc::SYS_read, Issue::Again, FileClass::Other, RESTART_IF_WANTED);
        check(libc::SYS_read, Issue::Again, FileClass::Regular, RESTART_ALWAYS);
        check(libc::SYS_getppid, Issue::Again, FileClass::Other, RESTART_ALWAYS);
        check(libc::SYS_close, Issue::Again, FileClass::Stream, RESTART_ALWAYS);
        check(libc::SYS_poll, Issue::Resumed, FileClass::Other, RESTART_WITHOUT_HANDLER);
        check(libc::SYS_wait4, Issue::Again, FileClass::Other, RESTART_IF_WANTED);
    }
}
