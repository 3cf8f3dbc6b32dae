//! The memory that the guest's kernel accesses or changes when it executes a call.
//!
//! A page fault in the kernel cannot be sent home, so such a call must not reach shared memory that stays at home.

use std::ops::Range;

use super::futex::FutexOperation;
use super::name;
use crate::abi::{low_i32, low_u32};

/// The arguments by which a seccomp filter can tell whether a call may reach given memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PointerArgs {
    /// The first two arguments are an address and a length.
    AddressAndLength,
    /// These arguments may point to objects of at most [`SMALL_OBJECT_BYTES`].
    SmallObjects(&'static [usize]),
    /// The filter must trap every call, because it is rare or its pointers are stored in memory.
    Unknown,
}

/// Returns the pointer arguments of a call that a body's first filter may allow, or `None` if it has none.
#[must_use]
pub fn pointer_args(nr: u32) -> Option<PointerArgs> {
    Some(match name(nr) {
        "mprotect" | "madvise" | "getrandom" => PointerArgs::AddressAndLength,
        "futex" | "futex_wake" | "futex_wait" => PointerArgs::SmallObjects(&[0, 3, 4]),
        "gettimeofday" | "time" | "getcpu" | "clock_getres" | "clock_gettime" | "clock_nanosleep"
        | "arch_prctl" => PointerArgs::SmallObjects(&[0, 1, 2]),
        "msync" | "mincore" | "munlock" | "sigaltstack" | "set_tid_address" | "set_robust_list"
        | "get_robust_list" | "rseq" | "futex_waitv" | "futex_requeue" => PointerArgs::Unknown,
        _ => return None,
    })
}

/// Returns the ranges that the guest's kernel may access or change during a call, or later because of it. `read_word`
/// reads the program's memory.
pub fn accessed_ranges(nr: u32, args: &[u64; 6], read_word: impl Fn(u64) -> Option<u64>) -> Vec<Range<u64>> {
    if let Some(operation) = FutexOperation::decode(nr, args) {
        return operation.words(args).chain(operation.timeout(args)).collect();
    }
    let int = |arg: usize| u64::from(low_u32(args[arg]));
    let field = |address: u64, offset: u64| read_word(address.checked_add(offset)?);
    let waiters = |count: u64| {
        let words = (0..count).map_while(|index| field(args[0], index * WAITER_BYTES + 8));
        words.map(|word| (word, 8)).chain([(args[0], count * WAITER_BYTES)])
    };
    let objects: Vec<(u64, u64)> = match name(nr) {
        "mprotect" | "madvise" | "msync" | "mlock" | "mlock2" | "munlock" | "mbind" | "getrandom" => {
            vec![(args[0], args[1])]
        }
        "mlockall" => vec![(0, u64::MAX)],
        "mincore" => vec![(args[0], args[1]), (args[2], args[1].div_ceil(PAGE_BYTES))],
        "mremap" if int(3) & MREMAP_FIXED != 0 => vec![(args[0], args[1].max(1)), (args[4], args[2])],
        "mremap" => vec![(args[0], args[1].max(1))],
        "gettimeofday" => vec![(args[0], 16), (args[1], 8)],
        "time" => vec![(args[0], 8)],
        "getcpu" => vec![(args[0], 4), (args[1], 4)],
        "clock_getres" | "clock_gettime" => vec![(args[1], 16)],
        "clock_nanosleep" => vec![(args[2], 16)],
        "getrusage" => vec![(args[1], 144)],
        "arch_prctl" => vec![(args[1], 8)],
        "prctl" => prctl_objects(args),
        "rt_sigaction" => vec![(args[1], 32), (args[2], 32)],
        "rt_sigprocmask" | "get_robust_list" => vec![(args[1], 8), (args[2], 8)],
        "sigaltstack" => [(args[0], 24), (args[1], 24)]
            .into_iter()
            .chain(field(args[0], 0).zip(field(args[0], 16)))
            .collect(),
        "set_tid_address" => vec![(args[0], 4)],
        "set_robust_list" => vec![(args[0], 24)],
        "rseq" => vec![(args[0], int(1))],
        "clone3" => vec![(args[0], args[1])],
        // An unknown command or flag may use any of the pointers.
        "futex" | "futex_wake" | "futex_wait" => vec![(args[0], 16), (args[3], 16), (args[4], 16)],
        "futex_waitv" => waiters(int(1).min(WAITERS_MAX)).chain([(args[3], 16)]).collect(),
        "futex_requeue" => waiters(2).collect(),
        _ => Vec::new(),
    };
    objects.into_iter().map(|(address, bytes)| address..address.saturating_add(bytes)).collect()
}

/// Returns the address and size of each object of a `prctl` that runs at the guest.
fn prctl_objects(args: &[u64; 6]) -> Vec<(u64, u64)> {
    match low_i32(args[0]) {
        libc::PR_GET_TSC => vec![(args[1], 4)],
        libc::PR_GET_TID_ADDRESS => vec![(args[1], 8)],
        PR_GET_AUXV => vec![(args[1], args[2])],
        libc::PR_SET_VMA => vec![(args[2], args[3]), (args[4], VMA_NAME_BYTES_MAX)],
        _ => Vec::new(),
    }
}

/// Maximum size of the objects of [`PointerArgs::SmallObjects`].
pub const SMALL_OBJECT_BYTES: u64 = 16;

/// Size of a `struct futex_waitv`, whose second word is the futex's address.
const WAITER_BYTES: u64 = 24;
/// The kernel's `FUTEX_WAITV_MAX`.
const WAITERS_MAX: u64 = 128;
/// The kernel's `ANON_VMA_NAME_MAX_LEN`.
const VMA_NAME_BYTES_MAX: u64 = 80;
const PAGE_BYTES: u64 = 4096;
const MREMAP_FIXED: u64 = 2;
const PR_GET_AUXV: i32 = 0x4155_5856;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::calls;
    use crate::vocabulary::Route;

    #[test]
    fn every_local_call_with_pointers_is_listed() {
        let unlisted = calls().filter(|row| row.runs_at == Route::Local && pointer_args(row.nr).is_none());
        assert_eq!(
            unlisted.map(|row| row.name).collect::<Vec<_>>(),
            ["brk", "sched_yield", "getpid", "munlockall", "gettid", "restart_syscall", "membarrier"]
        );
    }

    #[test]
    fn pointers_in_structures_are_followed() {
        let memory = [0x5000, 0x6000, 0x100, 0, 0x7000, 0];
        let read_word =
            |address: u64| memory.get(usize::try_from(address.checked_sub(0x1000)? / 8).ok()?).copied();
        let ranges = |nr| accessed_ranges(nr, &[0x1000, 2, 0, 0, 0, 0], read_word);
        assert!(ranges(131).contains(&(0x5000..0x5100)));
        for nr in [449, 456] {
            assert_eq!(ranges(nr)[..3], [0x6000..0x6008, 0x7000..0x7008, 0x1000..0x1030], "{}", name(nr));
        }
    }
}
