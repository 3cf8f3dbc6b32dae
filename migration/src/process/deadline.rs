//! The deadline at which a blocking system call times out.
//!
//! A migration interrupts every blocking call, and for many calls the kernel starts the timeout afresh on restart.
//! Neither arguments nor socket options may be changed, since the program would see that. So the call is restarted
//! unchanged, and home interrupts it at its original deadline and makes it return as timed out. If that fails, the call
//! only times out late.

use std::fs::{self, File};
use std::time::Duration;

use rustix::net::sockopt::{self, socket_timeout};
use rustix::termios::{LocalModes, SpecialCodeIndex, tcgetattr};
use syscalls::timeouts::{self, Timeout};

use machine::pid::LocalPid;
use machine::sys::ptrace::{ERESTARTSYS, NO_CALL, RESTART_BLOCK, Registers};
use machine::sys::{clock, pidfd};

use crate::process::memory::read_words;

/// The time at which one blocking system call times out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallExpiry {
    /// The system call number.
    pub nr: u64,
    /// Expiry time in milliseconds of home's `CLOCK_MONOTONIC`.
    pub at_ms: u64,
    /// The length of the timeout in milliseconds.
    pub timeout_ms: u64,
    /// The raw result of the call when it times out.
    pub timeout_result: i64,
}

impl CallExpiry {
    /// Computes the deadline of a call of process `pid`, if it has a timeout. `waited` returns a lower bound of the
    /// time waited so far.
    #[must_use]
    pub fn for_call(
        pid: LocalPid,
        (nr, args): (u64, &[u64; 6]),
        waited: impl FnOnce() -> Option<Duration>,
    ) -> Option<CallExpiry> {
        let (timeout, result) = call_timeout(pid, nr, args).filter(|(timeout, _)| !timeout.is_zero())?;
        let timeout_ms =
            u64::try_from(timeout.as_nanos().div_ceil(1_000_000)).ok().filter(|ms| *ms <= TIMEOUT_MS_MAX)?;
        let waited_ms = u64::try_from(waited()?.as_millis()).ok()?;
        let at_ms = now_ms() + 1 + timeout_ms.saturating_sub(waited_ms);
        Some(CallExpiry { nr, at_ms, timeout_ms, timeout_result: result })
    }

    /// Returns the time until the deadline, or zero once it has passed.
    #[must_use]
    pub fn left(&self) -> Duration {
        Duration::from_millis(self.at_ms.saturating_sub(now_ms()))
    }

    /// Returns the call number tagged with the deadline in its upper 32 bits. The kernel ignores those bits (since
    /// Linux 5.14) and preserves them across restarts. The result overwrites the tag, so it distinguishes this call
    /// from all later ones.
    #[must_use]
    pub fn tagged_nr(&self) -> u64 {
        self.at_ms << 32 | self.nr
    }

    /// Recovers the deadline of a stopped thread's call, if its number is a [`CallExpiry::tagged_nr`].
    #[must_use]
    pub fn from_nr_with_deadline(pid: LocalPid, registers: &Registers) -> Option<CallExpiry> {
        let nr = untagged_call_number(registers)?;
        let full_timeout = CallExpiry::for_call(pid, (nr, &registers.arguments()), || Some(Duration::ZERO))?;
        let waited_ms = full_timeout.at_ms.wrapping_sub(registers.orig_rax >> 32) & LOW_32_BITS;
        Some(CallExpiry { at_ms: full_timeout.at_ms.checked_sub(waited_ms)?, ..full_timeout })
    }
}

/// Returns the plain number of a stopped thread's call, if that number is a [`CallExpiry::tagged_nr`].
#[must_use]
pub(crate) fn untagged_call_number(registers: &Registers) -> Option<u64> {
    (registers.orig_rax != NO_CALL && registers.orig_rax > LOW_32_BITS)
        .then_some(registers.orig_rax & LOW_32_BITS)
}

/// Returns whether a raw result means that the call was interrupted before it had any effect.
#[must_use]
pub fn is_interruption(result: i64) -> bool {
    result == -i64::from(libc::EINTR) || (RESTART_BLOCK..=ERESTARTSYS).contains(&result)
}

/// Returns the timeout of a system call, and the result that the call returns when it times out.
fn call_timeout(pid: LocalPid, nr: u64, args: &[u64; 6]) -> Option<(Duration, i64)> {
    match timeouts::relative_timeout(nr, args)? {
        Timeout::Millis(ms) => Some((Duration::from_millis(ms), 0)),
        Timeout::Timespec(addr, result) => {
            let [seconds, nanos] = read_words(&File::open(format!("/proc/{pid}/mem")).ok()?, addr).ok()?;
            Some((Duration::from_secs(seconds).checked_add(Duration::from_nanos(nanos))?, result))
        }
        Timeout::ReceiveOnFd(fd) => descriptor_timeout(pid, fd, sockopt::Timeout::Recv),
        Timeout::SendOnFd(fd) => descriptor_timeout(pid, fd, sockopt::Timeout::Send),
    }
}

fn descriptor_timeout(pid: LocalPid, fd: u64, direction: sockopt::Timeout) -> Option<(Duration, i64)> {
    let link = fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok()?;
    let name = link.to_str()?;
    let duplicate = || pidfd::duplicate_fd(pid, fd.try_into().ok()?).ok();
    if name.starts_with("socket:") {
        return Some((socket_timeout(duplicate()?, direction).ok()??, -i64::from(libc::EAGAIN)));
    }
    // Exclude a pty master, which would report the settings of its slave.
    let is_terminal =
        (name.starts_with("/dev/pts/") || name.starts_with("/dev/tty")) && !name.ends_with("ptmx");
    if !is_terminal || direction != sockopt::Timeout::Recv {
        return None;
    }
    let settings = tcgetattr(duplicate()?).ok()?;
    let codes = &settings.special_codes;
    let is_timed = !settings.local_modes.contains(LocalModes::ICANON) && codes[SpecialCodeIndex::VMIN] == 0;
    is_timed.then(|| (Duration::from_millis(100) * codes[SpecialCodeIndex::VTIME].into(), 0))
}

fn now_ms() -> u64 {
    clock::monotonic_ns().map_or(0, |ns| ns.unsigned_abs() / 1_000_000)
}

const LOW_32_BITS: u64 = 0xffff_ffff;

/// Longest supported timeout: 24 days, half of the milliseconds that fit in the upper 32 bits of a system call number.
const TIMEOUT_MS_MAX: u64 = LOW_32_BITS / 2;
