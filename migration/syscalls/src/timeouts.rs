//! How the remaining timeout of an interrupted system call is preserved.
//!
//! | kind of timeout | remaining time |
//! |---|---|
//! | an [`Arg::Timeout`] | the kernel writes it back to the argument |
//! | that of a row marked `resumes` | the kernel stores it in the task's *restart block* and continues with the call [`RESTART_SYSCALL_NR`]; the block cannot migrate |
//! | any other [`Arg::TimeoutMs`] | not stored: the code that restarts the call must compute it |

use super::table::{calls, row};
use super::vocabulary::{Arg, Len, SyscallSpec};

/// How to identify a call that has a restart block. After their first interruption, all such calls have the number
/// [`RESTART_SYSCALL_NR`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartBlock {
    /// The interrupted call is recognised by the kernel function in which its thread sleeps (`wchan`), whose name
    /// contains this string.
    WchanContains(&'static str),
    /// The thread's `wchan` matches no other call with a restart block. The two such calls are distinguished by whether
    /// their first argument is a number or a pointer.
    OtherWchan,
    /// A call that may return early at any time, as a spurious wakeup, if its timeout is relative. The fields are a
    /// part of its `wchan`, an argument index, and the bits of that argument that make the timeout absolute. Such a
    /// call runs on the guest, so returning early is the only option when the program migrates.
    MayReturnEarly(&'static str, usize, u64),
}

/// The number of `restart_syscall`.
pub const RESTART_SYSCALL_NR: u64 = libc::SYS_restart_syscall.cast_unsigned();

/// Identifies the original call of a thread in [`RESTART_SYSCALL_NR`], from its `wchan` and its first argument.
#[must_use]
pub fn identify_restarted_call(wchan: &str, first_arg: u64) -> Option<u64> {
    if wchan.is_empty() || wchan == "0" {
        return None;
    }
    let matches_wchan = |row: &&SyscallSpec| match row.restart_block {
        Some(RestartBlock::WchanContains(part) | RestartBlock::MayReturnEarly(part, ..)) => {
            wchan.contains(part)
        }
        Some(RestartBlock::OtherWchan) | None => false,
    };
    let matches_first_arg =
        |row: &&SyscallSpec| (row.args.first() == Some(&Arg::Val)) == (first_arg < CLOCK_ID_LIMIT);
    let by_first_arg =
        || calls().filter(|row| row.restart_block == Some(RestartBlock::OtherWchan)).find(matches_first_arg);
    calls().find(matches_wchan).or_else(by_first_arg).map(|row| row.nr.into())
}

/// Returns whether the call has a restart block and runs at home, so that the block is in the shadow thread.
#[must_use]
pub fn has_restart_block_at_home(nr: u64) -> bool {
    row_with_restart_block_at_home(nr).is_some()
}

/// Returns whether resuming the call from its restart block needs the program's memory, as `poll` needs its descriptor
/// array.
#[must_use]
pub fn restart_needs_memory(nr: u64) -> bool {
    row_with_restart_block_at_home(nr)
        .is_some_and(|row| row.args.iter().any(|arg| matches!(arg, Arg::InOut(_))))
}

/// Returns whether the call's restart block may point into the program's memory.
#[must_use]
pub fn restart_block_has_pointer(nr: u64, args: &[u64; 6]) -> bool {
    let is_pointer = |(arg, value): (&Arg, &u64)| match arg {
        Arg::InOut(Len::Items(count, _)) => args[*count] != 0,
        Arg::TimeLeft => *value != 0,
        _ => false,
    };
    row_with_restart_block_at_home(nr).is_none_or(|row| row.args.iter().zip(args).any(is_pointer))
}

/// Returns whether an interrupted call may simply return, because programs expect spurious wakeups from it and wait
/// again.
#[must_use]
pub fn may_return_early(nr: u64, args: &[u64; 6]) -> bool {
    matches!(row_of(nr).and_then(|row| row.restart_block), Some(RestartBlock::MayReturnEarly(_, arg, bits)) if args[arg] & bits == 0)
}

/// Returns the call's timeout in milliseconds, or `None` if it is infinite or specified in another form.
#[must_use]
pub fn timeout_ms(nr: u64, args: &[u64; 6]) -> Option<u64> {
    let low = args[timeout_ms_arg_index(row_of(nr)?)?] & u64::from(u32::MAX);
    // A negative `int` means no timeout.
    (low <= i32::MAX as u64).then_some(low)
}

/// Returns the index of the millisecond timeout argument of a call whose remaining time the kernel does not keep.
#[must_use]
pub fn lost_timeout_arg_index(nr: u64) -> Option<usize> {
    row_of(nr).filter(|row| row.restart_block.is_none()).and_then(timeout_ms_arg_index)
}

/// Where a system call gets a relative timeout from, which starts over if the call is restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeout {
    /// A number of milliseconds. On expiry the call returns 0.
    Millis(u64),
    /// The address of a `struct timespec`, and the raw result of the call on expiry.
    Timespec(u64, i64),
    /// A descriptor that may have a receive timeout: `SO_RCVTIMEO` of a socket, or `VTIME` of a terminal.
    ReceiveOnFd(u64),
    /// A descriptor that may have a send timeout: `SO_SNDTIMEO` of a socket.
    SendOnFd(u64),
}

/// Returns the timeout of this call, unless it is absolute or the kernel writes back the remaining time.
#[must_use]
pub fn relative_timeout(nr: u64, args: &[u64; 6]) -> Option<Timeout> {
    let timespec =
        |arg: usize, errno: i32| (args[arg] != 0).then_some(Timeout::Timespec(args[arg], -i64::from(errno)));
    let fd = args[0] & u64::from(u32::MAX);
    match row_of(nr)?.name {
        "epoll_pwait2" => timespec(3, 0),
        "rt_sigtimedwait" => timespec(2, libc::EAGAIN),
        "semtimedop" => timespec(3, libc::EAGAIN),
        "read" | "readv" | "recvfrom" | "recvmsg" | "recvmmsg" | "accept" | "accept4" => {
            Some(Timeout::ReceiveOnFd(fd))
        }
        "write" | "writev" | "sendto" | "sendmsg" | "sendmmsg" => Some(Timeout::SendOnFd(fd)),
        _ => timeout_ms(nr, args).map(Timeout::Millis),
    }
}

fn row_with_restart_block_at_home(nr: u64) -> Option<&'static SyscallSpec> {
    row_of(nr).filter(|row| row.restart_block.is_some() && row.home_properties.is_some())
}

fn timeout_ms_arg_index(row: &SyscallSpec) -> Option<usize> {
    row.args.iter().position(|arg| *arg == Arg::TimeoutMs)
}

fn row_of(nr: u64) -> Option<&'static SyscallSpec> {
    row(u32::try_from(nr).ok()?)
}

/// Separates clock IDs from pointers: above every clock ID and below the lowest mappable address.
const CLOCK_ID_LIMIT: u64 = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_futex_wait_may_return_early_if_its_timeout_is_relative() {
        let futex = |command| may_return_early(libc::SYS_futex.cast_unsigned(), &[0, command, 0, 0, 0, 0]);
        let (wait, wait_until, private) = (0, 9, 0x80);
        assert!(futex(wait) && futex(wait | private));
        assert!(!futex(wait_until) && !futex(wait_until | private));
    }

    #[test]
    fn a_timeout_is_an_int() {
        let poll = |timeout| timeout_ms(libc::SYS_poll.cast_unsigned(), &[0, 0, timeout, 0, 0, 0]);
        assert_eq!((poll(30), poll(1 << 32 | 30)), (Some(30), Some(30)));
        assert_eq!((poll(u64::MAX), poll(u32::MAX.into())), (None, None));
        assert_eq!(timeout_ms(libc::SYS_select.cast_unsigned(), &[0; 6]), None);
    }
}
