//! The process image: all state of a body except its pages, as plain serializable types.

use std::ops::Range;

use machine::pid::HomePid;
use serde::{Deserialize, Serialize};

use crate::process::deadline::CallExpiry;
use crate::process::limits::Limits;
use crate::travel::pages::{PAGE, PageRun};
use crate::travel::protection_keys::MappingKeys;
use crate::travel::usage::PastUsage;
pub use machine::sys::ptrace::{Registers, RseqArea};

/// The state of a family that is sent after the freeze.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FamilyImage {
    /// The processes, starting with the family's first process.
    pub processes: Vec<ProcessImage>,
}

impl FamilyImage {
    /// Returns the threads of all processes.
    pub fn threads(&self) -> impl Iterator<Item = &ThreadImage> {
        self.processes.iter().flat_map(|process| &process.threads)
    }
}

/// The image of one process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessImage {
    /// PID at home, which the process keeps when it migrates.
    pub pid: HomePid,
    /// The command name, as in `/proc/PID/comm`.
    pub command: String,
    /// Memory layout.
    pub layout: Layout,
    /// Addresses of the code, data, heap, stack and arguments, as stored in the kernel's `mm_struct`.
    pub mm_fields: MmFields,
    /// Signals whose action is not the default one.
    pub actions: Vec<(i32, SignalAction)>,
    /// Signals pending for the whole process, each a `siginfo_t`.
    pub pending_signals: Vec<Vec<u8>>,
    /// The membarrier(2) commands that the process has registered for, as a bit mask.
    pub membarrier_registrations: u32,
    /// The threads, starting with the thread group leader.
    pub threads: Vec<ThreadImage>,
    /// CPU time and peak memory usage so far.
    pub resource_usage: PastUsage,
    /// Whether the process may use the AMX tile registers, a permission that it must request with arch_prctl(2).
    pub may_use_amx: bool,
    /// The flags of `PR_SET_MDWE`, with which the kernel refuses to make memory executable.
    pub mdwe_flags: u8,
    /// The protection keys of its mappings.
    #[serde(default = "MappingKeys::omitted", skip_serializing_if = "MappingKeys::is_omitted")]
    pub mapping_keys: MappingKeys,
    /// The limits that a guest enforces on the process. They are not encoded with the image, because home adds them
    /// after the source has computed the image's digest.
    #[serde(skip)]
    pub restrictions: BodyRestrictions,
}

/// The restrictions that a guest enforces on a body. Only home knows them, and it never takes them from a guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BodyRestrictions {
    /// Resource limits on the process's memory, or `None` if the process has just exited.
    pub limits: Option<Limits>,
    /// The process's shared mappings that are not writable.
    pub read_only_ranges: Vec<Range<u64>>,
    /// Address of the size of the [dynamic linker's save area](crate::cpu::linker), which must fit the guest's CPU.
    pub xsave_size_address: Option<u64>,
}

impl ProcessImage {
    /// Returns whether the program has a handler for this signal.
    #[must_use]
    pub fn has_handler(&self, signal: i32) -> bool {
        self.actions.iter().any(|(number, action)| *number == signal && action.is_caught())
    }
}

/// The mappings of a process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "UncheckedMemoryLayout")]
pub struct Layout {
    /// The program's own mappings, sorted by address and not overlapping.
    pub vmas: Vec<Vma>,
    /// The kernel's special mappings, with the addresses at which they must be placed.
    pub special_vmas: Vec<SpecialVma>,
    /// Guard pages that the program has installed (`MADV_GUARD_INSTALL`). Filled in only when the process is frozen.
    pub guards: Vec<PageRun>,
    /// The start and the protection key of each mapping that has one, until a capture takes them.
    #[serde(skip)]
    pub keys: Vec<(u64, u64)>,
}

impl Layout {
    /// Returns the mapping that contains `address`.
    #[must_use]
    pub fn vma_at(&self, address: u64) -> Option<&Vma> {
        self.vmas_in(address..address + 1).next()
    }

    /// Returns the mappings that overlap `range`, in address order.
    pub(crate) fn vmas_in(&self, range: Range<u64>) -> impl Iterator<Item = &Vma> {
        let first = self.vmas.partition_point(|vma| vma.end <= range.start);
        self.vmas[first..].iter().take_while(move |vma| vma.start < range.end)
    }
}

/// A layout received from a peer, before validation.
#[derive(Deserialize)]
struct UncheckedMemoryLayout {
    vmas: Vec<Vma>,
    special_vmas: Vec<SpecialVma>,
    guards: Vec<PageRun>,
}

impl TryFrom<UncheckedMemoryLayout> for Layout {
    type Error = InvalidMemoryRange;

    fn try_from(unchecked: UncheckedMemoryLayout) -> Result<Layout, InvalidMemoryRange> {
        let UncheckedMemoryLayout { vmas, special_vmas, guards } = unchecked;
        let layout = Layout { vmas, special_vmas, guards, keys: Vec::new() };
        layout.vmas.iter().try_for_each(|vma| check_range(vma.start, vma.end))?;
        layout.special_vmas.iter().try_for_each(|vma| check_range(vma.start, vma.end))?;
        let are_disjoint = layout.vmas.is_sorted_by(|before, after| before.end <= after.start);
        let is_inside = |run: &PageRun| layout.vma_at(run.start).is_some_and(|vma| run.end() <= vma.end);
        let is_valid = are_disjoint && layout.guards.iter().all(is_inside);
        is_valid.then_some(layout).ok_or(InvalidMemoryRange)
    }
}

/// Error for a memory range or layout from a peer that no process could have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a peer sent an invalid address range or memory layout")]
pub struct InvalidMemoryRange;

/// Checks that a range consists of one or more whole pages in user space. Arithmetic on a range that passes cannot
/// overflow.
pub(crate) fn check_range(start: u64, end: u64) -> Result<(), InvalidMemoryRange> {
    let is_aligned = start.is_multiple_of(PAGE) && end.is_multiple_of(PAGE);
    if is_aligned && start < end && end <= USER_ADDRESS_END { Ok(()) } else { Err(InvalidMemoryRange) }
}

/// One memory mapping (virtual memory area) of a process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vma {
    /// Start address of the mapping.
    pub start: u64,
    /// End address of the mapping (exclusive).
    pub end: u64,
    /// Memory protection, as the `PROT_*` bits of mmap(2).
    pub protection: u32,
    /// Source of the pages that the program has never written.
    pub backing: Backing,
    /// `madvise` settings that must be restored at the destination.
    pub advice: Advice,
}

impl Vma {
    pub(crate) fn is_executable(&self) -> bool {
        self.protection & libc::PROT_EXEC.unsigned_abs() != 0
    }

    pub(crate) fn is_execute_only(&self) -> bool {
        self.protection == libc::PROT_EXEC.unsigned_abs()
    }

    /// Returns whether the program can write to the mapping.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.protection & libc::PROT_WRITE.unsigned_abs() != 0
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.end - self.start
    }

    /// Returns whether the size is zero, which is never true of a real mapping.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.end == self.start
    }

    /// Returns whether this is shared memory, whose pages are never sent as part of a process. They are transferred
    /// once for all processes, or stay at home.
    pub(crate) fn is_shared(&self) -> bool {
        matches!(self.backing, Backing::Shared { .. } | Backing::HomeShared)
    }

    /// Returns whether a file or shared memory backs this mapping. A deputy keeps such mappings.
    pub(crate) fn is_file_backed(&self) -> bool {
        matches!(self.backing, Backing::HomeFile | Backing::Shared { .. } | Backing::HomeShared)
    }

    /// Returns the part of this mapping from `start` to `end`.
    #[must_use]
    pub(crate) fn subrange(&self, start: u64, end: u64) -> Vma {
        let backing = match self.backing {
            Backing::Shared { memory, offset, writes } => {
                Backing::Shared { memory, offset: offset + (start - self.start), writes }
            }
            backing => backing,
        };
        Vma { start, end, backing, ..self.clone() }
    }
}

/// The source of pages that the program has not written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Backing {
    /// Anonymous, zero-filled memory.
    Anonymous,
    /// Anonymous, zero-filled memory that grows downwards.
    Stack,
    /// A file that home has mapped at the same addresses: the page is fetched from there.
    HomeFile,
    /// Shared memory ([`crate::travel::shared`]).
    Shared {
        /// ID of the shared memory object.
        memory: u64,
        /// Offset of the mapping in the object.
        offset: u64,
        /// Whether the mapping is writable or can be made writable.
        writes: bool,
    },
    /// Shared memory that stays at home, where the deputy executes each access. At a guest it never has a page.
    HomeShared,
}

/// `madvise` states that are visible in the `VmFlags` of smaps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advice {
    /// Whether `MADV_DONTFORK` applies to the mapping (`dc` in `VmFlags`).
    pub dont_fork: bool,
    /// Whether `MADV_WIPEONFORK` applies to the mapping (`wf` in `VmFlags`).
    pub wipe_on_fork: bool,
    /// Whether `MADV_DONTDUMP` applies to the mapping (`dd` in `VmFlags`).
    pub dont_dump: bool,
    /// Whether `MADV_HUGEPAGE` applies to the mapping (`hg` in `VmFlags`).
    pub huge: bool,
    /// Whether `MADV_NOHUGEPAGE` applies to the mapping (`nh` in `VmFlags`).
    pub no_huge: bool,
    /// Whether `MAP_NORESERVE` applies to the mapping (`nr` in `VmFlags`).
    pub no_reserve: bool,
    /// Whether mlock(2) applies to the mapping (`lo` in `VmFlags`).
    pub locked: bool,
    /// Hints that affect only performance.
    pub hints: MadviseHints,
}

/// The `madvise` hints for read-ahead and page merging.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MadviseHints {
    /// Whether `MADV_SEQUENTIAL` applies to the mapping (`sr` in `VmFlags`).
    pub sequential: bool,
    /// Whether `MADV_RANDOM` applies to the mapping (`rr` in `VmFlags`).
    pub random: bool,
    /// Whether `MADV_MERGEABLE` applies to the mapping (`mg` in `VmFlags`).
    pub mergeable: bool,
}

/// A special mapping created by the kernel: `[vdso]`, `[vvar]`, `[vvar_vclock]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpecialVma {
    /// Name in `/proc/PID/maps`.
    pub name: String,
    /// Start address of the mapping.
    pub start: u64,
    /// End address of the mapping (exclusive).
    pub end: u64,
}

/// The fields of `struct prctl_mm_map`, in its order, and the auxiliary vector.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct MmFields {
    pub start_code: u64,
    pub end_code: u64,
    pub start_data: u64,
    pub end_data: u64,
    pub start_brk: u64,
    pub brk: u64,
    pub start_stack: u64,
    pub arg_start: u64,
    pub arg_end: u64,
    pub env_start: u64,
    pub env_end: u64,
    pub auxv: Vec<u8>,
}

impl MmFields {
    /// Returns the fields with an empty range of arguments, so that `/proc/PID/cmdline`, which all users can read, is empty.
    /// [`MmFields::with_visible_arguments`] undoes that, since `execve` puts the environment right after the arguments.
    #[must_use]
    pub fn with_hidden_arguments(&self) -> MmFields {
        let arg_end = if self.arg_end == self.env_start { self.arg_start } else { self.arg_end };
        MmFields { arg_end, ..self.clone() }
    }

    /// Returns the fields as they were before [`MmFields::with_hidden_arguments`].
    #[must_use]
    pub fn with_visible_arguments(self) -> MmFields {
        let arg_end =
            if self.arg_end == self.arg_start { self.env_start.max(self.arg_end) } else { self.arg_end };
        MmFields { arg_end, ..self }
    }
}

/// The kernel's `struct sigaction` of x86_64.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignalAction {
    /// Address of the signal handler, or 0 for `SIG_DFL` and 1 for `SIG_IGN`.
    pub handler: u64,
    /// The `SA_*` flags of sigaction(2).
    pub flags: u64,
    /// Address that the handler returns to (`sa_restorer`).
    pub restorer: u64,
    /// Signals that are blocked while the handler runs.
    pub mask: u64,
}

impl SignalAction {
    /// Returns whether the action is `SIG_IGN`.
    #[must_use]
    pub fn is_ignored(&self) -> bool {
        self.handler == libc::SIG_IGN as u64
    }

    /// Returns whether the action is a handler, and so neither `SIG_DFL` nor `SIG_IGN`.
    #[must_use]
    pub fn is_caught(&self) -> bool {
        self.handler > libc::SIG_IGN as u64
    }

    /// Decodes the kernel's binary layout.
    #[must_use]
    pub fn from_bytes(raw: &[u8; 32]) -> SignalAction {
        let [handler, flags, restorer, mask] =
            std::array::from_fn(|at| u64::from_le_bytes(raw.as_chunks().0[at]));
        SignalAction { handler, flags, restorer, mask }
    }

    /// Encodes the action in the kernel's binary layout.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 32] {
        let mut raw = [0; 32];
        for (at, word) in [(0, self.handler), (8, self.flags), (16, self.restorer), (24, self.mask)] {
            raw[at..at + 8].copy_from_slice(&word.to_le_bytes());
        }
        raw
    }
}

/// The image of one thread.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThreadImage {
    /// Thread ID at home, which the thread keeps when it migrates.
    pub tid: HomePid,
    /// General-purpose registers. An interrupted system call has -512, -513 or -514 (`ERESTART*`) in `rax` and its
    /// number in `orig_rax`, so the kernel restarts it when the thread resumes.
    pub registers: Registers,
    /// The XSAVE area.
    #[serde(with = "transport::wire::bytes")]
    pub xstate: Vec<u8>,
    /// Blocked signals.
    pub signal_mask: u64,
    /// Registration for restartable sequences (rseq).
    pub rseq: RseqArea,
    /// Robust futex list: head and length.
    pub robust_list: (u64, u64),
    /// Address that the kernel clears and futex-wakes when the thread exits (set_tid_address(2)).
    pub clear_child_tid: u64,
    /// Alternate signal stack (`stack_t`): pointer, flags, size.
    pub alternate_stack: (u64, i32, u64),
    /// Signals pending for this thread, each a `siginfo_t`.
    pub pending_signals: Vec<Vec<u8>>,
    /// Sequence number of the thread's last completed forwarded call; 0 before the first migration.
    pub last_call_seq: u64,
    /// Remaining timeout of the interrupted call.
    pub remaining_timeout: RemainingTimeout,
    /// Progress of the interrupted call, if it is a transfer that is forwarded in pieces.
    pub transfer: TransferProgress,
    /// Number of signals that home has forwarded to this thread.
    pub signals_forwarded: u64,
    /// Deadline of the interrupted call. It is known only at home and is not serialized.
    #[serde(skip)]
    pub deadline: Option<CallExpiry>,
}

/// How far an interrupted read or write has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EncodedProgress", into = "EncodedProgress")]
pub struct TransferProgress {
    /// The bytes that have been transferred.
    pub bytes: u64,
    /// Whether the call is known to be on a regular file, where no signal handler ends it.
    pub is_regular_file: bool,
    /// Whether another thread has closed or replaced the call's descriptor, so that no further piece may follow.
    pub has_lost_descriptor: bool,
}

/// A checkpoint omits a new field at its default, which a message cannot. So the flag is a bit that no count reaches.
#[derive(Serialize, Deserialize)]
struct EncodedProgress {
    bytes: u64,
    is_regular_file: bool,
}

const LOST_DESCRIPTOR_BIT: u64 = 1 << 63;

impl From<TransferProgress> for EncodedProgress {
    fn from(progress: TransferProgress) -> EncodedProgress {
        let flag = if progress.has_lost_descriptor { LOST_DESCRIPTOR_BIT } else { 0 };
        EncodedProgress { bytes: progress.bytes | flag, is_regular_file: progress.is_regular_file }
    }
}

impl From<EncodedProgress> for TransferProgress {
    fn from(EncodedProgress { bytes, is_regular_file }: EncodedProgress) -> TransferProgress {
        let has_lost_descriptor = bytes & LOST_DESCRIPTOR_BIT != 0;
        TransferProgress { bytes: bytes & !LOST_DESCRIPTOR_BIT, is_regular_file, has_lost_descriptor }
    }
}

/// The remaining timeout of a system call that must be restarted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemainingTimeout {
    /// The original timeout applies: none of it has elapsed, it is absolute, or the call has none.
    #[default]
    Unchanged,
    /// Home's kernel keeps the remaining time in the original thread's restart block, for `restart_syscall`.
    InRestartBlock,
    /// Remaining time in nanoseconds.
    Nanos(u64),
}

/// The [`ThreadImage::alternate_stack`] of a thread that has none.
pub(crate) const NO_ALTERNATE_STACK: (u64, i32, u64) = (0, libc::SS_DISABLE, 0);

/// Upper bound of user-space addresses (with five-level page tables).
const USER_ADDRESS_END: u64 = 1 << 56;

#[cfg(test)]
mod tests {
    use transport::wire;

    use super::*;

    fn decodes(ranges: &[(u64, u64)]) -> bool {
        let vma = |&(start, end): &(u64, u64)| Vma {
            start,
            end,
            protection: 3,
            backing: Backing::Anonymous,
            advice: Advice::default(),
        };
        let mut bytes = Vec::new();
        let layout = Layout { vmas: ranges.iter().map(vma).collect(), ..Layout::default() };
        wire::encode(&layout, &mut bytes).expect("the layout should encode");
        wire::decode::<Layout>(&bytes).is_ok()
    }

    #[test]
    fn invalid_mappings_from_a_peer_are_rejected() {
        assert!(decodes(&[]) && decodes(&[(0x1000, 0x3000), (0x3000, 0x4000)]));
        let end = USER_ADDRESS_END;
        for bad in
            [(0x2000, 0x1000), (0x1000, 0x1000), (0x1000, 0x1800), (0x1800, 0x3000), (0x1000, end + PAGE)]
        {
            assert!(!decodes(&[bad]), "{bad:x?}");
        }
        assert!(!decodes(&[(0x3000, 0x4000), (0x1000, 0x2000)]));
        assert!(!decodes(&[(0x1000, 0x3000), (0x2000, 0x4000)]));
    }
}
