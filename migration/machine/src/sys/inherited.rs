//! Resets the attributes of a process that survive `fork` and `execve`, so that a user's program gets none of the
//! agent's privileges or secrets.
//!
//! | attribute | in the program |
//! |---|---|
//! | signal actions and mask, personality, timer slack, memory policy, transparent huge pages | the default |
//! | session keyring | new and empty |
//! | ambient and inheritable capabilities; the securebit that keeps capabilities across `setuid` | none |
//! | a real-time CPU or I/O class, a negative `oom_score_adj` | the default |
//! | CPU affinity, cgroups, a lower CPU or I/O class, `no_new_privs`, seccomp filters, the bounding set | kept |
//!
//! The last row holds restrictions that root has put on the agent's service. The caller sets the descriptors, session,
//! credentials, nice value, limits, umask, directory and environment.

use std::{fs, io};

use rustix::thread::{
    CapabilitiesSecureBits, CapabilitySet, CapabilitySets, capabilities, capabilities_secure_bits,
    clear_ambient_capability_set, set_capabilities, set_capabilities_secure_bits,
};

use super::scheduling::IOPRIO_WHO_PROCESS;
use super::{Errno, check};

/// Resets the attributes in the table above. The process must have a single thread, and still be root.
///
/// # Errors
/// Fails if a privilege or the keyring would be kept.
pub fn reset() -> io::Result<()> {
    reset_signals();
    reset_tuning();
    drop_priorities()?;
    drop_inheritable_capabilities()?;
    // Root pays for the keyring, because a user's quota is only 200 keys.
    match keyctl(libc::KEYCTL_JOIN_SESSION_KEYRING, 0, 0) {
        // Without keyrings, or under a container's seccomp filter, the program cannot reach one either.
        Ok(_) | Err(Errno(libc::ENOSYS | libc::EPERM)) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Links the keyring of this process's user into its session keyring, as pam_keyinit(8) does at a login.
pub fn link_user_keyring() {
    // This fails only without keyrings, or if the user's quota is used up.
    let _ = keyctl(libc::KEYCTL_LINK, libc::KEY_SPEC_USER_KEYRING, libc::KEY_SPEC_SESSION_KEYRING);
}

fn keyctl(operation: u32, first: i32, second: i32) -> Result<u64, Errno> {
    // SAFETY: the callers pass key IDs, or a null name.
    check(unsafe { libc::syscall(libc::SYS_keyctl, operation, i64::from(first), i64::from(second)) })
}

fn reset_signals() {
    for number in 1..=libc::SIGRTMAX() {
        // SAFETY: SIG_DFL is a valid disposition. The call fails without effect for signals that cannot be changed.
        unsafe { libc::signal(number, libc::SIG_DFL) };
    }
    // glibc refuses to change the signals that it reserves, but its `posix_spawn` leaves them ignored. Its handlers stay.
    for number in FIRST_RESERVED_SIGNAL..libc::SIGRTMIN() {
        let (default, mut action) = ([0_usize; 4], [0_usize; 4]);
        // SAFETY: the arrays have the size of the kernel's `sigaction`, which starts with the handler. Zeros mean SIG_DFL.
        unsafe {
            libc::syscall(libc::SYS_rt_sigaction, number, 0_usize, &raw mut action, 8_usize);
            if action[0] == libc::SIG_IGN {
                libc::syscall(libc::SYS_rt_sigaction, number, &raw const default, 0_usize, 8_usize);
            }
        }
    }
    // SAFETY: the kernel reads eight bytes from the local.
    unsafe { libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_SETMASK, &0_u64, 0_usize, 8_usize) };
}

/// Resets the settings that grant nothing, so failures are ignored.
fn reset_tuning() {
    // SAFETY: no memory is passed; the node mask is null.
    unsafe {
        libc::personality(0);
        libc::prctl(libc::PR_SET_TIMERSLACK, DEFAULT_TIMER_SLACK_NS, 0_u64, 0_u64, 0_u64);
        libc::prctl(libc::PR_SET_THP_DISABLE, 0_u64, 0_u64, 0_u64, 0_u64);
        libc::syscall(libc::SYS_set_mempolicy, libc::MPOL_DEFAULT, 0_usize, 0_usize);
    }
}

fn drop_priorities() -> io::Result<()> {
    // SAFETY: the kernel reads one `sched_param` from the local; the other calls pass no memory.
    unsafe {
        if matches!(libc::sched_getscheduler(0), libc::SCHED_FIFO | libc::SCHED_RR) {
            check(libc::sched_setscheduler(0, libc::SCHED_OTHER, &libc::sched_param { sched_priority: 0 }))?;
        }
        if libc::syscall(libc::SYS_ioprio_get, IOPRIO_WHO_PROCESS, 0) >> IOPRIO_CLASS_SHIFT == IOPRIO_CLASS_RT
        {
            check(libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, 0))?;
        }
    }
    if crate::procfs::read_small_file(OOM_SCORE_FILE).is_some_and(|score| score.starts_with('-')) {
        fs::write(OOM_SCORE_FILE, "0")?;
    }
    Ok(())
}

fn drop_inheritable_capabilities() -> rustix::io::Result<()> {
    let sets = capabilities(None)?;
    if !sets.inheritable.is_empty() {
        clear_ambient_capability_set()?;
        set_capabilities(None, CapabilitySets { inheritable: CapabilitySet::empty(), ..sets })?;
    }
    let bits = capabilities_secure_bits()?;
    if bits.contains(CapabilitiesSecureBits::NO_SETUID_FIXUP) {
        set_capabilities_secure_bits(bits - CapabilitiesSecureBits::NO_SETUID_FIXUP)?;
    }
    Ok(())
}

/// The kernel's default timer slack.
pub const DEFAULT_TIMER_SLACK_NS: u64 = 50_000;

const FIRST_RESERVED_SIGNAL: i32 = 32;
const OOM_SCORE_FILE: &str = "/proc/self/oom_score_adj";
const IOPRIO_CLASS_SHIFT: u32 = 13;
const IOPRIO_CLASS_RT: i64 = 1;
