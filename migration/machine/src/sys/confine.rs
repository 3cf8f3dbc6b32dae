//! Drops privileges and lowers resource limits, for this process and all its future children.

use super::{Errno, check};

/// A resource and the value to limit it to (setrlimit(2)).
pub type Limit = (u32, u64);

/// Maximum size of a core file in bytes.
pub const CORE_BYTES: u32 = libc::RLIMIT_CORE;
/// Maximum number of open file descriptors.
pub const DESCRIPTORS: u32 = libc::RLIMIT_NOFILE;
/// Maximum locked memory in bytes.
pub const LOCKED_BYTES: u32 = libc::RLIMIT_MEMLOCK;
/// Maximum stack size of the main thread in bytes.
pub const STACK_BYTES: u32 = libc::RLIMIT_STACK;
/// Maximum number of threads per user.
pub const TASKS: u32 = libc::RLIMIT_NPROC;
/// Maximum bytes in POSIX message queues per user.
pub const QUEUE_BYTES: u32 = libc::RLIMIT_MSGQUEUE;
/// Maximum size of a written file in bytes.
pub const FILE_BYTES: u32 = libc::RLIMIT_FSIZE;
/// Maximum real-time priority.
pub const REALTIME: u32 = libc::RLIMIT_RTPRIO;
/// Limit on lowering the nice value.
pub const NICE: u32 = libc::RLIMIT_NICE;

/// Lowers the soft and the hard limit.
///
/// # Errors
/// The errno of setrlimit(2); EPERM for a value above the hard limit.
pub fn set_limit((resource, value): Limit) -> Result<(), Errno> {
    let both = libc::rlimit { rlim_cur: value, rlim_max: value };
    // SAFETY: the kernel reads the live local.
    check(i64::from(unsafe { libc::setrlimit(resource, &raw const both) })).map(drop)
}

/// Sets only the soft limit, capped at the hard limit. This process can raise it again.
///
/// # Errors
/// The errno of getrlimit(2) or setrlimit(2).
pub fn set_soft_limit((resource, value): Limit) -> Result<(), Errno> {
    let mut both = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the kernel writes the live local.
    check(i64::from(unsafe { libc::getrlimit(resource, &raw mut both) }))?;
    both.rlim_cur = value.min(both.rlim_max);
    // SAFETY: the kernel reads the live local.
    check(i64::from(unsafe { libc::setrlimit(resource, &raw const both) })).map(drop)
}

/// Prevents programs executed from now on from gaining privileges (prctl(2), PR_SET_NO_NEW_PRIVS).
///
/// # Errors
/// The errno of prctl(2).
pub fn set_no_new_privs() -> Result<(), Errno> {
    prctl_set(libc::PR_SET_NO_NEW_PRIVS, 1)
}

/// Disables core dumps, and access to this process's memory by anyone but root (prctl(2), PR_SET_DUMPABLE).
///
/// # Errors
/// The errno of prctl(2).
pub fn set_not_dumpable() -> Result<(), Errno> {
    prctl_set(libc::PR_SET_DUMPABLE, 0)
}

/// Switches to this user and these groups. Capabilities change as described in capabilities(7).
///
/// # Errors
/// The errno of the failing call; EINVAL for the ID -1, which the kernel would treat as "no change".
pub fn become_user(uid: u32, gid: u32, groups: &[u32]) -> Result<(), Errno> {
    if uid == u32::MAX || gid == u32::MAX {
        return Err(Errno(libc::EINVAL));
    }
    // SAFETY: the kernel reads as many ids as the slice has.
    check(i64::from(unsafe { libc::setgroups(groups.len(), groups.as_ptr()) }))?;
    // SAFETY: no memory is passed.
    check(i64::from(unsafe { libc::setresgid(gid, gid, gid) }))?;
    // SAFETY: no memory is passed.
    check(i64::from(unsafe { libc::setresuid(uid, uid, uid) })).map(drop)
}

fn prctl_set(option: libc::c_int, value: libc::c_ulong) -> Result<(), Errno> {
    // SAFETY: both options take an integer and no pointer; the others must be zero.
    check(i64::from(unsafe { libc::prctl(option, value, 0, 0, 0) })).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_minus_one_is_refused() {
        assert_eq!(become_user(u32::MAX, 0, &[]), Err(Errno(libc::EINVAL)));
        assert_eq!(become_user(0, u32::MAX, &[]), Err(Errno(libc::EINVAL)));
    }
}
