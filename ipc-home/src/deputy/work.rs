//! The work items of a shadow thread, and the call that it is executing.

use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use machine::sys::ptrace::Registers;
use migration::process::deadline::Deadline;
use migration::travel::image::SignalAction;

use super::execute::syscall_number;
use crate::protocol::Attempt;
use crate::syscall::marshal::{Anchor, PlacedCall, Request};
use crate::syscall::rest;

/// A system call in progress.
#[derive(Debug)]
pub struct Call {
    /// Sequence number that the body thread gave the call.
    pub seq: u64,
    /// System call number.
    pub nr: u32,
    /// First argument, usually a descriptor.
    pub first_arg: u64,
    /// The call's buffers in the slot, if it has any.
    pub placed: Option<PlacedCall>,
    /// The buffer that is placed at the program's own address, if any.
    pub anchor: Option<Anchor>,
    /// Whether the call is new, reissued or resumed.
    pub issue: Attempt,
    /// When the call started.
    pub started_at: Instant,
    /// The original deadline, set once a restart has made the kernel's timeout later than the program's.
    pub deadline: Option<Deadline>,
    /// The call was interrupted because of that deadline.
    pub has_expired: bool,
    /// The call is an `mmap` with `MAP_SHARED`.
    pub creates_shared_mapping: bool,
    /// The call removes a shared mapping.
    pub removes_shared_mapping: bool,
}

impl Call {
    /// Creates a call without buffers that starts now.
    pub(super) fn plain(seq: u64, nr: u32, first_arg: u64) -> Call {
        let (issue, started_at) = (Attempt::First, Instant::now());
        Call {
            seq,
            nr,
            first_arg,
            placed: None,
            anchor: None,
            issue,
            started_at,
            deadline: None,
            has_expired: false,
            creates_shared_mapping: false,
            removes_shared_mapping: false,
        }
    }

    /// Returns the registers for restarting the call with its remaining timeout.
    pub(super) fn with_remaining_timeout(&self, registers: Registers) -> Registers {
        let (nr, mut args) = (self.nr.into(), registers.arguments());
        let (Some(timeout), Some(total_ms)) = (rest::untracked_timeout_arg(nr), rest::timeout_ms(nr, &args))
        else {
            return registers;
        };
        let elapsed_ms = u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        args[timeout] = total_ms.saturating_sub(elapsed_ms);
        registers.with_arguments(args)
    }
}

/// A work item for a shadow thread.
#[derive(Debug)]
pub(super) enum Work {
    Call { seq: u64, request: Request, image: Bytes, issue: Attempt },
    MapFile { seq: u64, args: [u64; 6] },
    Unmap { seq: u64, range: Range<u64> },
    Clone { seq: u64, flags: u64, exit_signal: u32 },
    Exec { seq: u64, request: Request, image: Bytes },
    Mask(u64),
    Action(i32, SignalAction),
    ThreadExit(i32),
    ProcessExit(i32),
    ProcessKilled(i32),
}

impl Work {
    /// Returns a name for logs, like [`ShadowState::name`].
    pub(super) fn name(&self) -> &'static str {
        match self {
            Work::Call { request, .. } | Work::Exec { request, .. } => crate::syscall::name(request.nr),
            Work::MapFile { .. } => "mmap",
            Work::Unmap { .. } => "munmap",
            Work::Clone { .. } => "clone",
            Work::Mask(_) => "signal mask update",
            Work::Action(..) => "signal action update",
            Work::ThreadExit(_) | Work::ProcessExit(_) | Work::ProcessKilled(_) => "exit",
        }
    }

    /// For work that needs a reply, returns its sequence number, system call number, first argument and issue kind.
    pub(super) fn call(&self) -> Option<(u64, u32, u64, Attempt)> {
        match self {
            Work::Call { seq, request, issue, .. } => Some((*seq, request.nr, request.args[0], *issue)),
            Work::Exec { seq, request, .. } => Some((*seq, request.nr, request.args[0], Attempt::First)),
            Work::MapFile { seq, args } => {
                Some((*seq, syscall_number(libc::SYS_mmap), args[0], Attempt::First))
            }
            Work::Unmap { seq, range } => {
                Some((*seq, syscall_number(libc::SYS_munmap), range.start, Attempt::First))
            }
            Work::Clone { seq, flags, .. } => {
                Some((*seq, syscall_number(libc::SYS_clone), *flags, Attempt::First))
            }
            _ => None,
        }
    }

    /// Returns whether `later` supersedes this item, provided that no call is queued between them.
    pub(super) fn is_replaced_by(&self, later: &Work) -> bool {
        match (self, later) {
            (Work::Mask(_), Work::Mask(_)) => true,
            (Work::Action(signal, _), Work::Action(other, _)) => signal == other,
            _ => false,
        }
    }

    /// Returns whether this item needs a reply. Such items are rejected during a recall; the others mirror changes that
    /// the body has already made.
    pub(super) fn is_call(&self) -> bool {
        self.call().is_some()
    }
}
