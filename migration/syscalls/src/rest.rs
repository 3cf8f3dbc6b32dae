//! What is left of a call's time when it is interrupted, and who knows it.
//!
//! | the time is | what is left of it |
//! |---|---|
//! | a [`Arg::Timeout`] | the kernel writes it there |
//! | that of a call which `resumes` | the kernel keeps it in the task that waited, in its *restart block*, and goes on by the call [`RESTART`]; the block does not leave the machine |
//! | any other [`Arg::Millis`] | nobody keeps it: whoever makes the call again has to count |

use super::table::{calls, row};
use super::vocabulary::{Arg, Len, Row};

/// How a call is told from the others that have a restart block: from its first interruption on, all of them have the
/// number [`RESTART`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Block {
    /// It sleeps in a kernel function with this in its name.
    Within(&'static str),
    /// It sleeps in any other function. Of two such calls one begins with a number, the other with a pointer.
    Elsewhere,
    /// As `Within`; and if these bits of this argument are 0 its time is relative, and it may end early at any time.
    /// Programs make such a call where they compute, so nothing else helps when they move.
    OrEnds(&'static str, usize, u64),
}

/// The number of `restart_syscall`.
pub const RESTART: u64 = libc::SYS_restart_syscall.cast_unsigned();

/// The call that a thread goes on with by [`RESTART`], from the kernel function in which it sleeps (its `wchan`) and its
/// first argument.
#[must_use]
pub fn continued(place: &str, first: u64) -> Option<u64> {
    if place.is_empty() || place == "0" {
        return None;
    }
    let is_there = |row: &&Row| match row.block {
        Some(Block::Within(part) | Block::OrEnds(part, ..)) => place.contains(part),
        Some(Block::Elsewhere) | None => false,
    };
    let begins_so = |row: &&Row| (row.args.first() == Some(&Arg::Val)) == (first < NUMBERS_END);
    let elsewhere = || calls().filter(|row| row.block == Some(Block::Elsewhere)).find(begins_so);
    calls().find(is_there).or_else(elsewhere).map(|row| row.nr.into())
}

/// Whether the restart block of a call is in its thread at home.
#[must_use]
pub fn is_at_home(nr: u64) -> bool {
    resumed_at_home(nr).is_some()
}

/// Whether the kernel needs the program's memory to go on with a call by its block: what it waits for stands there.
#[must_use]
pub fn needs_memory(nr: u64) -> bool {
    resumed_at_home(nr).is_some_and(|row| row.args.iter().any(|arg| matches!(arg, Arg::InOut(_))))
}

/// Whether the block of a call has a pointer to the program's memory, as far as is known.
#[must_use]
pub fn has_pointer(nr: u64, args: &[u64; 6]) -> bool {
    let is_pointer = |(arg, value): (&Arg, &u64)| match arg {
        Arg::InOut(Len::Items(count, _)) => args[*count] != 0,
        Arg::Remaining => *value != 0,
        _ => false,
    };
    resumed_at_home(nr).is_none_or(|row| row.args.iter().zip(args).any(is_pointer))
}

/// Whether a call that was interrupted may as well end: its program is used to that, and waits again.
#[must_use]
pub fn may_end(nr: u64, args: &[u64; 6]) -> bool {
    matches!(find(nr).and_then(|row| row.block), Some(Block::OrEnds(_, arg, bits)) if args[arg] & bits == 0)
}

/// How many milliseconds a call may wait at most; none if it may wait for ever, or says it in another way.
#[must_use]
pub fn limit_ms(nr: u64, args: &[u64; 6]) -> Option<u64> {
    let low = args[millis(find(nr)?)?] & u64::from(u32::MAX);
    // A negative `int` means for ever.
    (low <= i32::MAX as u64).then_some(low)
}

/// The argument with the milliseconds of a call, if nobody keeps what is left of them.
#[must_use]
pub fn uncounted(nr: u64) -> Option<usize> {
    find(nr).filter(|row| row.block.is_none()).and_then(millis)
}

/// Where a call has a relative timeout that starts again if the call is made again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeout {
    /// A number of milliseconds; the call then returns 0.
    Millis(u64),
    /// The `struct timespec` at this address; the call then has this raw result.
    Timespec(u64, i64),
    /// The descriptor may have one: `SO_RCVTIMEO` of a socket, or `VTIME` of a terminal.
    Input(u64),
    /// The descriptor may have one: `SO_SNDTIMEO` of a socket.
    Output(u64),
}

/// The timeout of this call, unless the kernel writes back what is left of it or it names an instant.
#[must_use]
pub fn timeout(nr: u64, args: &[u64; 6]) -> Option<Timeout> {
    let timespec =
        |arg: usize, errno: i32| (args[arg] != 0).then_some(Timeout::Timespec(args[arg], -i64::from(errno)));
    let fd = args[0] & u64::from(u32::MAX);
    match find(nr)?.name {
        "epoll_pwait2" => timespec(3, 0),
        "rt_sigtimedwait" => timespec(2, libc::EAGAIN),
        "semtimedop" => timespec(3, libc::EAGAIN),
        "read" | "readv" | "recvfrom" | "recvmsg" | "recvmmsg" | "accept" | "accept4" => {
            Some(Timeout::Input(fd))
        }
        "write" | "writev" | "sendto" | "sendmsg" | "sendmmsg" => Some(Timeout::Output(fd)),
        _ => limit_ms(nr, args).map(Timeout::Millis),
    }
}

fn resumed_at_home(nr: u64) -> Option<&'static Row> {
    find(nr).filter(|row| row.block.is_some() && row.at_home.is_some())
}

fn millis(row: &Row) -> Option<usize> {
    row.args.iter().position(|arg| *arg == Arg::Millis)
}

fn find(nr: u64) -> Option<&'static Row> {
    row(u32::try_from(nr).ok()?)
}

/// More than there are clocks, which are the numbers in question; less than the lowest address that can be mapped.
const NUMBERS_END: u64 = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_for_a_lock_ends_if_its_time_is_relative() {
        let futex = |command| may_end(libc::SYS_futex.cast_unsigned(), &[0, command, 0, 0, 0, 0]);
        let (wait, wait_until, private) = (0, 9, 0x80);
        assert!(futex(wait) && futex(wait | private));
        assert!(!futex(wait_until) && !futex(wait_until | private));
    }

    #[test]
    fn a_timeout_is_an_int() {
        let poll = |timeout| limit_ms(libc::SYS_poll.cast_unsigned(), &[0, 0, timeout, 0, 0, 0]);
        assert_eq!((poll(30), poll(1 << 32 | 30)), (Some(30), Some(30)));
        assert_eq!((poll(u64::MAX), poll(u32::MAX.into())), (None, None));
        assert_eq!(limit_ms(libc::SYS_select.cast_unsigned(), &[0; 6]), None);
    }
}
