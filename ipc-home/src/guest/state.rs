//! The data types of bodies: the state of each process, thread and call in progress.

use std::cell::OnceCell;
use std::fs::File;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use machine::sys::ptrace::{RESTART_ALWAYS, RESTART_BLOCK, RESTART_WITHOUT_HANDLER, Registers};
use migration::arrive::sharing::SharedMemory;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::{Running, Stopped};
use migration::travel::image::{RemainingTimeout, SignalAction, SpecialVma};
use migration::travel::layout::Side;
use migration::travel::tracking::SharedWriteHistory;
use migration::travel::uffd_events::UffdEvents;
use migration::travel::usage::CpuAccount;
use migration::vdso::Vdso;

use super::direct::Progress;
use super::fetches::Fetches;
use super::read_only::ReadOnly;
use super::replies::is_restart;
use super::stepping::Stepping;
use crate::protocol::FileClass;
use crate::syscall::marshal::{Scatter, Split};

/// The guest's state for one process of the family.
#[derive(Debug)]
pub struct BodyProcess {
    /// PID in the warden's PID namespace.
    pub outer_pid: u32,
    /// A pidfd, which refers to the process without the risk of PID reuse.
    pub pidfd: Rc<OwnedFd>,
    /// The open `/proc/PID/mem`.
    pub memory: Rc<File>,
    /// The open `/proc/PID/maps`, opened on first use.
    pub(super) maps: OnceCell<Option<File>>,
    /// `/proc/OUTER/pagemap`, opened on first use.
    pub(super) pagemap: OnceCell<Option<File>>,
    /// The process's userfaultfd events.
    pub uffd_events: Arc<UffdEvents>,
    /// Location of the vDSO, inside which threads must not be frozen.
    pub vdso: Vdso,
    /// The kernel's special mappings at home.
    pub special: Vec<SpecialVma>,
    /// The family's shared memory on this guest.
    pub shared: SharedMemory,
    /// The seccomp listener on which the process's calls are received and answered.
    pub listener: Rc<OwnedFd>,
    /// Ranges whose missing pages are fetched from home. Some may be stale, after an `mremap` over them or if home does
    /// not mirror unmapping.
    pub from_home: Vec<Range<u64>>,
    /// Ranges of shared memory. Some may have been unmapped since.
    pub shared_ranges: Vec<Range<u64>>,
    /// File mappings that must not become writable.
    pub(super) read_only: ReadOnly,
    /// The process's SIGTRAP action, if it ignores the signal.
    pub(super) ignored_trap: Option<SignalAction>,
    /// The process shares its parent's address space, as after `vfork`.
    pub shares_parent_memory: bool,
    /// CPU time that the local kernel does not count for the process. Per-thread times are stored with the threads.
    pub(super) account: CpuAccount,
    /// The pages of file mappings that have been written, for dirty page tracking.
    pub write_history: SharedWriteHistory,
    /// Page requests that are pending at home.
    pub(super) fetches: Fetches,
    /// The child's userfaultfd, kept between the userfaultfd fork event and the ptrace fork event.
    pub(super) forked_uffd: Option<OwnedFd>,
    /// The process's exit is expected, so it is not reported to home.
    pub(super) is_exiting: bool,
}

impl BodyProcess {
    /// Returns the open maps file, for `PROCMAP_QUERY`.
    pub(super) fn maps(&self) -> Option<&File> {
        self.maps.get_or_init(|| File::open(format!("/proc/{}/maps", self.outer_pid)).ok()).as_ref()
    }

    /// Returns the file that shows guard pages, or `None` if the kernel does not report them.
    pub(super) fn pagemap(&self) -> Option<&File> {
        let open = || File::open(format!("/proc/{}/pagemap", self.outer_pid)).ok();
        self.pagemap
            .get_or_init(|| (machine::sys::pagemap::guard_category() != 0).then(open).flatten())
            .as_ref()
    }

    /// Returns the context for reading this body's memory layout.
    #[must_use]
    pub fn side(&self, reserved_region: ReservedRegion) -> Side {
        Side::Guest {
            reserved: reserved_region.range(),
            special: self.special.clone(),
            shared: self.shared.clone(),
        }
    }
}

/// The state of a body thread.
#[derive(Debug)]
pub(super) enum ThreadState {
    /// Running its own code or a local call.
    Running(Running),
    /// Blocked in a seccomp notification, usually for a call that home executes.
    Waiting(Running, PendingCall),
    /// In a ptrace stop, waiting for home.
    Trapped(Stopped, TrapWait),
    /// Running a local `mmap` that reserves addresses for a file mapping or replaces one, until the call returns.
    Mapping(Running, [u64; 6]),
    /// Running a local `getrusage`, until the call returns.
    InGetrusage(Running),
    /// Entering a signal handler whose frame must get this mask.
    EnteringHandler(Running, u64),
    /// Being single-stepped out of the vDSO.
    Stepping(Running, Box<Stepping>),
    /// Newly created; its first stop has not been reported yet.
    New(Running),
    /// Frozen, or not started yet.
    Frozen(Stopped),
    /// Dead or dying. Its exit is reported separately.
    Lost,
}

/// A call whose thread is blocked in a seccomp notification.
#[derive(Debug)]
pub(super) struct PendingCall {
    pub(super) notification: u64,
    pub(super) nr: u32,
    pub(super) args: [u64; 6],
    pub(super) kind: PendingKind,
    pub(super) started_at: Instant,
    /// The class of the call's descriptor, known once home has replied to one piece.
    pub(super) file: Option<FileClass>,
    /// A migration interrupted the call, and this is its restart.
    pub(super) is_restarted: bool,
    /// The call was in progress during a migration and has not been resent since, except to request its outcome.
    pub(super) is_unresolved: bool,
    /// Result of the call if a signal arrives before it is sent.
    pub(super) restart_code: i64,
    /// The timeout that remained when the call was interrupted.
    pub(super) remaining_timeout: RemainingTimeout,
    /// Bytes transferred by the earlier pieces of a split call.
    pub(super) transferred: u64,
}

/// A call that a migration has interrupted, with its progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct InterruptedCall {
    pub(super) nr: u32,
    pub(super) args: [u64; 6],
    pub(super) remaining_timeout: RemainingTimeout,
    pub(super) transferred: u64,
    /// The call may have blocked, so a signal interrupts it. A call that had not started yet is treated as new.
    pub(super) has_started: bool,
    /// Home may have executed all or part of the call, which the registers do not show.
    pub(super) is_unresolved: bool,
    /// The restart code that the call was interrupted with, which decides whether a signal handler ends it.
    pub(super) restart_code: i64,
}

impl InterruptedCall {
    /// Decodes the registers of a thread that will restart its call. Returns `None` if it will not.
    pub(super) fn from_registers(
        registers: &Registers,
        remaining_timeout: RemainingTimeout,
        transferred: u64,
    ) -> Option<InterruptedCall> {
        let nr = u32::try_from(registers.orig_rax).ok()?;
        let result = registers.rax.cast_signed();
        let has_started = result != RESTART_ALWAYS || transferred > 0;
        is_restart(result).then(|| InterruptedCall {
            nr,
            args: registers.arguments(),
            remaining_timeout,
            transferred,
            has_started,
            is_unresolved: true,
            restart_code: if result == RESTART_BLOCK { RESTART_WITHOUT_HANDLER } else { result },
        })
    }
}

/// The output buffers and split state of a forwarded call whose thread was frozen.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) scatter: Scatter,
    pub(super) split: Option<Split>,
}

/// The event that a pending call is waiting for, and what happens afterwards.
#[derive(Debug)]
pub(super) enum PendingKind {
    /// This page must be fetched before the arguments can be read.
    Gathering(u64),
    /// Home executes the call. Its outputs are then written to the body and the result is returned.
    Forwarded { scatter: Scatter, split: Option<Split> },
    /// Home executes the call first. If it succeeds, the guest's kernel executes it too.
    Mirrored,
    /// Home is forwarding any pending signals. The guest's kernel then executes the call.
    AwaitingSignals,
    /// The call is waiting for a direct channel.
    Direct(Box<Progress>),

    /// No reply will come. The call is restarted once the family is home.
    ComingHome,
}

/// The event that a thread in a ptrace stop is waiting for.
#[derive(Debug)]
pub(super) enum TrapWait {
    /// Home mapping a file at `addr`. `at_exit` is set if the local `mmap` has already reserved the address.
    Map { addr: u64, length: u64, at_exit: bool },
    /// Home checking the descriptor of an `mmap` that failed locally with this result.
    FailedMap(i64),
    /// Home unmapping the last of these ranges. The others follow.
    Unmap(Vec<Range<u64>>),
    /// Home creating the thread or process, and then its pidfd if requested.
    Clone(Box<PendingClone>),
    /// Home removing a child whose local clone failed.
    FailedClone,
    /// Home forwarding the signals that the return from a handler unblocks.
    SigReturn,
    /// Home executing an `execve`. A reply means that it failed; on success this body is killed.
    Exec,
    /// The fetch of this page, which holds strings of an `execve`.
    ExecStrings(u64),
    /// The outcome of an open call (one that was in progress during a migration), before this signal is delivered.
    CallOutcome(i32),
    /// Like `CallOutcome`, but first the fetch of this page, to which the call's outputs go.
    OutputPage(i32, u64),
    /// Home's `RLIMIT_CORE`, before this fatal signal is delivered.
    CoreLimit(i32),
    /// The migration home. The thread is rewound to before its call.
    ComingHome,
}

/// A clone in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingClone {
    pub(super) flags: u64,
    pub(super) stack: u64,
    pub(super) stack_size: u64,
    pub(super) parent_tid: u64,
    pub(super) child_tid: u64,
    pub(super) tls: u64,
    pub(super) registers: Registers,
    /// Address at which to store the child's pidfd, if requested.
    pub(super) pidfd: Option<u64>,
    /// The ID that home has assigned; 0 until home replies.
    pub(super) tid: u32,
}
