//! What a body thread and its shadow thread say to each other, each pair on one ordered stream.
//!
//! ```text
//! guest                                   home
//!   Attach(pid, tid, epoch)  ───────────▶
//!   Mask, Action (no answer) ───────────▶  mirrored before whatever follows
//!   Call(seq) + image        ───────────▶  executed once
//!                            ◀───────────  Signal (if one interrupted it)
//!                            ◀───────────  Return(seq) + outputs
//!   Exit                     ───────────▶  the shadow thread ends
//! ```
//! A thread has at most one call outstanding, numbered by `seq`; a repeated number is answered from the last reply.

use std::collections::BTreeMap;

use migration::sys::ptrace::RESTART_ALWAYS;
use migration::travel::image::SignalAction;
use migration::travel::pages::{PAGE, PAGE_BYTES};
use serde::{Deserialize, Serialize};
use transport::Epoch;

use crate::proc_files::counters::Counters;
use crate::syscall::marshal::Request;
use crate::ways::protocol::WayId;

/// From a body thread to its shadow thread.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromBody {
    /// The stream's first message: whose it is, and since which residence.
    Attach {
        /// The process.
        pid: u32,
        /// The thread.
        tid: u32,
        /// The residence.
        epoch: Epoch,
    },
    /// Execute a call; its image is the frame's tail.
    Call {
        /// The thread's number for it.
        seq: u64,
        /// The call.
        request: Request,
        /// Whether the thread was in it before.
        issue: Issue,
    },
    /// Map a file at the address that the body has already taken.
    MapFile {
        /// The thread's number for it.
        seq: u64,
        /// `mmap`'s arguments, with the address and `MAP_FIXED`.
        args: [u64; 6],
    },
    /// Make a thread or a process on home's side.
    Birth {
        /// The thread's number for it.
        seq: u64,
        /// `CLONE_*`, without the exit signal.
        flags: u64,
        /// The signal that the parent gets at the child's end.
        exit_signal: u32,
    },
    /// Replace the program; `execve`'s strings are the frame's tail.
    Exec {
        /// The thread's number for it.
        seq: u64,
        /// The call.
        request: Request,
    },
    /// Every signal up to this number is in the thread's queue.
    Heard(u64),
    /// The thread's signal mask from now on.
    Mask(u64),
    /// A signal's action from now on.
    Action(i32, SignalAction),
    /// The thread has ended.
    ThreadExit(i32),
    /// The process ends with this status.
    ProcessExit(i32),
    /// The body was killed by this signal at the guest (a fault).
    ProcessKilled(i32),
    /// A signal is about to interrupt the call of this number, which was under way at a move: it ends now, and its
    /// `Return` says how. A handler makes calls of its own, which must not be taken for it.
    Settle {
        /// The thread's number for it.
        seq: u64,
    },
    /// The next call may open a list of the mappings of this process; the body's is the frame's tail. For homes whose facts name
    /// supplements.
    Mappings(u32),
    /// The call of this number is to wait no longer; unlike `Settle`, this repeats no answer. For homes whose facts name ways.
    Interrupt {
        /// The thread's number for it.
        seq: u64,
    },
    /// Unmap files or shared memory that the body no longer has. For homes that name the capability.
    Unmap {
        /// The thread's number for it.
        seq: u64,
        /// First byte.
        start: u64,
        /// One past the last byte.
        end: u64,
    },
}

impl FromBody {
    /// The number of what is to be executed once, however often it is heard of.
    #[must_use]
    pub fn call(&self) -> Option<u64> {
        match self {
            FromBody::Call { seq, .. }
            | FromBody::MapFile { seq, .. }
            | FromBody::Unmap { seq, .. }
            | FromBody::Birth { seq, .. }
            | FromBody::Exec { seq, .. } => Some(*seq),
            FromBody::Attach { .. }
            | FromBody::Heard(_)
            | FromBody::Mappings(_)
            | FromBody::Mask(_)
            | FromBody::Action(..)
            | FromBody::ThreadExit(_)
            | FromBody::ProcessExit(_)
            | FromBody::ProcessKilled(_)
            | FromBody::Settle { .. }
            | FromBody::Interrupt { .. } => None,
        }
    }
}

/// How a call comes to be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Issue {
    /// By the program.
    First,
    /// Once more, because a move has interrupted it: natively it would have gone on all the time.
    Again,
    /// As `Again`; the rest of its timeout is in the shadow thread's restart block.
    Resumed,
}

/// From a shadow thread to its body thread.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToBody {
    /// The end of a call; its outputs are the frame's tail.
    Return {
        /// Of the call.
        seq: u64,
        /// The kernel's raw result: a restart code (-512..-516) only behind a `Signal`.
        result: i64,
        /// What the call's descriptor is, for calls that go on in pieces.
        file: FileClass,
    },
    /// A signal that the program has a handler for. It is told again until it was heard.
    Signal {
        /// Counts the signals of this thread, from 1.
        number: u64,
        /// A `siginfo_t`.
        info: Vec<u8>,
    },
    /// The process was stopped by job control.
    Stop,
    /// It goes on.
    Continue,
    /// Only the program itself can make this call, at home. For guests whose facts say that they share memory.
    ComeHome {
        /// Of the call.
        seq: u64,
    },
    /// This way is being folded for something that the next message may tell of. Home's order comes on another stream, maybe later.
    Fold(WayId),
    /// The next message gives the process another descriptor of this way's pipe, which it must not use before the way is folded.
    Reopened(WayId),
}

impl ToBody {
    /// The same for a guest that knows no supplements. It may ask for an answer that was meant for the guest before it.
    #[must_use]
    pub fn for_earlier_version(self) -> ToBody {
        match self {
            ToBody::ComeHome { seq } => {
                ToBody::Return { seq, result: RESTART_ALWAYS, file: FileClass::Other }
            }
            ToBody::Return { seq, result, file: FileClass::Counters(..) } => {
                ToBody::Return { seq, result, file: FileClass::Other }
            }
            message => message,
        }
    }
}

/// What a descriptor is, as far as the guest cares.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileClass {
    /// A regular file, a block device, or a device that never lets its reader wait.
    Regular,
    /// A stream socket.
    Stream,
    /// Anything else.
    #[default]
    Other,
    /// A file that counts for this process of the family. For guests whose facts name supplements.
    Counters(u32, Counters),
}

/// What home has mapped, if it is memory that the family's processes can share: the tail of the answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedPart {
    /// Its number ([`migration::travel::shared`]).
    pub memory: u64,
    /// Where in it the mapping begins.
    pub offset: u64,
    /// The mapping is writable, or `mprotect` can make it so. False only for guests that name the capability.
    pub writes: bool,
    /// Its size.
    pub bytes: u64,
    /// Pages that were written before it was shared, by their offset.
    pub content: BTreeMap<u64, Vec<u8>>,
}

impl SharedPart {
    /// As bytes.
    #[must_use]
    pub fn tell(&self) -> Vec<u8> {
        let offset = if self.writes { self.offset } else { self.offset | READ_ONLY };
        let mut tail = [self.memory, offset, self.bytes].map(u64::to_le_bytes).concat();
        for (at, page) in &self.content {
            tail.extend(at.to_le_bytes());
            tail.extend(page);
        }
        tail
    }

    /// From bytes, if they are such a part.
    #[must_use]
    pub fn told(tail: &[u8]) -> Option<SharedPart> {
        let word = |at: usize| Some(u64::from_le_bytes(*tail.get(at..)?.first_chunk()?));
        let (memory, offset, bytes) = (word(0)?, word(8)?, word(16)?);
        let (offset, writes) = (offset & !READ_ONLY, offset & READ_ONLY == 0);
        let pages = tail[24..].chunks(8 + PAGE_BYTES).map(|page| {
            let (at, content) = page.split_first_chunk()?;
            (content.len() == PAGE_BYTES).then(|| (u64::from_le_bytes(*at), content.to_vec()))
        });
        let content: BTreeMap<u64, Vec<u8>> = pages.collect::<Option<_>>()?;
        let is_inside = content.keys().all(|at| at.is_multiple_of(PAGE) && *at < bytes);
        is_inside.then_some(SharedPart { memory, offset, writes, bytes, content })
    }
}

/// Set in the offset of a [`SharedPart`] on the wire, which is a multiple of the page size.
const READ_ONLY: u64 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_told_from_no_part() {
        let mut part =
            SharedPart { memory: 7, offset: 4096, writes: true, bytes: 1 << 40, content: BTreeMap::new() };
        assert_eq!(SharedPart::told(&part.tell()), Some(part.clone()));
        assert_eq!(part.tell()[8..16], 4096_u64.to_le_bytes(), "as earlier versions read it");
        part.writes = false;
        part.content.insert(8192, vec![3; PAGE_BYTES]);
        assert_eq!(SharedPart::told(&part.tell()), Some(part.clone()));
        assert_eq!((SharedPart::told(&[]), SharedPart::told(&part.tell()[1..])), (None, None));
        part.bytes = 8192;
        assert_eq!(SharedPart::told(&part.tell()), None, "a page behind its end");
    }
}
