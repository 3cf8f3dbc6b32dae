//! The instant at which a waiting call times out.
//!
//! A migration interrupts every waiting call, and the kernel starts many timeouts again when the call is made again. Neither
//! arguments nor socket options may be changed, since the program would see that. So the call is made as it was, and home ends it
//! at its original deadline with the result of a timeout. Failing to do so only makes the call end late.

use std::fs::{self, File};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use rustix::net::sockopt::{self, socket_timeout};
use rustix::termios::{LocalModes, SpecialCodeIndex, tcgetattr};
use syscalls::rest::{self, Timeout};

use crate::sys::ptrace::{NO_CALL, RESTART_BLOCK, RESTART_IF_WANTED, Registers};
use crate::sys::{clock, pidfd};

/// The timeout of one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline {
    /// The number of the call.
    pub nr: u64,
    /// When it times out, in milliseconds of home's `CLOCK_MONOTONIC`.
    pub at_ms: u64,
    /// The length of the timeout in milliseconds.
    pub timeout_ms: u64,
    /// The raw result of the call when it times out.
    pub result: i64,
}

impl Deadline {
    /// The deadline of a call of this process, if it has a timeout. `waited` returns a lower bound of the time waited so far.
    #[must_use]
    pub fn of(
        pid: u32,
        (nr, args): (u64, &[u64; 6]),
        waited: impl FnOnce() -> Option<Duration>,
    ) -> Option<Deadline> {
        let (timeout, result) = timeout(pid, nr, args).filter(|(timeout, _)| !timeout.is_zero())?;
        let timeout_ms =
            u64::try_from(timeout.as_nanos().div_ceil(1_000_000)).ok().filter(|ms| *ms <= TIMEOUT_MS_MAX)?;
        let waited_ms = u64::try_from(waited()?.as_millis()).ok()?;
        Some(Deadline { nr, at_ms: now_ms() + 1 + timeout_ms.saturating_sub(waited_ms), timeout_ms, result })
    }

    /// The time until the deadline; zero once it has passed.
    #[must_use]
    pub fn left(&self) -> Duration {
        Duration::from_millis(self.at_ms.saturating_sub(now_ms()))
    }

    /// The call's number with the deadline in the upper half, which the kernel ignores (since Linux 5.14) and keeps for as long as
    /// it restarts the call. The result overwrites it, so it tells this call from every later one.
    #[must_use]
    pub fn tag(&self) -> u64 {
        self.at_ms << 32 | self.nr
    }

    /// The deadline of a stopped thread's call, if its number is a [`Deadline::tag`].
    #[must_use]
    pub fn from_tag(pid: u32, registers: &Registers) -> Option<Deadline> {
        let nr = untagged(registers)?;
        let whole = Deadline::of(pid, (nr, &registers.arguments()), || Some(Duration::ZERO))?;
        let waited_ms = whole.at_ms.wrapping_sub(registers.orig_rax >> 32) & LOW;
        Some(Deadline { at_ms: whole.at_ms.checked_sub(waited_ms)?, ..whole })
    }
}

/// The number of a stopped thread's call, if it is a [`Deadline::tag`].
#[must_use]
pub fn untagged(registers: &Registers) -> Option<u64> {
    (registers.orig_rax != NO_CALL && registers.orig_rax > LOW).then_some(registers.orig_rax & LOW)
}

/// Whether a raw result says that a call was interrupted before it had done anything.
#[must_use]
pub fn is_interruption(result: i64) -> bool {
    result == -i64::from(libc::EINTR) || (RESTART_BLOCK..=RESTART_IF_WANTED).contains(&result)
}

fn timeout(pid: u32, nr: u64, args: &[u64; 6]) -> Option<(Duration, i64)> {
    match rest::timeout(nr, args)? {
        Timeout::Millis(ms) => Some((Duration::from_millis(ms), 0)),
        Timeout::Timespec(addr, result) => {
            let mut raw = [[0; 8]; 2];
            File::open(format!("/proc/{pid}/mem")).ok()?.read_exact_at(raw.as_flattened_mut(), addr).ok()?;
            let [seconds, nanos] = raw.map(u64::from_le_bytes);
            Some((Duration::from_secs(seconds).checked_add(Duration::from_nanos(nanos))?, result))
        }
        Timeout::Input(fd) => of_descriptor(pid, fd, sockopt::Timeout::Recv),
        Timeout::Output(fd) => of_descriptor(pid, fd, sockopt::Timeout::Send),
    }
}

fn of_descriptor(pid: u32, fd: u64, direction: sockopt::Timeout) -> Option<(Duration, i64)> {
    let link = fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok()?;
    let name = link.to_str()?;
    let duplicate =
        || -> Option<OwnedFd> { pidfd::get_fd(pidfd::open(pid).ok()?.as_fd(), fd.try_into().ok()?).ok() };
    if name.starts_with("socket:") {
        return Some((socket_timeout(duplicate()?, direction).ok()??, -i64::from(libc::EAGAIN)));
    }
    // A master would report the settings of its slave.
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

const LOW: u64 = 0xffff_ffff;

/// Half of what a tag can hold: 24 days.
const TIMEOUT_MS_MAX: u64 = LOW / 2;
