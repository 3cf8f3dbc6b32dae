//! Drops privileges and lowers resource limits, for this process and all its future children.

use rustix::process::{self, DumpableBehavior, Resource, Rlimit, getrlimit, prlimit, setrlimit};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

use super::{Errno, check};
use crate::pid::LocalPid;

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

/// Sets a limit of a process, or of this one. If the hard limit may not be raised, both are capped at it.
///
/// # Errors
/// The errno of prlimit(2).
pub fn set_limit_within_hard(pid: Option<LocalPid>, resource: Resource, limit: Rlimit) -> Result<(), Errno> {
    let set = |limit| prlimit(pid.map(LocalPid::to_rustix), resource, limit).map(drop).map_err(Errno::from);
    match set(limit) {
        Err(Errno(libc::EPERM)) => {
            let of_process = |pid| crate::procfs::resource_limit(pid, resource).ok_or(Errno(libc::ESRCH));
            let maximum = pid.map_or_else(|| Ok(getrlimit(resource)), of_process)?.maximum;
            // `None` means unlimited.
            set(Rlimit { current: limit.current.into_iter().chain(maximum).min(), maximum })
        }
        result => result,
    }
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
    join_groups(gid, groups)?;
    set_user_ids(uid, uid)
}

/// Switches to these groups, and keeps the user.
///
/// # Errors
/// As for [`become_user`].
pub fn join_groups(gid: u32, groups: &[u32]) -> Result<(), Errno> {
    if gid == u32::MAX {
        return Err(Errno(libc::EINVAL));
    }
    // SAFETY: the kernel reads as many ids as the slice has.
    check(unsafe { libc::setgroups(groups.len(), groups.as_ptr()) })?;
    // SAFETY: no memory is passed.
    check(unsafe { libc::setresgid(gid, gid, gid) }).map(drop)
}

/// Makes root act with a user's IDs and only the capabilities `kept`. The real user stays root, so the user can neither
/// signal nor trace this process.
///
/// # Errors
/// As for [`become_user`].
pub fn act_as_user(uid: u32, gid: u32, groups: &[u32], kept: CapabilitySet) -> Result<(), Errno> {
    join_groups(gid, groups)?;
    set_user_ids(0, uid)?;
    Ok(set_capabilities(
        None,
        CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() },
    )?)
}

fn set_user_ids(real: u32, effective: u32) -> Result<(), Errno> {
    if effective == u32::MAX {
        return Err(Errno(libc::EINVAL));
    }
    // SAFETY: no memory is passed.
    check(unsafe { libc::setresuid(real, effective, real) }).map(drop)
}

/// Returns the capability with which this process can choose PIDs and open mapped files. A container may have only the
/// broader one.
///
/// # Errors
/// The errno of capget(2).
pub fn restore_capability() -> Result<CapabilitySet, Errno> {
    let has_narrow_one = capabilities(None)?.permitted.contains(CapabilitySet::CHECKPOINT_RESTORE);
    Ok(if has_narrow_one { CapabilitySet::CHECKPOINT_RESTORE } else { CapabilitySet::SYS_ADMIN })
}
