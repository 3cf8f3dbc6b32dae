//! Computes the length of a buffer, and the part of it that one piece of a split call transfers.

use super::PAYLOAD_BYTES;
use super::gather::{Gather, GatherError};
use super::memory::{Memory, read_u32};
use super::split::{self, Split};
use crate::syscall::vocabulary::Len;

impl<M: Memory> Gather<'_, M> {
    /// Returns how many bytes of argument `i` earlier pieces transferred, and how many the kernel accesses now.
    pub(super) fn length(&mut self, i: usize, len: Len) -> Result<(u64, usize), GatherError> {
        let bytes = match len {
            Len::Bytes(bytes) => u64::from(bytes),
            Len::Arg(count) => {
                let requested = self.original_args[count];
                let window = self.window(requested).unwrap_or(Window { skip: 0, len: requested });
                if window.len > u64::from(PAYLOAD_BYTES) {
                    return Err(GatherError::TooLarge);
                }
                self.args[count] = window.len;
                return Ok((window.skip, to_usize(window.len)?));
            }
            Len::Items(count, size) => self.count(count)? * u64::from(size),
            Len::UpTo(count) => self.count(count)?.min(PAYLOAD_BYTES.into()),
            Len::CpuSet(count) => (self.original_args[count] & u64::from(u32::MAX)).min(CPUS_MAX / 8),
            Len::Bits(count) => {
                let bits = self.count(count)?.min(FDS_MAX);
                self.args[count] = bits;
                bits.div_ceil(64) * 8
            }
            Len::MsgBuf(count) => {
                let text_len = i64::try_from(self.original_args[count]).map_err(|_| GatherError::Invalid)?;
                u64::from(LONG_BYTES) + text_len.unsigned_abs()
            }
            Len::Handle => {
                u64::from(LONG_BYTES) + u64::from(read_u32(self.memory, self.pointer(i))?.min(HANDLE_BYTES))
            }
            Len::SchedAttr => {
                read_u32(self.memory, self.pointer(i))?.clamp(SCHED_ATTR_BYTES.0, SCHED_ATTR_BYTES.1).into()
            }
            Len::MountId(flags) => 4 << (self.original_args[flags] & 1),
            Len::BytesUnless(bytes, arg, value) => {
                if self.original_args[arg] & u64::from(u32::MAX) == u64::from(value) {
                    0
                } else {
                    u64::from(bytes)
                }
            }
            Len::Deref(_) => return Err(GatherError::NotForwarded),
        };
        if bytes > u64::from(PAYLOAD_BYTES) { Err(GatherError::TooMany) } else { Ok((0, to_usize(bytes)?)) }
    }

    /// Returns the part of the `requested` bytes that this piece transfers, or `None` if the call cannot be split.
    pub(super) fn window(&mut self, requested: u64) -> Option<Window> {
        let (kind, position) = split::rule(self.nr, self.original_args)?;
        let total = requested.min(split::TRANSFER_MAX);
        let from = self.from.min(total);
        let piece = (total - from).min(u64::from(PAYLOAD_BYTES));
        if piece < total {
            self.split = Some(Split { total, from, piece, kind });
        }
        if let Some(position) = position {
            self.args[position] = split::position(self.original_args[position], from);
        }
        Some(Window { skip: from, len: piece })
    }
}

/// The part of a buffer that one piece transfers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) skip: u64,
    pub(super) len: u64,
}

pub(super) fn to_usize(bytes: u64) -> Result<usize, GatherError> {
    usize::try_from(bytes).map_err(|_| GatherError::TooLarge)
}

/// The largest number of CPUs that the kernel can be configured for.
const CPUS_MAX: u64 = 8192;

/// Maximum size of the opaque part of a file handle (the kernel's `MAX_HANDLE_SZ`).
const HANDLE_BYTES: u32 = 128;

/// Minimum and maximum number of bytes that the kernel reads from a `struct sched_attr`.
const SCHED_ATTR_BYTES: (u32, u32) = (48, 4096);

/// The largest `nfds` for which the three sets of a `select` fit in a slot.
const FDS_MAX: u64 = 512 * 1024;

pub(super) const LONG_BYTES: u32 = 8;
