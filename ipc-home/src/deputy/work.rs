//! What a shadow thread is asked to do, and the call that it is in.

use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use migration::process::deadline::Deadline;
use migration::sys::ptrace::Registers;
use migration::travel::image::SignalAction;

use super::execute::number;
use crate::protocol::Issue;
use crate::syscall::marshal::{Anchor, Placed, Request};
use crate::syscall::rest;

/// A call under way.
#[derive(Debug)]
pub struct Call {
    /// The body thread's number for it.
    pub seq: u64,
    /// The number of the call.
    pub nr: u32,
    /// Its first argument: mostly the descriptor.
    pub first: u64,
    /// What the kernel may write, if anything.
    pub placed: Option<Placed>,
    /// What of it lies at the program's own address.
    pub anchor: Option<Anchor>,
    /// How it came to be made.
    pub issue: Issue,
    /// When it began.
    pub began: Instant,
    /// Set once the kernel's own timeout is later than the program's.
    pub deadline: Option<Deadline>,
    /// The call was interrupted because of that deadline.
    pub has_expired: bool,
    /// It maps a file to see what others write.
    pub shares_file: bool,
    /// The call removes a shared mapping.
    pub unshares_file: bool,
}

impl Call {
    /// A call without buffers that begins now.
    pub(super) fn plain(seq: u64, nr: u32, first: u64) -> Call {
        let (issue, began) = (Issue::First, Instant::now());
        Call {
            seq,
            nr,
            first,
            placed: None,
            anchor: None,
            issue,
            began,
            deadline: None,
            has_expired: false,
            shares_file: false,
            unshares_file: false,
        }
    }

    /// The shadow thread's registers for issuing the call again with what is left of its timeout.
    pub(super) fn with_rest(&self, registers: Registers) -> Registers {
        let (nr, mut args) = (self.nr.into(), registers.arguments());
        let (Some(timeout), Some(whole_ms)) = (rest::uncounted(nr), rest::limit_ms(nr, &args)) else {
            return registers;
        };
        let elapsed_ms = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        args[timeout] = whole_ms.saturating_sub(elapsed_ms);
        registers.with_arguments(args)
    }
}

/// Something that a shadow thread has to do.
#[derive(Debug)]
pub(super) enum Work {
    Call { seq: u64, request: Request, image: Bytes, issue: Issue },
    MapFile { seq: u64, args: [u64; 6] },
    Unmap { seq: u64, range: Range<u64> },
    Birth { seq: u64, flags: u64, exit_signal: u32 },
    Exec { seq: u64, request: Request, image: Bytes },
    Mask(u64),
    Action(i32, SignalAction),
    ThreadExit(i32),
    ProcessExit(i32),
    ProcessKilled(i32),
}

impl Work {
    /// As [`Shadow::name`].
    pub(super) fn name(&self) -> &'static str {
        match self {
            Work::Call { request, .. } | Work::Exec { request, .. } => crate::syscall::name(request.nr),
            Work::MapFile { .. } => "mmap",
            Work::Unmap { .. } => "munmap",
            Work::Birth { .. } => "clone",
            Work::Mask(_) => "a mask",
            Work::Action(..) => "an action",
            Work::ThreadExit(_) | Work::ProcessExit(_) | Work::ProcessKilled(_) => "an end",
        }
    }

    /// The number of a piece of work that has an answer, the call, its first argument and how it comes to be made.
    pub(super) fn call(&self) -> Option<(u64, u32, u64, Issue)> {
        match self {
            Work::Call { seq, request, issue, .. } => Some((*seq, request.nr, request.args[0], *issue)),
            Work::Exec { seq, request, .. } => Some((*seq, request.nr, request.args[0], Issue::First)),
            Work::MapFile { seq, args } => Some((*seq, number(libc::SYS_mmap), args[0], Issue::First)),
            Work::Unmap { seq, range } => Some((*seq, number(libc::SYS_munmap), range.start, Issue::First)),
            Work::Birth { seq, flags, .. } => Some((*seq, number(libc::SYS_clone), *flags, Issue::First)),
            _ => None,
        }
    }

    /// Whether `later` leaves nothing of this to be seen, if no call comes between them.
    pub(super) fn is_replaced_by(&self, later: &Work) -> bool {
        match (self, later) {
            (Work::Mask(_), Work::Mask(_)) => true,
            (Work::Action(signal, _), Work::Action(other, _)) => signal == other,
            _ => false,
        }
    }

    /// Whether it has an answer: such work is sent back when the family is on its way home. The rest has happened to
    /// the body already.
    pub(super) fn is_call(&self) -> bool {
        self.call().is_some()
    }
}
