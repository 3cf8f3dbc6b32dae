//! Calls that a home of an earlier version does not execute. For its programs they stay what they were to that version.

use super::vocabulary::Class;

/// What becomes of this call instead of being sent to such a home; `None` if that executes it.
#[must_use]
pub fn class(nr: u32, args: &[u64; 6]) -> Option<Class> {
    match super::name(nr) {
        "prctl" if args[0] == libc::PR_GET_NAME as u64 => Some(Class::Local),
        name if AT_GUEST.contains(&name) => Some(Class::Local),
        name if UNKNOWN.contains(&name) => Some(Class::ComesHome(libc::ENOSYS)),
        _ => None,
    }
}

/// The same for a home without the capability `more-ioctls`.
#[must_use]
pub fn ioctl_class(nr: u32, args: &[u64; 6]) -> Option<Class> {
    let name = super::commands::ioctl_name(nr, args)?;
    MORE_IOCTLS.contains(&name).then_some(Class::ComesHome(libc::ENOTTY))
}

const MORE_IOCTLS: &[&str] = &["SIOCGIFCONF", "SIOCETHTOOL", "SIOCGIFMAP", "PROCMAP_QUERY"];

const AT_GUEST: &[&str] = &[
    "getrusage",
    "times",
    "sched_setparam",
    "sched_getparam",
    "sched_setscheduler",
    "sched_getscheduler",
    "sched_rr_get_interval",
    "sched_setaffinity",
    "sched_getaffinity",
    "sched_setattr",
    "sched_getattr",
];

const UNKNOWN: &[&str] = &[
    "acct",
    "swapon",
    "swapoff",
    "init_module",
    "delete_module",
    "finit_module",
    "set_mempolicy",
    "get_mempolicy",
    "add_key",
    "request_key",
    "open_tree",
    "open_tree_attr",
    "move_mount",
    "fsopen",
    "fsmount",
    "fspick",
    "mount_setattr",
    "landlock_create_ruleset",
    "file_getattr",
    "file_setattr",
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::calls;

    #[test]
    fn every_name_is_of_a_call_that_goes_home() {
        for name in AT_GUEST.iter().chain(UNKNOWN) {
            assert!(calls().any(|row| row.name == *name && row.at_home.is_some()), "{name}");
        }
    }
}
