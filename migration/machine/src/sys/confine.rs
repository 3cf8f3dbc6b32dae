//! Drops privileges and lowers resource limits, for this process and all its future children.

use rustix::process::{self, DumpableBehavior, Resource, Rlimit, getrlimit, setrlimit};

use super::{Errno, check};

/// A resource and the value to limit it to (setrlimit(2)).
pub type RlimitSetting = (Resource, u64);

/// Lowers both the soft and the hard limit of one of this process's resources.
///
/// # Errors
/// The errno of setrlimit(2); EPERM for a value above the hard limit.
pub fn set_limit((resource, value): RlimitSetting) -> Result<(), Errno> {
    Ok(setrlimit(resource, Rlimit { current: Some(value), maximum: Some(value) })?)
}

/// Sets only the soft limit of a resource, capped at the hard limit. This process can raise it again.
///
/// # Errors
/// The errno of setrlimit(2).
pub fn set_soft_limit((resource, value): RlimitSetting) -> Result<(), Errno> {
    let maximum = getrlimit(resource).maximum;
    Ok(setrlimit(resource, Rlimit { current: Some(value.min(maximum.unwrap_or(u64::MAX))), maximum })?)
}

/// Prevents programs executed from now on from gaining privileges (prctl(2), PR_SET_NO_NEW_PRIVS).
///
/// # Errors
/// The errno of prctl(2).
pub fn set_no_new_privs() -> Result<(), Errno> {
    Ok(rustix::thread::set_no_new_privs(true)?)
}

/// Disables core dumps, and access to this process's memory by anyone but root (prctl(2), PR_SET_DUMPABLE).
///
/// # Errors
/// The errno of prctl(2).
pub fn set_not_dumpable() -> Result<(), Errno> {
    Ok(process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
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
    check(unsafe { libc::setgroups(groups.len(), groups.as_ptr()) })?;
    // SAFETY: no memory is passed.
    check(unsafe { libc::setresgid(gid, gid, gid) })?;
    // SAFETY: no memory is passed.
    check(unsafe { libc::setresuid(uid, uid, uid) }).map(drop)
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
