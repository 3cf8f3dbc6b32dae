//! Argument combinations that make an otherwise supported call bring the program home, because the call then needs the
//! program's own memory, processes or CPU time there.

use super::commands::sockopt;
use crate::abi::low_i32;

/// If the arguments require the program to be at home, returns the errno for a program that is not allowed to come
/// home.
#[must_use]
pub fn errno_if_home_only(nr: u32, args: &[u64; 6]) -> Option<i32> {
    if i64::from(nr) == libc::SYS_setsockopt && sockopt::value_has_pointers(args) {
        return Some(libc::ENOPROTOOPT);
    }
    find_home_only_argument(nr, args).map(|(_, errno)| errno)
}

/// If an argument requires the program to be at home, returns its description for messages, and the errno for a program
/// that is not allowed to come home.
pub(super) fn find_home_only_argument(nr: u32, args: &[u64; 6]) -> Option<(&'static str, i32)> {
    let int = |i: usize| low_i32(args[i]);
    // With MSG_ZEROCOPY the kernel keeps reading the buffer after the call returns, unless it rejects the call because
    // a kernel-internal flag is set.
    let is_zero_copy = |i: usize| args[i] & (MSG_ZEROCOPY | MSG_CMSG_COMPAT) == MSG_ZEROCOPY;
    Some(match i64::from(nr) {
        libc::SYS_sendto | libc::SYS_sendmmsg if is_zero_copy(3) => ("MSG_ZEROCOPY", libc::ENOBUFS),
        libc::SYS_sendmsg if is_zero_copy(2) => ("MSG_ZEROCOPY", libc::ENOBUFS),
        // Each node counts only the CPU time that was used on it.
        libc::SYS_setrlimit if int(0) == RLIMIT_CPU => ("RLIMIT_CPU", libc::EPERM),
        libc::SYS_prlimit64 if int(1) == RLIMIT_CPU && args[2] != 0 => ("RLIMIT_CPU", libc::EPERM),
        libc::SYS_setitimer if int(0) != libc::ITIMER_REAL => ("ITIMER_VIRTUAL or ITIMER_PROF", libc::EINVAL),
        libc::SYS_timer_create | libc::SYS_clock_nanosleep if int(0) == libc::CLOCK_PROCESS_CPUTIME_ID => {
            ("CLOCK_PROCESS_CPUTIME_ID", libc::EINVAL)
        }
        libc::SYS_timer_create if int(0) == libc::CLOCK_THREAD_CPUTIME_ID => {
            ("CLOCK_THREAD_CPUTIME_ID", libc::EINVAL)
        }
        // A return maps all memory anew, which would then have to fit into the limit on locked memory.
        libc::SYS_mlockall if int(0) & libc::MCL_FUTURE != 0 => ("MCL_FUTURE", libc::ENOMEM),
        // These flags query the policy of an address or the NUMA node of its page.
        libc::SYS_get_mempolicy if args[4] != 0 => ("MPOL_F_* flags", libc::ENOSYS),
        _ => return None,
    })
}

const MSG_ZEROCOPY: u64 = 0x400_0000;
/// A kernel-internal flag, which the kernel rejects from user space.
const MSG_CMSG_COMPAT: u64 = 0x8000_0000;
const RLIMIT_CPU: i32 = 0;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::calls;

    #[test]
    fn only_matching_arguments_require_home() {
        assert_eq!(errno_if_home_only(46, &[3, 4, MSG_ZEROCOPY | 1, 0, 0, 0]), Some(libc::ENOBUFS));
        assert_eq!(errno_if_home_only(46, &[3, 4, 1, 0, 0, 0]), None);
        assert_eq!(errno_if_home_only(46, &[3, 4, u64::MAX, 0, 0, 0]), None);
        let [reads, sets] = [0, 0x7000].map(|new| errno_if_home_only(302, &[0, 0, new, 0x7000, 0, 0]));
        assert_eq!((reads, sets), (None, Some(libc::EPERM)));
        let filters = |option| errno_if_home_only(54, &[3, 1, option, 0x7000, 16, 0]).is_some();
        assert!(filters(26) && filters(51) && !filters(13) && !filters(4242));
    }

    #[test]
    fn only_the_intended_calls_have_home_only_arguments() {
        let samples = [[0; 6], [2, 0, MSG_ZEROCOPY, MSG_ZEROCOPY, 1, 0], [3, 1, 26, 0, 0, 0]];
        let matching =
            calls().filter(|row| samples.iter().any(|args| errno_if_home_only(row.nr, args).is_some()));
        let names: Vec<_> = matching.map(|row| row.name).collect();
        assert_eq!(
            names.join(" "),
            "setitimer sendto sendmsg setsockopt mlockall setrlimit timer_create clock_nanosleep get_mempolicy prlimit64 sendmmsg"
        );
    }
}
