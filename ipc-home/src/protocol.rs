//! Messages between a body thread and its shadow thread. Each pair of threads has one ordered stream.
//!
//! ```text
//! guest                                   home
//! Attach(pid, tid, epoch)    ───────────▶
//! SignalMask, SignalAction   ───────────▶  no reply; applied before later messages
//! Call(seq) + image          ───────────▶  executed once
//!                            ◀───────────  Signal (if one interrupted it)
//!                            ◀───────────  Return(seq) + outputs
//! ThreadExit                 ───────────▶  the shadow thread exits
//! ```
//! A thread has at most one call outstanding, numbered by `seq`. If a number is repeated, home resends the last reply.

mod remote_access;
mod shared_mapping;

pub use migration::leave::robust_lists::RobustListHead;
pub use remote_access::{AccessOutcome, RemoteAccess};
pub use shared_mapping::SharedMapping;

use file_cache::{Chunk, DescriptorChange, DescriptorTable, LocalOpen, Snapshot, Want, WriteBatch};
use machine::pid::HomePid;
use migration::travel::image::SignalAction;
use serde::{Deserialize, Serialize};
use transport::Epoch;

use crate::channels::protocol::ChannelId;
use crate::proc_files::counters::ProcUsageFile;
use crate::store::ContentKey;
use crate::syscall::marshal::Request;

/// A message from a body thread to its shadow thread.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromBody {
    /// First message on a stream: identifies the thread and its epoch.
    AttachThread {
        /// Process ID.
        pid: HomePid,
        /// Thread ID.
        tid: HomePid,
        /// Epoch in which the stream was opened.
        epoch: Epoch,
    },
    /// Executes a system call. The frame's tail holds its input buffers.
    Call {
        /// Per-thread sequence number of the call.
        seq: u64,
        /// The marshalled system call.
        request: Request,
        /// Whether this is the first attempt or a retry after a migration.
        attempt: CallAttempt,
        /// The attachment that the result should have.
        wants: Option<Want>,
    },
    /// Maps a file at the address that the body has already reserved.
    MapFile {
        /// Per-thread sequence number of the call.
        seq: u64,
        /// `mmap`'s arguments, with the address and `MAP_FIXED`.
        args: [u64; 6],
    },
    /// Creates the matching thread or process at home.
    CloneTask {
        /// Per-thread sequence number of the call.
        seq: u64,
        /// `CLONE_*`, without the exit signal.
        flags: u64,
        /// Signal that the parent receives when the child exits.
        exit_signal: u32,
    },
    /// Executes a new program. The frame's tail holds the strings passed to `execve`.
    Exec {
        /// Per-thread sequence number of the call.
        seq: u64,
        /// The marshalled system call.
        request: Request,
    },
    /// Acknowledges that every signal up to this number has been queued for the body thread.
    SignalAck(u64),
    /// Sets the thread's signal mask.
    SignalMask(u64),
    /// Sets the action for a signal.
    SignalAction(i32, SignalAction),
    /// The thread has exited with this status.
    ThreadExit(i32),
    /// The process is exiting with this status.
    ProcessExit(i32),
    /// The body was killed by this signal at the guest (a fault).
    ProcessKilled(i32),
    /// Asks home to end a call that was in flight during a migration, because a signal is about to interrupt it. The
    /// call's `CallResult` gives the outcome. This keeps the signal handler's own calls from being mistaken for the pending
    /// one.
    FinishPendingCall {
        /// Per-thread sequence number of the call.
        seq: u64,
    },
    /// Announces that the next call may open this process's `maps` or `smaps`. The frame's tail holds the body's
    /// mappings.
    ProcMaps(HomePid),
    /// Interrupts a blocked call. Unlike `FinishPendingCall`, it never causes a reply to be resent.
    InterruptCall {
        /// Per-thread sequence number of the call.
        seq: u64,
    },
    /// Unmaps files or shared memory that the body has unmapped.
    Unmap {
        /// Per-thread sequence number of the call.
        seq: u64,
        /// Start address of the range.
        start: u64,
        /// End address of the range (exclusive).
        end: u64,
    },
    /// Executes instructions on shared memory that stays at home.
    RemoteAccess {
        /// Per-thread sequence number of the call.
        seq: u64,
        /// The instructions and registers.
        access: Box<RemoteAccess>,
    },
    /// Sets the head of the thread's robust futex list, so that home's kernel releases its locks in home-shared memory
    /// if it dies. There is no reply.
    RobustList(RobustListHead),
    /// Repeats a change that the guest has made to a descriptor. Only a leader sends it. There is no reply.
    DescriptorChange(DescriptorChange),
    /// Asks for [`ToBody::ChangesReceived`].
    ConfirmChanges,
    /// Reports that the guest has answered this many more of the family's calls from promises.
    CachedCalls(u64),
    /// Writes the frame's tail to a descriptor with a grant, and asks for [`ToBody::WriteConfirmed`].
    Write(WriteBatch),
    /// Asks for a [`ToBody::FileChunk`], and whether the file still has the key of its snapshot.
    ReadAhead(Chunk, Option<ContentKey>),
    /// Creates a descriptor that the guest has given out. Only a leader sends it. There is no reply.
    LocalOpen(LocalOpen),
    /// Asks for a [`ToBody::ContactRenewed`] with this number.
    RenewContact(u64),
}

impl FromBody {
    /// Returns the sequence number if this message is a call that must be executed only once, even if it is received
    /// again.
    #[must_use]
    pub fn call_seq(&self) -> Option<u64> {
        match self {
            FromBody::Call { seq, .. }
            | FromBody::MapFile { seq, .. }
            | FromBody::Unmap { seq, .. }
            | FromBody::CloneTask { seq, .. }
            | FromBody::RemoteAccess { seq, .. }
            | FromBody::Exec { seq, .. } => Some(*seq),
            FromBody::AttachThread { .. }
            | FromBody::SignalAck(_)
            | FromBody::ProcMaps(_)
            | FromBody::RobustList(_)
            | FromBody::DescriptorChange(_)
            | FromBody::ConfirmChanges
            | FromBody::CachedCalls(_)
            | FromBody::Write(_)
            | FromBody::ReadAhead(..)
            | FromBody::LocalOpen(_)
            | FromBody::RenewContact(_)
            | FromBody::SignalMask(_)
            | FromBody::SignalAction(..)
            | FromBody::ThreadExit(_)
            | FromBody::ProcessExit(_)
            | FromBody::ProcessKilled(_)
            | FromBody::FinishPendingCall { .. }
            | FromBody::InterruptCall { .. } => None,
        }
    }
}

/// Returns whether the reply to this call can bring a snapshot unasked. Others that open a file, such as
/// `pidfd_getfd`, can share an open file description.
pub(crate) fn is_plain_open(nr: u32) -> bool {
    matches!(i64::from(nr), libc::SYS_open | libc::SYS_openat)
}

/// Descriptions of a process's descriptors as of the end of a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachments {
    /// A snapshot of the file that the call has opened, read or truncated. With a key, its chunks may be taken from the page
    /// store.
    pub snapshot: Option<(Snapshot, Option<ContentKey>)>,
    /// The number of that file's first bytes that follow the call's outputs in the frame's tail.
    pub content_bytes: usize,
    /// The descriptor table.
    pub table: Option<DescriptorTable>,
}

/// Whether a call is new or is being reissued after a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallAttempt {
    /// A new call by the program.
    First,
    /// A retry of a call that a migration interrupted. Without the migration it would have kept running.
    Retry,
    /// A retry of a call that a migration interrupted, whose remaining timeout is in the shadow thread's restart block.
    RestartBlock,
}

/// A message from a shadow thread to its body thread.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToBody {
    /// The result of a call. The frame's tail holds its output buffers.
    CallResult {
        /// Sequence number of the call.
        seq: u64,
        /// The kernel's raw result. It is a restart code (-512..-516) only if a `Signal` precedes it.
        result: i64,
        /// Type of the call's file descriptor, which decides whether a large read or write continues with another
        /// piece.
        file: FileClass,
        /// A reply that is sent again has none, because they would be out of date.
        attachments: Option<Box<Attachments>>,
    },
    /// A signal for which the program has a handler. It is resent until the guest acknowledges it.
    Signal {
        /// Per-thread sequence number of the signal, starting at 1.
        number: u64,
        /// A `siginfo_t`.
        info: Vec<u8>,
    },
    /// The process was stopped by job control.
    Stop,
    /// The process was continued after a job-control stop.
    Continue,
    /// The call can only be made by the program itself at home, so the program must migrate back.
    ComeHome {
        /// Sequence number of the call.
        seq: u64,
        /// Whether the call maps shared memory that would stay at home if it were smaller.
        is_mapping_too_large: bool,
    },
    /// This direct channel is falling back, because of an event that the next message may reveal to the program. Home
    /// sends this notice ahead of it, because its fallback command uses another stream and may arrive later.
    FallBack(ChannelId),
    /// The next message gives the process a new descriptor for this channel's pipe. The process must not use it until
    /// the channel has fallen back.
    Reopened(ChannelId),
    /// The result of a [`FromBody::RemoteAccess`].
    AccessResult {
        /// Sequence number of the call.
        seq: u64,
        /// Whether the instructions were executed, and with which result.
        outcome: AccessOutcome,
    },
    /// The shadow thread has exited, and home's kernel has marked its robust locks. It is sent only if the last
    /// [`FromBody::RobustList`] was in use.
    LocksReleased,
    /// The guest must apply the [update](file_cache::Update) with this number before it answers another call.
    PromiseWithdrawn(u64),
    /// Home has queued all earlier changes to descriptors. It applies them before any later call of the process.
    ChangesReceived,
    /// Home has executed a [`FromBody::Write`].
    WriteConfirmed {
        /// Number of the batch.
        number: u64,
        /// Whether the guest may accept more writes to that descriptor.
        is_granted: bool,
    },
    /// The frame's tail holds this chunk, or nothing if home cannot read it without waiting. With a key, it may be stored.
    FileChunk(Chunk, Option<ContentKey>),
    /// The reply to a [`FromBody::RenewContact`]. Like any message, it follows the announcement of all due withdrawals.
    ContactRenewed(u64),
    /// The guest's copy of a mapped file may be out of date, and the next message could reveal that to the program. No
    /// thread of the family may execute its code at this guest any more.
    MappedFileChanged,
}

/// The type of a file descriptor, to the extent that the guest needs to know it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileClass {
    /// A regular file, a block device, or a device whose reads never block.
    Regular,
    /// A stream socket.
    StreamSocket,
    /// Any other type of file.
    #[default]
    Other,
    /// A `/proc` counter file of the family member with this PID.
    ProcUsage(HomePid, ProcUsageFile),
    /// Shared memory that stays at home, in the reply to [`FromBody::MapFile`].
    HomeShared,
    /// Any file on which a ptrace stop has cut the transfer short. The guest requests the remaining bytes.
    CutShort,
    /// Shared memory of the family, in the reply to [`FromBody::MapFile`]. The tail is a [`SharedMapping`].
    SharedMemory,
}
