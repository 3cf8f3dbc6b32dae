//! Splits calls whose payload is larger than a slot into pieces.
//!
//! A short count would be legal for most of these calls, but programs rely on complete transfers: on a blocking file,
//! `write` returns early only after a signal or an error.

use crate::protocol::FileClass;
use crate::syscall::at_home::{IoChunking, call_properties};
pub(super) use crate::syscall::transfers::MAX_RW_COUNT;
use crate::syscall::transfers::is_broken_connection;

/// The progress of a read or write that is forwarded in pieces, because it is too large for one request or was cut
/// short at home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkedIo {
    /// Bytes that the program asked for.
    pub total_bytes: u64,
    /// Bytes that earlier pieces transferred.
    pub done_bytes: u64,
    /// Size of this piece in bytes.
    pub piece_bytes: u64,
    /// Whether the system call reads, writes, sends or receives.
    pub kind: PiecewiseKind,
}

/// The kind of I/O of a system call that is forwarded in pieces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PiecewiseKind {
    /// `read` and its variants.
    Read,
    /// `write` and its variants.
    Write,
    /// `sendto` and `sendmsg`.
    Send,
    /// A receive with `MSG_WAITALL`.
    ReceiveAll,
}

/// What the guest does after one piece of a large read or write has completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterPiece {
    /// The call is finished, with this result.
    Done(i64),
    /// The call continues with the piece that starts at this byte offset.
    ContinueAt(u64),
}

impl ChunkedIo {
    /// Returns whether a large read or write is finished or continues, given the raw result of its current piece.
    ///
    /// A read continues only if the next piece cannot block, because a native read would have returned the available
    /// data.
    #[must_use]
    pub fn next_step(&self, result: i64, file: FileClass) -> AfterPiece {
        let Ok(moved) = u64::try_from(result) else {
            // As in the kernel, a partial transfer is reported instead of the error that ended it.
            let reported = if self.done_bytes == 0 || is_broken_connection(result) {
                result
            } else {
                bytes_to_result(self.done_bytes)
            };
            return AfterPiece::Done(reported);
        };
        let done = self.done_bytes.saturating_add(moved);
        let may_continue = match self.kind {
            PiecewiseKind::Read => file == FileClass::Regular,
            PiecewiseKind::Write => true,
            PiecewiseKind::Send | PiecewiseKind::ReceiveAll => file == FileClass::StreamSocket,
        };
        let is_unfinished = may_continue && moved == self.piece_bytes || file == FileClass::CutShort;
        if is_unfinished && done < self.total_bytes {
            AfterPiece::ContinueAt(done)
        } else {
            AfterPiece::Done(bytes_to_result(done))
        }
    }
}

/// Returns how a large read or write may be forwarded in pieces: the kind of I/O, and the index of its file offset
/// argument.
pub(super) fn piecewise_rule(nr: u32, args: &[u64; 6]) -> Option<(PiecewiseKind, Option<usize>)> {
    match call_properties(nr)?.chunking {
        IoChunking::Reads => Some((PiecewiseKind::Read, None)),
        IoChunking::ReadsAt(i) => Some((PiecewiseKind::Read, Some(i))),
        IoChunking::Writes => Some((PiecewiseKind::Write, None)),
        IoChunking::WritesAt(i) => Some((PiecewiseKind::Write, Some(i))),
        IoChunking::Sends => Some((PiecewiseKind::Send, None)),
        IoChunking::Receives if args[3] & MSG_WAITALL != 0 && args[3] & MSG_PEEK == 0 => {
            Some((PiecewiseKind::ReceiveAll, None))
        }
        IoChunking::Receives | IoChunking::Whole => None,
    }
}

fn bytes_to_result(bytes: u64) -> i64 {
    i64::try_from(bytes.min(MAX_RW_COUNT)).expect("a read or write is smaller than 2 GiB")
}

const MSG_PEEK: u64 = 0x2;
const MSG_WAITALL: u64 = 0x100;
