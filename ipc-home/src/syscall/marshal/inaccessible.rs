//! Handles arguments that point to inaccessible memory.
//!
//! Only home's kernel knows whether the bad pointer matters: it may detect another error first, never access the
//! memory, or use only the accessible prefix. It is therefore given an address that is also invalid in the deputy, and
//! the call runs normally. Arguments that are too large for the slot are passed the same way, and the resulting
//! `EFAULT` is translated into the appropriate error.

use machine::remote_addr::RemoteAddr;
use syscalls::abi::USER_SPACE_END;

use super::gather::{ArgGatherer, GatherError};
use super::layout::SlotPosition;
use super::memory::{MemFault, Memory};
use super::request::{LENGTH_IS_RESULT, OutputCondition, OutputLength};
use super::split;
use super::vector::{self, Segment};
use crate::syscall::at_home::{IoChunking, call_properties};
use crate::syscall::vocabulary::{Route, Special};

/// Returns the invalid address to pass at home in place of an inaccessible range.
///
/// The kernel rejects addresses beyond user space up front, but unmapped addresses only when it accesses them. The
/// substitute preserves that difference.
pub(super) fn invalid_address(addr: RemoteAddr, len: u64) -> u64 {
    match addr.get() {
        0 => 0,
        _ if is_beyond_user_space(addr, len) => NON_USER_ADDR,
        _ => UNMAPPED_ADDR,
    }
}

/// Returns whether the range extends beyond the user address space.
pub(super) fn is_beyond_user_space(addr: RemoteAddr, len: u64) -> bool {
    addr.checked_add(len).is_none_or(|end| end.get() > USER_SPACE_END)
}

/// Returns whether `addr` is one of the substitutes from `invalid_address`, which no process can map.
pub(super) fn is_faulting_substitute(addr: RemoteAddr) -> bool {
    [NON_USER_ADDR, UNMAPPED_ADDR].contains(&addr.get())
}

impl<M: Memory> ArgGatherer<'_, M> {
    /// Replaces argument `i`, which could not be marshalled, with an invalid address, so that home's kernel decides
    /// which error the call gets.
    pub(super) fn make_argument_fault(
        &mut self,
        i: usize,
        class: Route,
        error: GatherError,
    ) -> Result<(), GatherError> {
        // `execve` fails here at once, because its reply is not scattered and so `EFAULT` could not be translated.
        let is_certain = matches!(error, GatherError::RefusedWithErrno(_) | GatherError::NotForwarded);
        if is_certain || self.memory.is_waiting_for_page() || class == Route::Special(Special::Exec) {
            return Err(error);
        }
        let addr = self.pointer_arg(i);
        self.args[i] = invalid_address(addr, 1);
        if self.memory.read(addr, &mut [0]).is_ok() {
            self.layout.override_efault(error.errno());
        }
        Ok(())
    }

    /// Returns whether the kernel will reject a transfer because its buffer extends beyond user space.
    pub(super) fn exceeds_user_space(&self, addr: RemoteAddr, count: usize) -> bool {
        let requested = self.original_args[count];
        match call_properties(self.nr).map(|call| call.chunking) {
            None | Some(IoChunking::Whole) => false,
            // For socket calls the kernel caps the length before it checks the range.
            Some(IoChunking::Sends | IoChunking::Receives) => {
                is_beyond_user_space(addr, requested.min(split::MAX_RW_COUNT))
            }
            Some(_) => is_beyond_user_space(addr, requested),
        }
    }

    /// Makes this request the last piece of a large read or write if its buffer is partly inaccessible, because the
    /// kernel must see its full length.
    pub(super) fn end_pieces_at_fault(&mut self, mut part: PayloadAccess) -> PayloadAccess {
        if let (Some(split), Some(inaccessible)) = (&mut self.split, &mut part.inaccessible) {
            let remainder = split.total_bytes - split.done_bytes - split.piece_bytes;
            split.piece_bytes += remainder;
            inaccessible.len += remainder;
        }
        part
    }

    /// Reserves space for a payload that the kernel writes. If the buffer is partly inaccessible, the whole accessible
    /// part is always sent back, because a call that faults may already have written to it.
    pub(super) fn reserve_payload(
        &mut self,
        to: Vec<Segment>,
        usable: u64,
    ) -> Result<SlotPosition, GatherError> {
        if usable == vector::total(&to) {
            return Ok(self.layout.reserve_output(to, LENGTH_IS_RESULT, OutputCondition::Success)?.0);
        }
        let to = vector::slice(&to, 0, usable);
        let (position, readable) = self.append_segments(&to)?;
        if let Some(first) = to.first().filter(|_| readable < usable) {
            // Another thread has changed the mapping since it was checked, or the kernel does not report guard pages.
            return Err(MemFault { addr: first.addr }.into());
        }
        self.layout.add_output(position, to, OutputLength::Whole, OutputCondition::Always);
        Ok(position)
    }

    /// Forwards a payload of which only a prefix is accessible, by switching to the vectored form of the call. Only
    /// iovecs can describe both parts to the kernel, which then transfers the prefix. Returns false if the call has no
    /// vectored form or the payload is not partial.
    pub(super) fn forward_accessible_prefix(
        &mut self,
        i: usize,
        count: usize,
        payload: SlotPosition,
        part: PayloadAccess,
    ) -> Result<bool, GatherError> {
        let is_partial = part.accessible_len > 0 && part.inaccessible.is_some();
        let Some(vectored) = vectored_equivalent(self.nr).filter(|_| is_partial) else { return Ok(false) };
        let part = self.end_pieces_at_fault(part);
        let (entries, number) = self.append_iovecs(payload, &[part.accessible_len], part)?;
        self.nr = u32::try_from(vectored).map_err(|_| GatherError::NotForwarded)?;
        self.args[count] = number;
        self.point_arg_at(i, entries);
        Ok(true)
    }
}

/// The length of a payload's accessible prefix, and the inaccessible remainder if there is one.
#[derive(Clone, Copy, Debug)]
pub(super) struct PayloadAccess {
    pub(super) accessible_len: u64,
    pub(super) inaccessible: Option<Segment>,
}

impl PayloadAccess {
    /// Splits `segments` after the first `usable` bytes.
    pub(super) fn from_segments(segments: &[Segment], usable: u64) -> PayloadAccess {
        let remainder = vector::slice(segments, usable, u64::MAX);
        let inaccessible =
            remainder.first().map(|first| Segment { addr: first.addr, len: vector::total(&remainder) });
        PayloadAccess { accessible_len: usable, inaccessible }
    }
}

/// Reads into `buf` up to the first inaccessible page, and returns the number of bytes read.
pub(super) fn read_accessible(
    memory: &impl Memory,
    addr: RemoteAddr,
    buf: &mut [u8],
) -> Result<usize, MemFault> {
    if buf.is_empty() || memory.read(addr, buf).is_ok() {
        return Ok(buf.len());
    }
    let mut done = 0;
    while done < buf.len() && !memory.is_waiting_for_page() {
        let Some(at) = addr.checked_add(done as u64) else { break };
        let in_page =
            usize::try_from(PAGE_BYTES - at.offset_in(PAGE_BYTES)).map_err(|_| MemFault { addr })?;
        let end = (done + in_page).min(buf.len());
        if memory.read(at, &mut buf[done..end]).is_err() {
            break;
        }
        done = end;
    }
    if memory.is_waiting_for_page() { Err(MemFault { addr }) } else { Ok(done) }
}

/// Returns the vectored equivalent of a call, such as `readv` for `read`.
pub(super) fn vectored_equivalent(nr: u32) -> Option<i64> {
    VECTORED_CALLS.iter().find(|(plain, _)| i64::from(nr) == *plain).map(|(_, vectored)| *vectored)
}

/// File I/O calls and their vectored equivalents. The extra high-offset argument of `preadv` and `pwritev` is ignored
/// on x86_64.
const VECTORED_CALLS: [(i64, i64); 4] = [
    (libc::SYS_read, libc::SYS_readv),
    (libc::SYS_write, libc::SYS_writev),
    (libc::SYS_pread64, libc::SYS_preadv),
    (libc::SYS_pwrite64, libc::SYS_pwritev),
];

const NON_USER_ADDR: u64 = 1 << 63;

/// An address below `vm.mmap_min_addr`, which is therefore never mapped.
const UNMAPPED_ADDR: u64 = 0x2000;
const PAGE_BYTES: u64 = 4096;
