//! The data types of bodies: the state of each process, thread and call in progress.

use std::cell::OnceCell;
use std::fs::File;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use migration::arrive::sharing::SharedMemory;
use migration::process::foothold::Foothold;
use migration::process::tracee::{Running, Stopped};
use migration::sys::ptrace::{RESTART_ALWAYS, Registers};
use migration::travel::image::{Rest, SignalAction, SpecialVma};
use migration::travel::layout::Side;
use migration::travel::reports::Reports;
use migration::travel::supplement::Account;
use migration::travel::tracking::SharedWritten;
use migration::vdso::Vdso;

use super::answers::is_restart;
use super::direct::Progress;
use super::fetches::Fetches;
use super::read_only::ReadOnly;
use super::stepping::Stepping;
use crate::protocol::FileClass;
use crate::syscall::marshal::{Scatter, Split};

/// The guest's state for one process of the family.
#[derive(Debug)]
pub struct BodyProcess {
    /// PID in the warden's PID namespace.
    pub outer: u32,
    /// A pidfd, which refers to the process without the risk of PID reuse.
    pub pidfd: Rc<OwnedFd>,
    /// The open `/proc/PID/mem`.
    pub memory: Rc<File>,
    /// The open `/proc/PID/maps`, opened on first use.
    pub(super) maps: OnceCell<Option<File>>,
    /// `/proc/OUTER/pagemap`, opened on first use.
    pub(super) pagemap: OnceCell<Option<File>>,
    /// The process's userfaultfd events.
    pub reports: Arc<Reports>,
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
    pub sharing: Vec<Range<u64>>,
    /// File mappings that must not become writable.
    pub(super) read_only: ReadOnly,
    /// Its action for SIGTRAP, if it ignores the signal.
    pub(super) ignored_trap: Option<SignalAction>,
    /// The process shares its parent's address space, as after `vfork`.
    pub borrows_memory: bool,
    /// CPU time that the local kernel does not count for the process. Per-thread times are stored with the threads.
    pub(super) account: Account,
    /// The pages of file mappings that have been written, for dirty page tracking.
    pub written: SharedWritten,
    /// Page requests that are pending at home.
    pub(super) fetches: Fetches,
    /// The child's userfaultfd, kept between the userfaultfd fork event and the ptrace fork event.
    pub(super) forked_uffd: Option<OwnedFd>,
    /// The process's exit is expected, so it is not reported to home.
    pub(super) ending: bool,
}

impl BodyProcess {
    /// Returns the open maps file, for `PROCMAP_QUERY`.
    pub(super) fn maps(&self) -> Option<&File> {
        self.maps.get_or_init(|| File::open(format!("/proc/{}/maps", self.outer)).ok()).as_ref()
    }

    /// Returns the file that shows guard pages, or `None` if the kernel does not report them.
    pub(super) fn pagemap(&self) -> Option<&File> {
        let open = || File::open(format!("/proc/{}/pagemap", self.outer)).ok();
        self.pagemap.get_or_init(|| (migration::sys::pagemap::guard() != 0).then(open).flatten()).as_ref()
    }

    /// Returns the context for reading this body's memory layout.
    #[must_use]
    pub fn side(&self, foothold: Foothold) -> Side {
        Side::Guest { own: foothold.range(), special: self.special.clone(), shared: self.shared.clone() }
    }
}

/// The state of a body thread.
#[derive(Debug)]
pub(super) enum Standing {
    /// Running its own code or a local call.
    Running(Running),
    /// Blocked in a seccomp notification, usually for a call that home executes.
    Waiting(Running, Waiting),
    /// In a ptrace stop, waiting for home.
    Trapped(Stopped, Trapped),
    /// Running a local `mmap` that reserves addresses for a file mapping or replaces one, until the call returns.
    Mapping(Running, [u64; 6]),
    /// Running a local `getrusage`, until the call returns.
    Counting(Running),
    /// Entering a signal handler whose frame must get this mask.
    Entering(Running, u64),
    /// Being single-stepped out of the vDSO.
    Stepping(Running, Box<Stepping>),
    /// Newly created; its first stop has not been reported yet.
    Arriving(Running),
    /// Frozen, or not started yet.
    Still(Stopped),
    /// Dead or dying. Its exit is reported separately.
    Lost,
}

/// A call whose thread is blocked in a seccomp notification.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) notification: u64,
    pub(super) nr: u32,
    pub(super) args: [u64; 6],
    pub(super) kind: Kind,
    pub(super) began: Instant,
    /// The class of the call's descriptor, known once home has replied to one piece.
    pub(super) file: Option<FileClass>,
    /// A migration interrupted the call, and this is its restart.
    pub(super) is_again: bool,
    /// The call was in progress during a migration and has not been resent since, except to request its outcome.
    pub(super) is_open: bool,
    /// The timeout that remained when the call was interrupted.
    pub(super) rest: Rest,
    /// Bytes transferred by the earlier pieces of a split call.
    pub(super) moved: u64,
}

/// A call that a migration has interrupted, with its progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Again {
    pub(super) nr: u32,
    pub(super) args: [u64; 6],
    pub(super) rest: Rest,
    pub(super) moved: u64,
    /// The call may have blocked, so a signal interrupts it. A call that had not started yet is treated as new.
    pub(super) is_begun: bool,
    /// Home may have executed all or part of the call, which the registers do not show.
    pub(super) is_open: bool,
}

impl Again {
    /// Decodes the registers of a thread that will restart its call. Returns `None` if it will not.
    pub(super) fn of(registers: &Registers, rest: Rest, moved: u64) -> Option<Again> {
        let nr = u32::try_from(registers.orig_rax).ok()?;
        let result = registers.rax.cast_signed();
        let is_begun = result != RESTART_ALWAYS || moved > 0;
        is_restart(result).then(|| Again {
            nr,
            args: registers.arguments(),
            rest,
            moved,
            is_begun,
            is_open: true,
        })
    }
}

/// The output buffers and split state of a forwarded call whose thread was frozen.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) scatter: Scatter,
    pub(super) split: Option<Split>,
}

/// What a pending call is waiting for, and what happens afterwards.
#[derive(Debug)]
pub(super) enum Kind {
    /// This page must be fetched before the arguments can be read.
    Gathering(u64),
    /// Home executes the call. Its outputs are then written to the body and the result is returned.
    Forwarded { scatter: Scatter, split: Option<Split> },
    /// Home executes the call first. If it succeeds, the guest's kernel executes it too.
    Mirrored,
    /// Home is forwarding any pending signals. The guest's kernel then executes the call.
    Synced,
    /// The call is waiting for a direct channel.
    Direct(Box<Progress>),

    /// No reply will come. The call is restarted once the family is home.
    Homeward,
}

/// What a thread in a ptrace stop is waiting for.
#[derive(Debug)]
pub(super) enum Trapped {
    /// Home mapping a file at `addr`. `at_exit` is set if the local `mmap` has already reserved the address.
    Map { addr: u64, length: u64, at_exit: bool },
    /// Home checking the descriptor of an `mmap` that failed locally with this result.
    Unmappable(i64),
    /// Home unmapping the last of these ranges. The others follow.
    Unmap(Vec<Range<u64>>),
    /// Home creating the thread or process, and then its pidfd if requested.
    Birth(Box<Birth>),
    /// Home removing a child whose local clone failed.
    Unborn,
    /// Home forwarding the signals that the return from a handler unblocks.
    Returning,
    /// Home executing an `execve`. A reply means that it failed; on success this body is killed.
    Exec,
    /// The fetch of this page, which holds strings of an `execve`.
    ExecStrings(u64),
    /// The outcome of an open call (one that was in progress during a migration), before this signal is delivered.
    Settling(i32),
    /// Like `CallOutcome`, but first the fetch of this page, to which the call's outputs go.
    Unsettled(i32, u64),
    /// Home's `RLIMIT_CORE`, before this fatal signal is delivered.
    Crashing(i32),
    /// The migration home. The thread is rewound to before its call.
    Homeward,
}

/// A clone in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Birth {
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
