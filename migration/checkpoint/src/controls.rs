//! The table of the settings that are one number, which only a thread itself can read and set; see prctl(2).

use libc::{SYS_arch_prctl, SYS_keyctl, SYS_mlockall, SYS_prctl};
use serde::{Deserialize, Serialize};

/// Checkpoints store the names of these variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Control {
    TimerSlack,
    ParentDeathSignal,
    MachineCheckPolicy,
    TimeStampCounter,
    Cpuid,
    KeepCapabilities,
    SecureBits,
    StoreBypass,
    IndirectBranch,
    CacheFlush,
    IoFlusher,
    Dumpable,
    MemoryMerge,
    AdvisedHugePages,
    FutureLocks,
    DefaultKeyring,
    TimerIds,
    GuestTiles,
}

/// How a control is read. One that the kernel lacks, or does not show to this user, has its default.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Query {
    /// The call with these arguments returns it.
    Returned(i64, [u64; 2]),
    /// The call with this option writes it, and its first 32 bits count.
    Written(i64, u64),
    /// The value is 1 if a new mapping is locked.
    LockedMapping,
}

#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) control: Control,
    /// Its name in a warning.
    pub(crate) name: &'static str,
    pub(crate) query: Query,
    /// Returns whether a restore has to set this value.
    pub(crate) is_changed: fn(u64) -> bool,
    /// Returns the call that sets this value.
    pub(crate) set: fn(u64) -> (i64, [u64; 3]),
}

/// The controls of each thread, in the order in which they are set.
pub(crate) const OF_THREAD: &[Row] = &[
    Row {
        control: Control::TimerSlack,
        name: "timer slack",
        query: Query::Returned(SYS_prctl, [libc::PR_GET_TIMERSLACK as u64, 0]),
        // A real-time thread has none.
        is_changed: |nanoseconds| {
            ![0, machine::sys::inherited::DEFAULT_TIMER_SLACK_NS].contains(&nanoseconds)
        },
        set: |nanoseconds| (SYS_prctl, [libc::PR_SET_TIMERSLACK as u64, nanoseconds, 0]),
    },
    Row {
        control: Control::ParentDeathSignal,
        name: "PR_SET_PDEATHSIG",
        query: Query::Written(SYS_prctl, libc::PR_GET_PDEATHSIG as u64),
        is_changed: |signal| signal != 0,
        set: |signal| (SYS_prctl, [libc::PR_SET_PDEATHSIG as u64, signal, 0]),
    },
    Row {
        control: Control::MachineCheckPolicy,
        name: "PR_MCE_KILL",
        query: Query::Returned(SYS_prctl, [libc::PR_MCE_KILL_GET as u64, 0]),
        is_changed: |policy| policy != libc::PR_MCE_KILL_DEFAULT as u64,
        set: |policy| (SYS_prctl, [libc::PR_MCE_KILL as u64, libc::PR_MCE_KILL_SET as u64, policy]),
    },
    Row {
        control: Control::TimeStampCounter,
        name: "PR_SET_TSC",
        query: Query::Written(SYS_prctl, libc::PR_GET_TSC as u64),
        is_changed: |mode| mode != libc::PR_TSC_ENABLE as u64,
        set: |mode| (SYS_prctl, [libc::PR_SET_TSC as u64, mode, 0]),
    },
    Row {
        control: Control::Cpuid,
        name: "ARCH_SET_CPUID",
        query: Query::Returned(SYS_arch_prctl, [ARCH_GET_CPUID, 0]),
        is_changed: |is_enabled| is_enabled == 0,
        set: |is_enabled| (SYS_arch_prctl, [ARCH_SET_CPUID, is_enabled, 0]),
    },
    Row {
        control: Control::KeepCapabilities,
        name: "PR_SET_KEEPCAPS",
        query: Query::Returned(SYS_prctl, [libc::PR_GET_KEEPCAPS as u64, 0]),
        is_changed: |keeps| keeps != 0,
        set: |keeps| (SYS_prctl, [libc::PR_SET_KEEPCAPS as u64, keeps, 0]),
    },
    Row {
        control: Control::SecureBits,
        name: "securebits",
        query: Query::Returned(SYS_prctl, [libc::PR_GET_SECUREBITS as u64, 0]),
        // The previous row sets that bit without a capability.
        is_changed: |bits| bits & !SECBIT_KEEP_CAPS != 0,
        set: |bits| (SYS_prctl, [libc::PR_SET_SECUREBITS as u64, bits, 0]),
    },
    speculation::<PR_SPEC_STORE_BYPASS, PR_SPEC_ENABLE>(Control::StoreBypass),
    speculation::<PR_SPEC_INDIRECT_BRANCH, PR_SPEC_ENABLE>(Control::IndirectBranch),
    speculation::<PR_SPEC_L1D_FLUSH, PR_SPEC_DISABLE>(Control::CacheFlush),
    Row {
        control: Control::IoFlusher,
        name: "PR_SET_IO_FLUSHER",
        query: Query::Returned(SYS_prctl, [PR_GET_IO_FLUSHER, 0]),
        is_changed: |is_flusher| is_flusher != 0,
        set: |is_flusher| (SYS_prctl, [PR_SET_IO_FLUSHER, is_flusher, 0]),
    },
    Row {
        control: Control::DefaultKeyring,
        name: "KEYCTL_SET_REQKEY_KEYRING",
        // The call returns the present choice, and -1 keeps that.
        query: Query::Returned(SYS_keyctl, [libc::KEYCTL_SET_REQKEY_KEYRING as u64, u64::MAX]),
        is_changed: |keyring| keyring != 0,
        set: |keyring| (SYS_keyctl, [libc::KEYCTL_SET_REQKEY_KEYRING.into(), keyring, 0]),
    },
];

/// The controls that all threads of a process share.
pub(crate) const OF_PROCESS: &[Row] = &[
    Row {
        control: Control::Dumpable,
        name: "PR_SET_DUMPABLE",
        query: Query::Returned(SYS_prctl, [libc::PR_GET_DUMPABLE as u64, 0]),
        is_changed: |mode| mode != 1,
        set: |_| (SYS_prctl, [libc::PR_SET_DUMPABLE as u64, 0, 0]),
    },
    Row {
        control: Control::MemoryMerge,
        name: "PR_SET_MEMORY_MERGE",
        query: Query::Returned(SYS_prctl, [libc::PR_GET_MEMORY_MERGE as u64, 0]),
        is_changed: |merges| merges != 0,
        set: |merges| (SYS_prctl, [libc::PR_SET_MEMORY_MERGE as u64, merges, 0]),
    },
    Row {
        control: Control::AdvisedHugePages,
        name: "PR_SET_THP_DISABLE",
        query: Query::Returned(SYS_prctl, [libc::PR_GET_THP_DISABLE as u64, 0]),
        // The higher bits are the flags of the call. Without them, it is `ProcessSettings::disables_huge_pages`.
        is_changed: |bits| bits > 1,
        set: |bits| (SYS_prctl, [libc::PR_SET_THP_DISABLE as u64, 1, bits & !1]),
    },
    Row {
        control: Control::TimerIds,
        name: "PR_TIMER_CREATE_RESTORE_IDS",
        query: Query::Returned(SYS_prctl, [PR_TIMER_CREATE_RESTORE_IDS, PR_TIMER_CREATE_RESTORE_IDS_GET]),
        is_changed: |is_on| is_on != 0,
        set: |is_on| (SYS_prctl, [PR_TIMER_CREATE_RESTORE_IDS, is_on, 0]),
    },
    Row {
        control: Control::GuestTiles,
        name: "ARCH_REQ_XCOMP_GUEST_PERM",
        query: Query::Written(SYS_arch_prctl, ARCH_GET_XCOMP_GUEST_PERM),
        is_changed: |components| components >> XFEATURE_XTILE_DATA & 1 != 0,
        set: |_| (SYS_arch_prctl, [ARCH_REQ_XCOMP_GUEST_PERM, XFEATURE_XTILE_DATA, 0]),
    },
    Row {
        control: Control::FutureLocks,
        name: "mlockall",
        query: Query::LockedMapping,
        is_changed: |locks| locks != 0,
        // As for the existing mappings, no page is faulted in.
        set: |_| (SYS_mlockall, [(libc::MCL_FUTURE | libc::MCL_ONFAULT) as u64, 0, 0]),
    },
];

const fn speculation<const FEATURE: u64, const DEFAULT: u64>(control: Control) -> Row {
    Row {
        control,
        name: "PR_SET_SPECULATION_CTRL",
        query: Query::Returned(SYS_prctl, [PR_GET_SPECULATION_CTRL, FEATURE]),
        is_changed: |state| state & PR_SPEC_PRCTL != 0 && state != PR_SPEC_PRCTL | DEFAULT,
        set: |state| (SYS_prctl, [PR_SET_SPECULATION_CTRL, FEATURE, state & !PR_SPEC_PRCTL]),
    }
}

// From linux/prctl.h, linux/securebits.h and asm/prctl.h.
const PR_GET_SPECULATION_CTRL: u64 = 52;
const PR_SET_SPECULATION_CTRL: u64 = 53;
const PR_SPEC_STORE_BYPASS: u64 = 0;
const PR_SPEC_INDIRECT_BRANCH: u64 = 1;
const PR_SPEC_L1D_FLUSH: u64 = 2;
const PR_SPEC_PRCTL: u64 = 1;
const PR_SPEC_ENABLE: u64 = 2;
const PR_SPEC_DISABLE: u64 = 4;
const PR_SET_IO_FLUSHER: u64 = 57;
const PR_GET_IO_FLUSHER: u64 = 58;
const SECBIT_KEEP_CAPS: u64 = 1 << 4;
const ARCH_GET_CPUID: u64 = 0x1011;
const ARCH_SET_CPUID: u64 = 0x1012;
const PR_TIMER_CREATE_RESTORE_IDS: u64 = 77;
const PR_TIMER_CREATE_RESTORE_IDS_GET: u64 = 2;
const ARCH_GET_XCOMP_GUEST_PERM: u64 = 0x1024;
const ARCH_REQ_XCOMP_GUEST_PERM: u64 = 0x1025;
const XFEATURE_XTILE_DATA: u64 = 18;
