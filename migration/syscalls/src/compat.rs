//! Compatibility with homes that run an older version. Calls that such a home cannot execute are classified as in that
//! version.

use super::vocabulary::Class;

/// Returns the class to use instead of forwarding this call to an older home, or `None` if that home can execute it.
#[must_use]
pub fn class(nr: u32, args: &[u64; 6]) -> Option<Class> {
    match super::name(nr) {
        "prctl" if args[0] == libc::PR_GET_NAME as u64 => Some(Class::Local),
        name if FORMERLY_LOCAL.contains(&name) => Some(Class::Local),
        name if FORMERLY_UNSUPPORTED.contains(&name) => Some(Class::ComesHome(libc::ENOSYS)),
        _ => None,
    }
}

/// Like [`class`], but for a home without the `more-ioctls` capability.
#[must_use]
pub fn ioctl_class(nr: u32, args: &[u64; 6]) -> Option<Class> {
    let name = super::commands::ioctl_name(nr, args)?;
    MORE_IOCTLS.contains(&name).then_some(Class::ComesHome(libc::ENOTTY))
}

const MORE_IOCTLS: &[&str] = &["SIOCGIFCONF", "SIOCETHTOOL", "SIOCGIFMAP", "PROCMAP_QUERY"];

const FORMERLY_LOCAL: &[&str] = &[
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

const FORMERLY_UNSUPPORTED: &[&str] = &[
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
    fn every_listed_name_is_a_forwarded_call() {
        for name in FORMERLY_LOCAL.iter().chain(FORMERLY_UNSUPPORTED) {
            assert!(calls().any(|row| row.name == *name && row.at_home.is_some()), "{name}");
        }
    }
}
