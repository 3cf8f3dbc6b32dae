//! The work items of a shadow thread, and the call that it is executing.

use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use file_cache::{DescriptorChange, HeldDescriptor, LocalOpen, WriteBatch};
use migration::process::deadline::CallExpiry;
use migration::travel::image::SignalAction;

use super::in_warden::Answer;
use crate::protocol::{CallAttempt, RemoteAccess};
use crate::syscall::marshal::{RelocatedCall, Request, RestartBuffer};

/// A forwarded call that has passed validation and confinement; see [`Call`] for the fields.
#[derive(Debug)]
pub(crate) struct AuthorizedCall {
    pub(crate) seq: u64,
    pub(crate) nr: u32,
    pub(crate) attempt: CallAttempt,
    pub(crate) deadline: Option<CallExpiry>,
    pub(crate) placed: RelocatedCall,
    /// Whether the guest asked for a buffer to be placed at the program's own address, so that the kernel can restart
    /// the call (a [`RestartBuffer`](crate::syscall::marshal::RestartBuffer)). It stays set if confinement denies
    /// that.
    pub(crate) wanted_original_address: bool,
    pub(crate) substitute: Option<Substitute>,
}

/// A system call that is executed in place of the program's, with the same buffers and the same kind of result.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Substitute {
    pub(crate) nr: i64,
    pub(crate) args: [u64; 6],
}

/// A system call in progress.
#[derive(Debug)]
pub(crate) struct Call {
    /// Sequence number that the body thread gave the call.
    pub seq: u64,
    /// System call number.
    pub nr: u32,
    /// First argument, usually a descriptor.
    pub first_arg: u64,
    /// The call's arguments and buffers as laid out in the shadow thread's memory, if it has buffers.
    pub placed: Option<RelocatedCall>,
    /// The buffer, if any, that is copied to its original address in the program, so that the kernel can restart the
    /// call after the family has come home.
    pub restart_buffer: Option<RestartBuffer>,
    /// Whether the call is new, reissued after a migration, or resumed from the kernel's restart block.
    pub attempt: CallAttempt,
    /// When the call started.
    pub started_at: Instant,
    /// When the program's original timeout expires. It is set once a restart of the call has extended the kernel's
    /// timeout.
    pub deadline: Option<CallExpiry>,
    /// Home has interrupted the call because its original `deadline` had passed.
    pub is_past_deadline: bool,
    /// A ptrace stop has ended the call with a short count.
    pub is_cut_short: bool,
    /// The number of the thread's sleeps, if it was awake in this transfer when another one last stopped for a signal.
    pub sleeps_at_signal: Option<u64>,
    /// Job control has stopped the thread in this call, which interrupts it natively too.
    pub was_job_stopped: bool,
    /// The call is an `mmap` with `MAP_SHARED`.
    pub creates_shared_mapping: bool,
    /// The part of the file that an `mmap` maps, in bytes.
    pub mapped_part: Option<Range<u64>>,
    /// The call removes a mapping whose file may be monitored.
    pub removes_monitored_mapping: bool,
    /// The outcome of a call that the warden has already executed. The shadow thread then runs only to receive signals.
    pub answer: Option<Answer>,
}

impl Call {
    /// Returns whether the body cannot be frozen until this call has ended.
    pub(crate) fn delays_migration(&self) -> bool {
        changes_both_nodes(self.nr)
    }

    pub(crate) fn is_exec(&self) -> bool {
        is_exec(self.nr)
    }

    /// Creates a call without buffers that starts now.
    pub(crate) fn without_buffers(seq: u64, nr: u32, first_arg: u64) -> Call {
        Call {
            seq,
            nr,
            first_arg,
            placed: None,
            restart_buffer: None,
            attempt: CallAttempt::First,
            started_at: Instant::now(),
            deadline: None,
            is_past_deadline: false,
            is_cut_short: false,
            sleeps_at_signal: None,
            was_job_stopped: false,
            creates_shared_mapping: false,
            mapped_part: None,
            removes_monitored_mapping: false,
            answer: None,
        }
    }

    /// Creates an `mmap` that starts now.
    pub(crate) fn mmap(seq: u64, [_, length, _, flags, fd, offset]: [u64; 6]) -> Call {
        Call {
            creates_shared_mapping: flags & MAP_SHARED != 0,
            mapped_part: Some(offset..offset.saturating_add(length)),
            ..Call::without_buffers(seq, MMAP_NR, fd)
        }
    }
}

/// The identity of a queued [`Work`] item that is a system call and needs a reply; see [`Call`] for the fields.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueuedCall {
    pub(crate) seq: u64,
    pub(crate) nr: u32,
    pub(crate) first_arg: u64,
    pub(crate) attempt: CallAttempt,
}

/// A work item for a shadow thread. `inputs` are the marshalled input buffers of a call. The `nr` of an exit is that of
/// `exit` or `exit_group`. `RobustList` applies the latest head that the thread has received.
/// `ChangesOfLeader` applies the changes to descriptors that are queued for a blocked leader.
#[derive(Debug)]
pub(crate) enum Work {
    Call { seq: u64, request: Request, inputs: Bytes, attempt: CallAttempt },
    MapFile { seq: u64, args: [u64; 6] },
    Unmap { seq: u64, range: Range<u64> },
    Clone { seq: u64, flags: u64, exit_signal: u32 },
    Exec { seq: u64, request: Request, inputs: Bytes },
    RemoteAccess { seq: u64, access: Box<RemoteAccess> },
    RobustList,
    DescriptorChange(DescriptorChange),
    LocalOpen(LocalOpen, HeldDescriptor),
    ChangesOfLeader,
    ReleasePins,
    Write(WriteBatch, Bytes),
    SignalMask(u64),
    SignalAction(i32, SignalAction),
    Exit { nr: i64, status: i32 },
    ProcessKilled(i32),
}

impl Work {
    /// Returns the name of this work item for logs. It omits the call's data, which must not be logged.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Work::Call { request, .. } | Work::Exec { request, .. } => crate::syscall::name(request.nr),
            Work::MapFile { .. } => "mmap",
            Work::Unmap { .. } => "munmap",
            Work::Clone { .. } => "clone",
            Work::RemoteAccess { .. } => "remote access",
            Work::RobustList => "robust list update",
            Work::DescriptorChange(_) | Work::ChangesOfLeader | Work::ReleasePins => "descriptor change",
            Work::LocalOpen(..) => "new descriptor",
            Work::Write(..) => "batch of writes",
            Work::SignalMask(_) => "signal mask update",
            Work::SignalAction(..) => "signal action update",
            Work::Exit { .. } | Work::ProcessKilled(_) => "exit",
        }
    }

    /// Returns the system call that this work item executes, or `None` if it is not a system call that needs a reply.
    pub(crate) fn as_call(&self) -> Option<QueuedCall> {
        let (seq, nr, first_arg, attempt) = match self {
            Work::Call { seq, request, attempt, .. } => (seq, request.nr, request.args[0], *attempt),
            Work::Exec { seq, request, .. } => (seq, request.nr, request.args[0], CallAttempt::First),
            Work::MapFile { seq, args } => (seq, MMAP_NR, args[0], CallAttempt::First),
            Work::Unmap { seq, range } => (seq, MUNMAP_NR, range.start, CallAttempt::First),
            Work::Clone { seq, flags, .. } => (seq, CLONE_NR, *flags, CallAttempt::First),
            _ => return None,
        };
        Some(QueuedCall { seq: *seq, nr, first_arg, attempt })
    }

    /// Returns whether `later` supersedes this item, provided that no barrier is queued between them.
    pub(crate) fn is_replaced_by(&self, later: &Work) -> bool {
        match (self, later) {
            (Work::SignalMask(_), Work::SignalMask(_))
            | (Work::RobustList, Work::RobustList)
            | (Work::ChangesOfLeader, Work::ChangesOfLeader) => true,
            (Work::SignalAction(signal, _), Work::SignalAction(other, _)) => signal == other,
            (
                Work::DescriptorChange(DescriptorChange::Seek(fd, _)),
                Work::DescriptorChange(DescriptorChange::Seek(other, _)),
            ) => fd == other,
            _ => false,
        }
    }

    /// Returns the sequence number of a system call or remote access.
    pub(crate) fn seq(&self) -> Option<u64> {
        match self {
            Work::RemoteAccess { seq, .. } => Some(*seq),
            _ => self.as_call().map(|call| call.seq),
        }
    }

    /// Returns whether a migration waits for this work, so that a job control stop must not hold it up.
    pub(crate) fn delays_migration(&self) -> bool {
        self.is_write() || self.as_call().is_some_and(|call| changes_both_nodes(call.nr))
    }

    pub(crate) fn is_write(&self) -> bool {
        matches!(self, Work::Write(..))
    }

    pub(crate) fn changes_descriptors(&self) -> bool {
        matches!(self, Work::DescriptorChange(_) | Work::LocalOpen(..))
    }

    /// Returns whether a later update must not replace one that precedes this item. An unblocked signal can kill the
    /// process before a write, and an offset may belong to an earlier descriptor with the same number.
    pub(crate) fn is_barrier(&self) -> bool {
        let is_seek = matches!(self, Work::DescriptorChange(DescriptorChange::Seek(..)));
        self.is_call() || self.is_write() || self.changes_descriptors() && !is_seek
    }

    /// Returns whether this work item needs a reply. Such items are rejected while the family comes home; the
    /// others mirror changes that the body has already made.
    pub(crate) fn is_call(&self) -> bool {
        self.seq().is_some()
    }
}

fn changes_both_nodes(nr: u32) -> bool {
    matches!(nr, MMAP_NR | MUNMAP_NR | CLONE_NR) || is_exec(nr)
}

fn is_exec(nr: u32) -> bool {
    matches!(nr.into(), libc::SYS_execve | libc::SYS_execveat)
}

/// The x86-64 numbers of the system calls that have work items of their own, as the `u32` that the protocol uses.
pub(crate) const MMAP_NR: u32 = 9;
pub(crate) const MUNMAP_NR: u32 = 11;
pub(crate) const CLONE_NR: u32 = 56;

/// The bit that `MAP_SHARED` and `MAP_SHARED_VALIDATE` have in common.
pub(crate) const MAP_SHARED: u64 = 1;
pub(crate) const MAP_ANONYMOUS: u64 = libc::MAP_ANONYMOUS as u64;
