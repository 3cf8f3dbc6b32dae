//! Argument combinations that make an otherwise supported call bring the program home, because the call then needs the
//! program's own memory, processes or CPU time there.

use super::commands::sockopt;

/// A rule that matches system call `nr` if all conditions on its arguments hold.
struct HomeOnlyRule {
    nr: u32,
    conditions: &'static [Condition],
    /// Description of the argument, for messages.
    argument_name: &'static str,
    /// The errno for a program that is not allowed to come home.
    errno: i32,
}

/// A condition on the argument with the given index.
enum Condition {
    Is(usize, u64),
    IsNot(usize, u64),
    /// The argument has all bits of the first mask and none of the second.
    Has(usize, u64, u64),
}

use Condition::{Has, Is, IsNot};

static RULES: [HomeOnlyRule; 10] = [
    // With MSG_ZEROCOPY the kernel keeps reading the buffer after the call returns, unless it rejects the call because
    // a kernel-internal flag is set.
    HomeOnlyRule {
        nr: 44,
        conditions: &[Has(3, MSG_ZEROCOPY, MSG_CMSG_COMPAT)],
        argument_name: "MSG_ZEROCOPY",
        errno: libc::ENOBUFS,
    },
    HomeOnlyRule {
        nr: 46,
        conditions: &[Has(2, MSG_ZEROCOPY, MSG_CMSG_COMPAT)],
        argument_name: "MSG_ZEROCOPY",
        errno: libc::ENOBUFS,
    },
    HomeOnlyRule {
        nr: 307,
        conditions: &[Has(3, MSG_ZEROCOPY, MSG_CMSG_COMPAT)],
        argument_name: "MSG_ZEROCOPY",
        errno: libc::ENOBUFS,
    },
    // Each node counts only the CPU time that was used on it.
    HomeOnlyRule {
        nr: 160,
        conditions: &[Is(0, RLIMIT_CPU)],
        argument_name: "RLIMIT_CPU",
        errno: libc::EPERM,
    },
    HomeOnlyRule {
        nr: 302,
        conditions: &[Is(1, RLIMIT_CPU), IsNot(2, 0)],
        argument_name: "RLIMIT_CPU",
        errno: libc::EPERM,
    },
    HomeOnlyRule {
        nr: 38,
        conditions: &[IsNot(0, ITIMER_REAL)],
        argument_name: "ITIMER_VIRTUAL or ITIMER_PROF",
        errno: libc::EINVAL,
    },
    HomeOnlyRule {
        nr: 222,
        conditions: &[Is(0, PROCESS_TIME)],
        argument_name: "CLOCK_PROCESS_CPUTIME_ID",
        errno: libc::EINVAL,
    },
    HomeOnlyRule {
        nr: 222,
        conditions: &[Is(0, THREAD_TIME)],
        argument_name: "CLOCK_THREAD_CPUTIME_ID",
        errno: libc::EINVAL,
    },
    HomeOnlyRule {
        nr: 230,
        conditions: &[Is(0, PROCESS_TIME)],
        argument_name: "CLOCK_PROCESS_CPUTIME_ID",
        errno: libc::EINVAL,
    },
    // These flags query the policy of an address or the NUMA node of its page.
    HomeOnlyRule {
        nr: 239,
        conditions: &[IsNot(4, 0)],
        argument_name: "MPOL_F_* flags",
        errno: libc::ENOSYS,
    },
];

/// If the arguments require the program to be at home, returns the errno for a program that is not allowed to come
/// home.
#[must_use]
pub fn errno(nr: u32, args: &[u64; 6]) -> Option<i32> {
    if nr == SETSOCKOPT && sockopt::has_pointers(args) {
        return Some(libc::ENOPROTOOPT);
    }
    find(nr, args).map(|rule| rule.errno)
}

/// Returns a description of the argument that requires the program to be at home, for messages.
#[must_use]
pub fn argument(nr: u32, args: &[u64; 6]) -> Option<&'static str> {
    find(nr, args).map(|rule| rule.argument_name)
}

fn find(nr: u32, args: &[u64; 6]) -> Option<&'static HomeOnlyRule> {
    let holds = |condition: &Condition| match *condition {
        Is(arg, value) => args[arg] & LOW_32_BITS == value,
        IsNot(arg, value) => args[arg] != value,
        Has(arg, all, none) => args[arg] & (all | none) == all,
    };
    RULES.iter().find(|rule| rule.nr == nr && rule.conditions.iter().all(holds))
}

const SETSOCKOPT: u32 = 54;
const MSG_ZEROCOPY: u64 = 0x400_0000;
/// A kernel-internal flag, which the kernel rejects from user space.
const MSG_CMSG_COMPAT: u64 = 0x8000_0000;
const ITIMER_REAL: u64 = libc::ITIMER_REAL as u64;
const PROCESS_TIME: u64 = libc::CLOCK_PROCESS_CPUTIME_ID as u64;
const THREAD_TIME: u64 = libc::CLOCK_THREAD_CPUTIME_ID as u64;
const RLIMIT_CPU: u64 = libc::RLIMIT_CPU as u64;
/// Mask for arguments that the kernel reads as `int`.
const LOW_32_BITS: u64 = 0xffff_ffff;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row;

    #[test]
    fn only_matching_arguments_require_home() {
        assert_eq!(errno(46, &[3, 4, MSG_ZEROCOPY | 1, 0, 0, 0]), Some(libc::ENOBUFS));
        assert_eq!(errno(46, &[3, 4, 1, 0, 0, 0]), None);
        assert_eq!(errno(46, &[3, 4, u64::MAX, 0, 0, 0]), None);
        let [reads, sets] = [0, 0x7000].map(|new| errno(302, &[0, 0, new, 0x7000, 0, 0]));
        assert_eq!((reads, sets), (None, Some(libc::EPERM)));
        let filters = |option| errno(54, &[3, 1, option, 0x7000, 16, 0]).is_some();
        assert!(filters(26) && filters(51) && !filters(13) && !filters(4242));
    }

    #[test]
    fn rule_numbers_match_the_intended_calls() {
        let mut names: Vec<_> =
            RULES.iter().map(|rule| row(rule.nr).expect("the call should be in the table").name).collect();
        names.dedup();
        let known = ["sendto", "sendmsg", "sendmmsg", "setrlimit", "prlimit64", "setitimer", "timer_create"];
        assert_eq!(names, [&known[..], &["clock_nanosleep", "get_mempolicy"]].concat());
        assert_eq!(row(SETSOCKOPT).expect("the call should be in the table").name, "setsockopt");
    }
}
