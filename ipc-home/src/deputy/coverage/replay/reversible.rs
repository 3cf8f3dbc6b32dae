//! Lists the calls of a [rehearsal](crate::deputy::Rehearsal), which must leave nothing in a deputy that cannot be taken back.

use std::collections::{BTreeSet, HashMap};

use machine::pid::LocalPid;
use rangemap::RangeSet;
use syscalls::abi::low_i32;

use super::calls::{Call, Check};
use crate::deputy::coverage::undo_log::Descriptor;

/// The parts of the deputies that limit a rehearsal.
#[derive(Debug)]
pub(in crate::deputy::coverage) struct Reversible {
    /// The mappings that each deputy needs.
    pub(in crate::deputy::coverage) kept_ranges: HashMap<LocalPid, RangeSet<u64>>,
    /// The point's descriptors whose offset is restored afterwards, and that no other process uses.
    pub(in crate::deputy::coverage) rewound: BTreeSet<Descriptor>,
    /// The signals that each thread blocks at its guest. They must stay in the deputy's queues.
    pub(in crate::deputy::coverage) guest_masks: HashMap<LocalPid, u64>,
}

impl Reversible {
    /// Decides about a call that uses a regular file or a directory. `is_own` says that the rehearsal has opened it.
    pub(super) fn admits_read(&self, call: &Call, is_own: bool) -> bool {
        match i64::from(call.nr) {
            libc::SYS_mmap => false,
            libc::SYS_pread64 | libc::SYS_preadv => true,
            _ => is_own || self.rewound.contains(&Descriptor { pid: call.pid, fd: low_i32(call.args[0]) }),
        }
    }

    /// Decides about any other call that a replay would make, except `open`.
    pub(super) fn admits(&self, call: &Call, check: Check) -> bool {
        let [start, length, _, flags, ..] = call.args;
        let is_spared = || {
            let range = start..start.saturating_add(length.max(1));
            !range.is_empty() && self.kept_ranges.get(&call.pid).is_some_and(|kept| !kept.overlaps(&range))
        };
        match i64::from(call.nr) {
            _ if matches!(check, Check::Queries | Check::FindsNoTerminal | Check::Duplicates) => true,
            libc::SYS_mmap => low_i32(flags) & libc::MAP_SHARED == 0 && (start == 0 || is_spared()),
            libc::SYS_mremap => low_i32(flags) & libc::MREMAP_FIXED == 0 && is_spared(),
            libc::SYS_munmap | libc::SYS_mprotect | libc::SYS_madvise => is_spared(),
            // Without descriptors and a signal mask these only sleep.
            libc::SYS_poll => length == 0,
            libc::SYS_ppoll => length == 0 && call.args[3] == 0,
            libc::SYS_select => low_i32(start) == 0,
            libc::SYS_pselect6 => low_i32(start) == 0 && call.args[5] == 0,
            // A replay admits these only as queries, or for its own descriptors.
            libc::SYS_close | libc::SYS_fcntl | libc::SYS_ioctl => true,
            nr => PRIVATE_CALLS.contains(&nr),
        }
    }
}

/// The calls that change at most the program's memory, its break and its signal mask.
const PRIVATE_CALLS: [i64; 31] = [
    libc::SYS_brk,
    libc::SYS_rt_sigprocmask,
    libc::SYS_futex,
    libc::SYS_futex_waitv,
    libc::SYS_membarrier,
    libc::SYS_sched_yield,
    libc::SYS_pause,
    libc::SYS_nanosleep,
    libc::SYS_clock_nanosleep,
    libc::SYS_restart_syscall,
    libc::SYS_time,
    libc::SYS_times,
    libc::SYS_gettimeofday,
    libc::SYS_clock_gettime,
    libc::SYS_clock_getres,
    libc::SYS_getitimer,
    libc::SYS_timer_gettime,
    libc::SYS_getrusage,
    libc::SYS_getrandom,
    libc::SYS_getcpu,
    libc::SYS_getpid,
    libc::SYS_gettid,
    libc::SYS_getuid,
    libc::SYS_geteuid,
    libc::SYS_getresuid,
    libc::SYS_getgid,
    libc::SYS_getegid,
    libc::SYS_getresgid,
    libc::SYS_getgroups,
    libc::SYS_fadvise64,
    libc::SYS_readahead,
];
