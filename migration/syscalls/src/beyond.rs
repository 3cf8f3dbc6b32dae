//! Calls that are served away from home, but for some of their uses: those need the program's own memory, processes or
//! processor time at home, and bring it there.

use super::commands::sockopt;

/// One use: of the call with this number, if all of this holds for its arguments.
struct Use {
    nr: u32,
    when: &'static [When],
    /// The argument, for messages.
    with: &'static str,
    /// What a program gets that may not come home.
    errno: i32,
}

/// What an argument is.
enum When {
    Is(usize, u64),
    IsNot(usize, u64),
    /// It has these bits, and none of the others.
    Has(usize, u64, u64),
}

use When::{Has, Is, IsNot};

static USES: [Use; 10] = [
    // The kernel goes on reading the buffer behind the end of the call, unless it refuses that for flags of its own.
    Use { nr: 44, when: &[Has(3, MSG_ZEROCOPY, OF_KERNEL)], with: "MSG_ZEROCOPY", errno: libc::ENOBUFS },
    Use { nr: 46, when: &[Has(2, MSG_ZEROCOPY, OF_KERNEL)], with: "MSG_ZEROCOPY", errno: libc::ENOBUFS },
    Use { nr: 307, when: &[Has(3, MSG_ZEROCOPY, OF_KERNEL)], with: "MSG_ZEROCOPY", errno: libc::ENOBUFS },
    // Each node counts the processor time that was spent there.
    Use { nr: 160, when: &[Is(0, RLIMIT_CPU)], with: "RLIMIT_CPU", errno: libc::EPERM },
    Use { nr: 302, when: &[Is(1, RLIMIT_CPU), IsNot(2, 0)], with: "RLIMIT_CPU", errno: libc::EPERM },
    Use {
        nr: 38,
        when: &[IsNot(0, ITIMER_REAL)],
        with: "ITIMER_VIRTUAL or ITIMER_PROF",
        errno: libc::EINVAL,
    },
    Use { nr: 222, when: &[Is(0, PROCESS_TIME)], with: "CLOCK_PROCESS_CPUTIME_ID", errno: libc::EINVAL },
    Use { nr: 222, when: &[Is(0, THREAD_TIME)], with: "CLOCK_THREAD_CPUTIME_ID", errno: libc::EINVAL },
    Use { nr: 230, when: &[Is(0, PROCESS_TIME)], with: "CLOCK_PROCESS_CPUTIME_ID", errno: libc::EINVAL },
    // The policy of an address, or the node of its page.
    Use { nr: 239, when: &[IsNot(4, 0)], with: "MPOL_F_* flags", errno: libc::ENOSYS },
];

/// The errno for programs that may not come home, if this call is such a use.
#[must_use]
pub fn errno(nr: u32, args: &[u64; 6]) -> Option<i32> {
    if nr == SETSOCKOPT && sockopt::has_pointers(args) {
        return Some(libc::ENOPROTOOPT);
    }
    find(nr, args).map(|it| it.errno)
}

/// The argument that makes this call such a use, for messages.
#[must_use]
pub fn argument(nr: u32, args: &[u64; 6]) -> Option<&'static str> {
    find(nr, args).map(|it| it.with)
}

fn find(nr: u32, args: &[u64; 6]) -> Option<&'static Use> {
    let holds = |when: &When| match *when {
        Is(arg, value) => args[arg] & LOW == value,
        IsNot(arg, value) => args[arg] != value,
        Has(arg, all, none) => args[arg] & (all | none) == all,
    };
    USES.iter().find(|it| it.nr == nr && it.when.iter().all(holds))
}

const SETSOCKOPT: u32 = 54;
const MSG_ZEROCOPY: u64 = 0x400_0000;
/// `MSG_CMSG_COMPAT`.
const OF_KERNEL: u64 = 0x8000_0000;
const ITIMER_REAL: u64 = libc::ITIMER_REAL as u64;
const PROCESS_TIME: u64 = libc::CLOCK_PROCESS_CPUTIME_ID as u64;
const THREAD_TIME: u64 = libc::CLOCK_THREAD_CPUTIME_ID as u64;
const RLIMIT_CPU: u64 = libc::RLIMIT_CPU as u64;
/// The kernel takes these numbers as `int`.
const LOW: u64 = 0xffff_ffff;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row;

    #[test]
    fn a_use_is_told_from_the_call() {
        assert_eq!(errno(46, &[3, 4, MSG_ZEROCOPY | 1, 0, 0, 0]), Some(libc::ENOBUFS));
        assert_eq!(errno(46, &[3, 4, 1, 0, 0, 0]), None);
        assert_eq!(errno(46, &[3, 4, u64::MAX, 0, 0, 0]), None);
        let [reads, sets] = [0, 0x7000].map(|new| errno(302, &[0, 0, new, 0x7000, 0, 0]));
        assert_eq!((reads, sets), (None, Some(libc::EPERM)));
        let filters = |option| errno(54, &[3, 1, option, 0x7000, 16, 0]).is_some();
        assert!(filters(26) && filters(51) && !filters(13) && !filters(4242));
    }

    #[test]
    fn the_numbers_are_those_of_the_calls() {
        let mut names: Vec<_> = USES.iter().map(|it| row(it.nr).expect("a row").name).collect();
        names.dedup();
        let known = ["sendto", "sendmsg", "sendmmsg", "setrlimit", "prlimit64", "setitimer", "timer_create"];
        assert_eq!(names, [&known[..], &["clock_nanosleep", "get_mempolicy"]].concat());
        assert_eq!(row(SETSOCKOPT).expect("a row").name, "setsockopt");
    }
}
