//! Marshals scatter/gather buffers (`struct iovec`).
//!
//! At home the segments are concatenated into one buffer. The kernel still gets as many iovecs as the program passed,
//! because some files handle each one separately, plus one for any inaccessible remainder. The result is a byte count
//! either way.

use machine::remote_addr::RemoteAddr;
use syscalls::abi::IOVECS_MAX;

use super::gather::{ArgGatherer, GatherError};
use super::inaccessible::{PayloadAccess, invalid_address, is_beyond_user_space, read_accessible};
use super::layout::{SlotPosition, narrow_len};
use super::memory::{MemFault, Memory, read_bytes};
use super::request::{OutputCondition, OutputLength, PointerSite};
use super::scatter::OutputDestination;

/// A contiguous range of the body's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    /// Start address.
    pub(crate) addr: RemoteAddr,
    /// Length in bytes.
    pub(crate) len: u64,
}

/// Reads an array of `count` iovecs.
pub(crate) fn read(memory: &impl Memory, addr: RemoteAddr, count: u64) -> Result<Vec<Segment>, GatherError> {
    let segments = decode(memory, addr, count)?;
    // The kernel validates all entries before it transfers anything.
    match segments.iter().find(|segment| is_beyond_user_space(segment.addr, segment.len)) {
        Some(segment) => Err(MemFault { addr: segment.addr }.into()),
        None => Ok(segments),
    }
}

/// Like [`read`], but does not check the addresses of the segments.
pub(crate) fn decode(
    memory: &impl Memory,
    addr: RemoteAddr,
    count: u64,
) -> Result<Vec<Segment>, GatherError> {
    if count > IOVECS_MAX {
        return Err(GatherError::BadLength);
    }
    let count = usize::try_from(count).map_err(|_| GatherError::BadLength)?;
    let bytes = read_bytes(memory, addr, count * IOVEC_BYTES)?;
    let word = |bytes: &[u8], at| bytes[at..].first_chunk().map_or(0, |word| u64::from_le_bytes(*word));
    let segments: Vec<_> = bytes
        .chunks_exact(IOVEC_BYTES)
        .map(|iovec| Segment { addr: RemoteAddr::new(word(iovec, 0)), len: word(iovec, 8) })
        .collect();
    if segments.iter().any(|segment| i64::try_from(segment.len).is_err()) {
        return Err(GatherError::BadLength);
    }
    Ok(segments)
}

/// Returns the total length of the segments in bytes.
pub(crate) fn total(segments: &[Segment]) -> u64 {
    segments.iter().fold(0, |sum, segment| sum.saturating_add(segment.len))
}

/// Returns the segments that cover at most `take` bytes after the first `skip` bytes.
pub(crate) fn slice(segments: &[Segment], mut skip: u64, mut take: u64) -> Vec<Segment> {
    let mut part = Vec::new();
    for segment in segments {
        let skipped = skip.min(segment.len);
        let len = take.min(segment.len - skipped);
        if len > 0 {
            part.push(Segment { addr: segment.addr.wrapping_add(skipped), len });
        }
        skip -= skipped;
        take -= len;
    }
    part
}

impl<M: Memory> ArgGatherer<'_, M> {
    /// Appends the content of `segments` to the request's input, up to the first unreadable byte. Returns its position
    /// and the number of bytes copied.
    pub(super) fn append_segments(
        &mut self,
        segments: &[Segment],
    ) -> Result<(SlotPosition, u64), GatherError> {
        let len: usize = narrow_len(total(segments))?;
        if len > super::SLOT_BYTES as usize {
            return Err(GatherError::TooLarge);
        }
        let memory = self.memory;
        let (offset, done) = self.layout.fill_input(len, |bytes| {
            let mut done = 0;
            for segment in segments {
                let count: usize = narrow_len(segment.len)?;
                let usable = read_accessible(memory, segment.addr, &mut bytes[done..done + count])?;
                done += usable;
                if usable < count {
                    break;
                }
            }
            Ok(done)
        })?;
        Ok((SlotPosition::Input(offset), done as u64))
    }

    /// Returns how many bytes of the segments are writable, up to the first that is not.
    pub(super) fn writable_len(&self, segments: &[Segment]) -> Result<u64, MemFault> {
        let mut sum = 0;
        for segment in segments.iter().filter(|segment| segment.len > 0) {
            let writable = self.memory.writable_len(segment.addr, segment.len)?;
            sum += writable;
            if writable < segment.len {
                break;
            }
        }
        Ok(sum)
    }

    /// Reserves space for received data. With MSG_TRUNC a TCP socket discards the bytes but still counts them (see
    /// tcp(7)), so the space is prefilled with the program's current buffer content.
    pub(super) fn reserve_receive_buffer(
        &mut self,
        segments: Vec<Segment>,
        filled: OutputLength,
        when: OutputCondition,
    ) -> Result<(SlotPosition, &mut OutputDestination), GatherError> {
        let flags = match i64::from(self.nr) {
            libc::SYS_recvmsg => self.original_args[2],
            libc::SYS_recvfrom | libc::SYS_recvmmsg => self.original_args[3],
            _ => 0,
        };
        if flags & libc::MSG_TRUNC as u64 != 0 {
            let checkpoint = self.layout.checkpoint();
            let (position, usable) = self.append_segments(&segments)?;
            if usable == total(&segments) {
                return Ok((position, self.layout.add_output(position, segments, filled, when)));
            }
            // The buffer is not fully readable, so it cannot be prefilled.
            self.layout.roll_back(checkpoint);
        }
        self.layout.reserve_output(segments, filled, when)
    }

    /// Appends the iovec array for home's kernel: one entry for each of `lengths`, plus one for any inaccessible
    /// remainder. Returns its position and the number of entries.
    pub(super) fn append_iovecs(
        &mut self,
        payload: SlotPosition,
        lengths: &[u64],
        PayloadAccess { accessible_len: usable, inaccessible }: PayloadAccess,
    ) -> Result<(SlotPosition, u64), GatherError> {
        let mut entries = Vec::new();
        let mut starts = Vec::new();
        let mut start = 0;
        for length in lengths {
            let length = (*length).min(usable - start);
            entries.push([0, length]);
            starts.push(start);
            start += length;
        }
        entries.extend(inaccessible.map(|Segment { addr, len }| [invalid_address(addr, len), len]));
        let bytes: Vec<u8> = entries.as_flattened().iter().flat_map(|word| word.to_le_bytes()).collect();
        let offset = self.layout.append_input(&bytes)?;
        for (cell, start) in (offset..).step_by(IOVEC_BYTES).zip(starts) {
            self.layout.add_fixup(PointerSite::InputOffset(cell), payload.advanced_by(narrow_len(start)?));
        }
        Ok((SlotPosition::Input(offset), entries.len() as u64))
    }
}

const IOVEC_BYTES: usize = 16;
