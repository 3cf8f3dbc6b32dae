//! The states of a body thread and of its call in progress.

use std::any::Any;
use std::fmt::Debug;
use std::ops::Range;
use std::time::Instant;

use file_cache::{Call, Want};
use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;
use machine::sys::ptrace::{ERESTARTNOHAND, ERESTARTNOINTR, ERESTARTSYS, RESTART_BLOCK, Registers};
use migration::process::tracee::{Running, Stopped, TraceError};
use migration::travel::image::{RemainingTimeout, TransferProgress};

use super::stepping::VdsoStepping;
use crate::guest::calls::replies::is_restart;
use crate::guest::home_shared::remote_access::PendingAccess;
use crate::guest::uplink::ThreadCall;
use crate::protocol::FileClass;
use crate::syscall::marshal::{ChunkedIo, OutputDestinations};
use crate::syscall::transfers::{Transfer, TransferKind};
use crate::syscall::vocabulary::Route;

/// The state of a body thread.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for each call")]
pub(crate) enum ThreadState {
    /// Running its own code or a local call.
    Running(Running),
    /// About to run with this signal (0 for none). [`Bodies::set_state`](super::bodies::Bodies::set_state) resumes it.
    Resuming(Stopped, i32),
    /// [Held](super::hold) before its next instruction, until the family is frozen.
    Held(Stopped),
    /// Blocked in a seccomp notification, usually for a call that home executes.
    Waiting(Running, PendingCall),
    /// In a ptrace stop, waiting for home.
    Trapped(Stopped, StopWait),
    /// Running a local `mmap` or `munmap` that creates, replaces or removes a file mapping, until the call returns.
    InMmap(Running, [u64; 6]),
    /// Running a local `getrusage`, until the call returns.
    InGetrusage(Running),
    /// Entering a signal handler whose frame must get this mask.
    EnteringSigHandler(Running, u64),
    /// Being single-stepped out of the vDSO.
    LeavingVdso(Running, Box<VdsoStepping>),
    /// Newly created; its first stop has not been reported yet.
    New(Running),
    /// Stopped for a migration, or restored and not started yet.
    Frozen(Stopped),
    /// Dead or dying. Its exit is reported separately.
    Lost,
}

impl ThreadState {
    /// Returns the thread's task if it can run: it is neither in a ptrace stop nor blocked in a seccomp notification.
    pub(crate) fn running_task(&self) -> Option<&Running> {
        match self {
            ThreadState::Running(task)
            | ThreadState::InMmap(task, _)
            | ThreadState::InGetrusage(task)
            | ThreadState::EnteringSigHandler(task, _)
            | ThreadState::LeavingVdso(task, _)
            | ThreadState::New(task) => Some(task),
            ThreadState::Waiting(..)
            | ThreadState::Resuming(..)
            | ThreadState::Held(_)
            | ThreadState::Trapped(..)
            | ThreadState::Frozen(_)
            | ThreadState::Lost => None,
        }
    }
}

/// The error of an operation on a thread that has died. The thread's exit is reported separately.
#[derive(Debug)]
pub(crate) struct ThreadLost;

impl From<TraceError> for ThreadLost {
    fn from(_: TraceError) -> ThreadLost {
        ThreadLost
    }
}

/// The state of a thread after an event has been handled. An error makes it [`ThreadState::Lost`].
pub(crate) type NextState = Result<ThreadState, ThreadLost>;

/// A system call whose thread is blocked in a seccomp notification.
#[derive(Debug)]
pub(crate) struct PendingCall {
    pub(crate) pid: HomePid,
    pub(crate) tid: HomePid,
    pub(crate) notification_id: u64,
    pub(crate) nr: u32,
    pub(crate) args: [u64; 6],
    pub(crate) class: Route,
    /// The call's file operation and its effect on descriptors.
    pub(crate) decoded: Call,
    /// The attachment to request for the result.
    pub(crate) wants: Option<Want>,
    pub(crate) wait_state: CallWait,
    pub(crate) started_at: Instant,
    /// The type of the call's file descriptor, known once home has replied to one piece of a large read or write.
    pub(crate) file: Option<FileClass>,
    /// A migration interrupted the call, and this is its restart.
    pub(crate) is_restarted: bool,
    /// The call was in progress during a migration and has not been resent since, except to request its outcome.
    pub(crate) is_outcome_unknown: bool,
    /// The kernel restart code (`ERESTART*`) that the call returns if a signal arrives before it is sent home.
    pub(crate) restart_code: i64,
    /// The timeout that remained when the call was interrupted.
    pub(crate) remaining_timeout: RemainingTimeout,
    /// Bytes transferred so far by a read or write that is sent in pieces.
    pub(crate) transferred: u64,
    /// Another thread has closed or replaced the call's descriptor.
    pub(crate) has_lost_descriptor: bool,
}

impl PendingCall {
    pub(crate) fn as_thread_call(&self) -> ThreadCall<'_> {
        ThreadCall { tid: self.tid, nr: self.nr, args: &self.args, decoded: &self.decoded, wants: self.wants }
    }

    /// Returns false for a call that a migration has interrupted. Home may have executed that, and must get it again.
    pub(crate) fn is_new(&self) -> bool {
        !self.is_restarted && !self.is_outcome_unknown && self.transferred == 0
    }

    /// Returns whether the call must end with the bytes that it has transferred, because the rest would reach another file.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.has_lost_descriptor && self.transferred > 0
    }

    /// Returns the restart code with which a freeze ends this call. A call that waits for the family to come home would
    /// natively be blocked by now, so a signal that arrives on the way must interrupt it.
    pub(crate) fn restart_code_at_freeze(&self) -> i64 {
        let waits_for_data = |it: Transfer| it.kind == TransferKind::ReceiveAll && !it.is_nonblocking;
        if !matches!(self.wait_state, CallWait::ComingHome) || self.transferred > 0 {
            ERESTARTNOINTR
        } else if !self.is_restarted
            && Transfer::of_call(self.nr.into(), &self.args).is_some_and(waits_for_data)
        {
            ERESTARTSYS
        } else {
            self.restart_code
        }
    }

    /// Returns what the thread needs to reissue this call after a freeze.
    pub(crate) fn interrupted(&self) -> Option<InterruptedCall> {
        let is_at_home = matches!(self.wait_state, CallWait::Forwarded { .. });
        let is_regular_file = self.file == Some(FileClass::Regular);
        (is_at_home || self.transferred > 0).then_some(InterruptedCall {
            nr: self.nr,
            args: self.args,
            remaining_timeout: RemainingTimeout::Unchanged,
            transfer: TransferProgress {
                bytes: self.transferred,
                is_regular_file,
                has_lost_descriptor: self.has_lost_descriptor,
            },
            has_started: true,
            is_outcome_unknown: is_at_home,
            restart_code: ERESTARTNOINTR,
        })
    }

    /// Keeps the call's thread blocked in its notification until the event that `kind` names.
    pub(crate) fn keep_waiting(self, task: Running, kind: CallWait) -> NextState {
        Ok(ThreadState::Waiting(task, PendingCall { wait_state: kind, ..self }))
    }

    /// Returns whether a handler holds the call with a state of type `T`.
    pub(crate) fn has_handler_state<T: Any>(&self) -> bool {
        matches!(&self.wait_state, CallWait::HeldByHandler(state) if (&**state as &dyn Any).is::<T>())
    }

    /// Returns the state with which a handler holds the call, if it is of type `T`.
    pub(crate) fn handler_state<T: Any>(&mut self) -> Option<&mut T> {
        let CallWait::HeldByHandler(state) = &mut self.wait_state else { return None };
        (&mut **state as &mut dyn Any).downcast_mut()
    }
}

/// A handler's state for one waiting call. It is dropped with the call, and its type identifies the handler.
pub(crate) trait HandlerCallState: Any + Debug {
    /// Returns whether the call has had no effect yet and only waits for home's pending signals, so that it can be
    /// restarted.
    fn only_awaits_signals(&self) -> bool {
        false
    }
}

/// A call that a migration has interrupted, with its progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InterruptedCall {
    pub(crate) nr: u32,
    pub(crate) args: [u64; 6],
    pub(crate) remaining_timeout: RemainingTimeout,
    pub(crate) transfer: TransferProgress,
    /// The call may have blocked, so a signal interrupts it. A call that had not started yet is treated as new.
    pub(crate) has_started: bool,
    /// Home may have executed all or part of the call, which the registers do not show.
    pub(crate) is_outcome_unknown: bool,
    /// The restart code that the call was interrupted with, which decides whether a signal handler ends it.
    pub(crate) restart_code: i64,
}

impl InterruptedCall {
    /// Decodes the registers of a thread that will restart its call. Returns `None` if it will not.
    pub(crate) fn from_registers(
        registers: &Registers,
        remaining_timeout: RemainingTimeout,
        transfer: TransferProgress,
    ) -> Option<InterruptedCall> {
        let nr = u32::try_from(registers.orig_rax).ok()?;
        let result = registers.rax.cast_signed();
        let has_started = result != ERESTARTNOINTR || transfer.bytes > 0;
        is_restart(result).then(|| InterruptedCall {
            nr,
            args: registers.arguments(),
            remaining_timeout,
            transfer,
            has_started,
            is_outcome_unknown: true,
            restart_code: if result == RESTART_BLOCK { ERESTARTNOHAND } else { result },
        })
    }
}

/// The output buffers of a forwarded call whose thread was frozen, and its progress if it is sent in pieces.
#[derive(Debug)]
pub(crate) struct InFlightCall {
    pub(crate) scatter: OutputDestinations,
    pub(crate) split: Option<ChunkedIo>,
    pub(crate) started_at: Instant,
}

/// What a system call that is blocked in a seccomp notification is waiting for, and what happens afterwards.
#[derive(Debug)]
pub(crate) enum CallWait {
    /// The call is being offered to the handlers.
    Dispatching,
    /// This page must be fetched before the arguments can be read.
    AwaitingPage(RemoteAddr),
    /// Home executes the call. Its outputs are then written to the body and the result is returned.
    Forwarded { scatter: OutputDestinations, split: Option<ChunkedIo> },
    /// Home executes the call first. If it succeeds, the guest's kernel executes it too.
    RunAtHomeThenLocally,
    /// A handler keeps the call waiting, with this state of its own.
    HeldByHandler(Box<dyn HandlerCallState>),
    /// No reply will come. The call is restarted once the family is home.
    ComingHome,
}

/// The event that a thread in a ptrace stop is waiting for.
#[derive(Debug)]
pub(crate) enum StopWait {
    /// Waits for home to map a file in the deputy.
    MmapReply(PendingMmap),
    /// Waits for home to check the descriptor of an `mmap` that failed on the guest with this result.
    FailedMmapCheck(i64),
    /// Waits for home to check whether `mprotect` may make its mappings executable.
    ExecPermission,
    /// Waits for home to unmap the last of these ranges in the deputy. The others are unmapped afterwards.
    Unmap(Vec<Range<u64>>),
    /// Waits for home to create the thread or process, and then its pidfd if requested.
    Clone(Box<PendingClone>),
    /// Waits for home to remove a child whose clone failed on the guest.
    FailedClone,
    /// Waits for home to forward the pending signals that the thread's `rt_sigreturn` unblocks.
    SigReturn,
    /// Waits for home to execute an `execve`. A reply means that it failed; on success this body is killed.
    ExecReply,
    /// Waits for this page, which holds strings of an `execve`, to be fetched from home.
    ExecArgsPage(RemoteAddr),
    /// Waits for the outcome of a call that a migration interrupted, and then delivers this signal.
    CallOutcome(i32),
    /// Waits for this page, which receives the outputs of a call that a migration interrupted. It then gets the call's
    /// outcome and delivers this signal.
    OutputPage(i32, RemoteAddr),
    /// Waits for home to report `RLIMIT_CORE`, and then delivers this fatal signal.
    CoreLimit(i32),
    /// Waits for home to execute instructions on shared memory.
    AccessResult(Box<PendingAccess>),
    /// Waits for home to release the thread's robust locks, and then exits.
    LocksReleased,
    /// Waits for the family to migrate home. The thread stands before its system call or instruction.
    ComingHome,
}

/// A file mapping that home has been asked to create in the deputy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingMmap {
    pub(crate) addr: u64,
    pub(crate) length: u64,
    /// The local `mmap` has already reserved the addresses, so the thread is stopped after its call, not before it.
    pub(crate) is_reserved: bool,
}

/// The decoded arguments of a `clone` or `fork` that is in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingClone {
    pub(crate) flags: u64,
    pub(crate) stack: u64,
    pub(crate) stack_size: u64,
    pub(crate) parent_tid: u64,
    pub(crate) child_tid: u64,
    pub(crate) tls: u64,
    pub(crate) registers: Registers,
    /// Address at which to store the child's pidfd, if requested.
    pub(crate) pidfd: Option<RemoteAddr>,
    /// The ID that home has assigned; 0 until home replies.
    pub(crate) tid: HomePid,
}

/// The value of [`PendingClone::tid`] until home has created the child.
pub(crate) const NO_CHILD: HomePid = HomePid::new(0);
