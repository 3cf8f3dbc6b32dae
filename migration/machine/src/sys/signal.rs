//! Sends signals, and receives SIGCHLD through a signalfd.

use std::os::fd::{BorrowedFd, OwnedFd};

use nix::sys::signal::{SigSet, Signal};

use super::ptrace::SigInfo;
use super::{Errno, check, check_new_fd};
use crate::pid::{KernelPid, LocalPid};

/// Returns the bit that represents a signal in a signal set.
#[must_use]
pub const fn bit(number: i32) -> u64 {
    1 << (number - 1)
}

/// The real-time signals. They are queued in order, while pending instances of other signals are merged.
pub const RT_SIGNALS: u64 = u64::MAX << 31;

/// The signals that are ignored by default. Setting their action to the default discards pending ones, even if it was
/// the default already.
pub const IGNORED_BY_DEFAULT: u64 =
    bit(libc::SIGCHLD) | bit(libc::SIGCONT) | bit(libc::SIGURG) | bit(libc::SIGWINCH);

/// The signals for which a program comes home to dump core: all that dump core by default except SIGTRAP, which
/// homing's own traps use.
pub const CORE_DUMP_SIGNALS: u64 = bit(libc::SIGQUIT)
    | bit(libc::SIGILL)
    | bit(libc::SIGABRT)
    | bit(libc::SIGBUS)
    | bit(libc::SIGFPE)
    | bit(libc::SIGSEGV)
    | bit(libc::SIGXCPU)
    | bit(libc::SIGXFSZ)
    | bit(libc::SIGSYS);

/// Returns whether a signal with this number exists.
#[must_use]
pub fn is_valid(number: i32) -> bool {
    (1..=64).contains(&number)
}

/// Returns whether a process can set the action of this signal; false for an invalid signal number.
#[must_use]
pub fn is_catchable(number: i32) -> bool {
    is_valid(number) && number != libc::SIGKILL && number != libc::SIGSTOP
}

/// Returns whether a signal is in a set; false for an invalid signal number.
#[must_use]
pub fn in_set(set: u64, number: i32) -> bool {
    is_valid(number) && set & bit(number) != 0
}

/// Blocks SIGCHLD for this thread (and those it starts) and returns a signalfd that is readable when one is pending.
///
/// # Errors
/// The errno of pthread_sigmask(3) or signalfd(2).
pub fn sigchld_fd() -> Result<OwnedFd, Errno> {
    SigSet::from(Signal::SIGCHLD).thread_block().map_err(|errno| Errno(errno as i32))?;
    signalfd(bit(libc::SIGCHLD))
}

/// Returns a non-blocking signalfd for the signals in `set`.
///
/// # Errors
/// The errno of signalfd(2).
pub fn signalfd(set: u64) -> Result<OwnedFd, Errno> {
    let flags = libc::SFD_NONBLOCK | libc::SFD_CLOEXEC;
    // SAFETY: `set` is a live local of the size given, which is that of the kernel's signal set.
    check_new_fd(unsafe { libc::syscall(libc::SYS_signalfd4, -1, &raw const set, size_of::<u64>(), flags) })
}

/// Empties a signalfd.
pub fn drain_signalfd(fd: BorrowedFd<'_>) {
    let mut records = [0u8; 4 * SIGNALFD_RECORD_BYTES];
    // A short read means that no more signals are pending.
    while rustix::io::read(fd, &mut records) == Ok(records.len()) {}
}

/// Sends a signal to a process.
///
/// # Errors
/// The errno of kill(2), or ESRCH for a number that kill(2) would take for a process group or for all processes.
pub fn kill(pid: impl KernelPid, signal: i32) -> Result<(), Errno> {
    let pid = Some(pid.local().raw()).filter(|pid| *pid > 0).ok_or(Errno(libc::ESRCH))?;
    // SAFETY: no memory is passed.
    check(unsafe { libc::kill(pid, signal) }).map(drop)
}

/// Sends a signal to a thread whose process is unknown. The thread must be traced and stopped, so that its ID cannot be
/// reused.
///
/// # Errors
/// The errno of tkill(2).
pub fn tkill(tid: LocalPid, signal: i32) -> Result<(), Errno> {
    // SAFETY: no memory is passed.
    check(unsafe { libc::syscall(libc::SYS_tkill, tid.raw(), signal) }).map(drop)
}

/// Sends a signal to one thread of a process.
///
/// # Errors
/// The errno of tgkill(2).
pub fn tgkill(pid: LocalPid, tid: LocalPid, signal: i32) -> Result<(), Errno> {
    // SAFETY: no memory is passed.
    check(unsafe { libc::syscall(libc::SYS_tgkill, pid.raw(), tid.raw(), signal) }).map(drop)
}

/// Queues a signal to a process, or to one of its threads, with `si_code` SI_QUEUE and an integer value.
///
/// The kernel refuses other codes even for root (EPERM). The real siginfo is substituted at the signal-delivery stop by
/// [`super::ptrace::set_signal_info`].
///
/// # Errors
/// The errno of rt_sigqueueinfo(2).
pub fn sigqueue(pid: LocalPid, tid: Option<LocalPid>, signal: i32, value: i32) -> Result<(), Errno> {
    let info = queued_info(signal, value);
    let (pid, info) = (pid.raw(), info.0.as_ptr());
    // SAFETY: the kernel reads the 128 bytes of the local.
    let result = unsafe {
        match tid {
            Some(tid) => libc::syscall(libc::SYS_rt_tgsigqueueinfo, pid, tid.raw(), signal, info),
            None => libc::syscall(libc::SYS_rt_sigqueueinfo, pid, signal, info),
        }
    };
    check(result).map(drop)
}

pub(super) fn queued_info(signal: i32, value: i32) -> SigInfo {
    let mut info = SigInfo([0; 128]);
    info.0[0..4].copy_from_slice(&signal.to_ne_bytes());
    info.0[8..12].copy_from_slice(&libc::SI_QUEUE.to_ne_bytes());
    info.0[16..20].copy_from_slice(&std::process::id().to_ne_bytes());
    info.0[24..28].copy_from_slice(&value.to_ne_bytes());
    info
}

/// Ignores SIGCHLD, so that the kernel reaps this process's children by itself.
///
/// # Errors
/// The errno of signal(2).
pub fn ignore_sigchld() -> Result<(), Errno> {
    // SAFETY: SIG_IGN is a valid disposition for SIGCHLD.
    let previous = unsafe { libc::signal(libc::SIGCHLD, libc::SIG_IGN) };
    if previous == libc::SIG_ERR { Err(Errno::last()) } else { Ok(()) }
}

/// Restores the default action of a signal, if it can have another. Returns whether it was ignored.
pub fn set_default_action(number: i32) -> bool {
    // SAFETY: SIG_DFL is a valid disposition. The call fails without effect for signals that cannot be changed.
    unsafe { libc::signal(number, libc::SIG_DFL) == libc::SIG_IGN }
}

/// Stops or kills this process with a signal, even if that is blocked, handled or ignored.
pub fn raise_with_default_action(number: i32) {
    if !is_valid(number) {
        return;
    }
    set_default_action(number);
    let mut mask = 0_u64;
    // SAFETY: the kernel reads and writes eight bytes of each local.
    unsafe {
        libc::raise(number);
        libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_UNBLOCK, &bit(number), &raw mut mask, 8_usize);
        libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_SETMASK, &raw const mask, 0_usize, 8_usize);
    }
}

/// Kills every other process in the PID namespace and waits a limited time until all are gone; the caller must be
/// its PID 1. The kernel kills any that the caller may not signal when the caller exits.
pub fn kill_pid_namespace() {
    // `kill` also succeeds if only processes are left that the caller may not signal, such as a stub that is still
    // root's.
    let deadline = std::time::Instant::now() + KILL_TIMEOUT;
    // SAFETY: no memory is passed; -1 means every process of this namespace except the caller.
    while unsafe { libc::kill(-1, libc::SIGKILL) } == 0 && std::time::Instant::now() < deadline {
        std::thread::sleep(KILL_POLL_INTERVAL);
    }
}

/// Interval between checks whether the killed processes are gone.
const KILL_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(1);

/// Maximum time to wait until the killed processes of a PID namespace are gone.
const KILL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

/// Size of a `signalfd_siginfo`.
const SIGNALFD_RECORD_BYTES: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kill_never_addresses_more_than_one_process() {
        // Signal 0 only checks whether the target exists.
        assert_eq!(kill(LocalPid::own(), 0), Ok(()));
        for pid in [0, u32::MAX] {
            assert_eq!(kill(pid, 0), Err(Errno(libc::ESRCH)), "{pid}");
        }
    }
}
