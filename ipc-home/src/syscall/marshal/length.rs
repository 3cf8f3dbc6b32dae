//! Computes the length of a buffer, and the part of it that one piece of a split call transfers.

use syscalls::abi::low_u32;

use super::PAYLOAD_BYTES;
use super::gather::{ArgGatherer, GatherError};
use super::memory::{Memory, read_u32};
use super::split::{self, ChunkedIo, PiecewiseKind};
use super::vector::Segment;
use crate::syscall::vocabulary::Len;

impl<M: Memory> ArgGatherer<'_, M> {
    /// Returns the part of the buffer in argument `i` that the kernel accesses in this request.
    pub(super) fn accessed_range(&mut self, i: usize, len: Len) -> Result<Segment, GatherError> {
        let addr = self.pointer_arg(i);
        let bytes = match len {
            Len::Arg(count) => {
                let requested = self.original_args[count];
                let piece =
                    self.select_piece_range(requested).unwrap_or(PieceRange { offset: 0, len: requested });
                if piece.len > u64::from(PAYLOAD_BYTES) {
                    return Err(GatherError::TooLarge);
                }
                self.args[count] = piece.len;
                return Ok(Segment { addr: addr.wrapping_add(piece.offset), len: piece.len });
            }
            Len::Items(count, size) => self.count_arg(count)? * u64::from(size),
            Len::AtMostArg(count) => self.count_arg(count)?.min(PAYLOAD_BYTES.into()),
            Len::CpuSet(count) => (self.original_args[count] & u64::from(u32::MAX)).min(CPUS_MAX / 8),
            Len::FdSetBits(count) => {
                let bits = self.count_arg(count)?.min(SELECT_FDS_MAX);
                self.args[count] = bits;
                bits.div_ceil(64) * 8
            }
            Len::MsgBuf(count) => {
                let text_len =
                    i64::try_from(self.original_args[count]).map_err(|_| GatherError::BadLength)?;
                u64::from(LONG_BYTES) + text_len.unsigned_abs()
            }
            Len::FileHandle => (LONG_BYTES + read_u32(self.memory, addr)?.min(FILE_HANDLE_BYTES_MAX)).into(),
            Len::SchedAttr => {
                read_u32(self.memory, addr)?.clamp(SCHED_ATTR_SIZE_RANGE.0, SCHED_ATTR_SIZE_RANGE.1).into()
            }
            Len::MountId(flags) => 4 << (self.original_args[flags] & 1),
            Len::BytesUnlessArgIs(_, arg, value) if low_u32(self.original_args[arg]) == value => 0,
            Len::Bytes(bytes) | Len::BytesUnlessArgIs(bytes, ..) => bytes.into(),
            Len::PointedToBy(_) => return Err(GatherError::NotForwarded),
        };
        if bytes > PAYLOAD_BYTES.into() {
            Err(GatherError::TooManyItems)
        } else {
            Ok(Segment { addr, len: bytes })
        }
    }

    /// Returns the part of the `requested` bytes that this request transfers, and adjusts the file offset argument to
    /// it. Returns `None` if the system call cannot be split into pieces.
    pub(super) fn select_piece_range(&mut self, requested: u64) -> Option<PieceRange> {
        let (kind, offset_arg) = split::piecewise_rule(self.nr, self.original_args)?;
        let total = requested.min(split::MAX_RW_COUNT);
        let from = self.earlier_piece_bytes.min(total);
        let piece = (total - from).min(u64::from(PAYLOAD_BYTES));
        if piece < total {
            self.split = Some(ChunkedIo { total_bytes: total, done_bytes: from, piece_bytes: piece, kind });
        }
        // With the offset -1, `preadv2` uses the file's own offset, which advances automatically.
        if let Some(arg) = offset_arg.filter(|arg| self.original_args[*arg] != u64::MAX) {
            self.args[arg] = self.original_args[arg].wrapping_add(from);
        }
        Some(PieceRange { offset: from, len: piece })
    }

    /// Returns what is left of the `requested` bytes of a call that is never split for its size, but was cut short.
    pub(super) fn select_remainder(&mut self, requested: u64, kind: PiecewiseKind) -> PieceRange {
        let total_bytes = requested.min(split::MAX_RW_COUNT);
        let done_bytes = self.earlier_piece_bytes.min(total_bytes);
        let piece_bytes = total_bytes - done_bytes;
        self.split = Some(ChunkedIo { total_bytes, done_bytes, piece_bytes, kind });
        PieceRange { offset: done_bytes, len: piece_bytes }
    }
}

/// The part of a buffer that one piece of a large read or write transfers.
#[derive(Clone, Copy, Debug)]
pub(super) struct PieceRange {
    pub(super) offset: u64,
    pub(super) len: u64,
}

/// The largest number of CPUs that the kernel can be configured for.
const CPUS_MAX: u64 = 8192;

/// Maximum size of the opaque part of a file handle (the kernel's `MAX_HANDLE_SZ`).
const FILE_HANDLE_BYTES_MAX: u32 = 128;

/// Minimum and maximum number of bytes that the kernel reads from a `struct sched_attr`.
const SCHED_ATTR_SIZE_RANGE: (u32, u32) = (48, 4096);

/// The largest `nfds` for which the three sets of a `select` fit in an argument buffer.
const SELECT_FDS_MAX: u64 = 512 * 1024;

pub(super) const LONG_BYTES: u32 = 8;
