//! Marshals scatter/gather buffers (`struct iovec`).
//!
//! At home the segments are concatenated into one buffer. The kernel still gets as many iovecs as the program passed,
//! because some files handle each one separately, plus one for any inaccessible remainder. The result is a byte count
//! either way.

use machine::remote_addr::RemoteAddr;

use super::gather::{Gather, GatherError};
use super::layout::{Layout, SlotPosition};
use super::memory::{Fault, Memory, read_bytes};
use super::request::{OutputCondition, OutputLength, PointerSite};
use super::scatter::Sink;
use super::unusable::{PayloadAccess, invalid_address, is_beyond_user_space, read_usable};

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
    if count > IOVECS_MAX {
        return Err(GatherError::Invalid);
    }
    let count = usize::try_from(count).map_err(|_| GatherError::Invalid)?;
    let bytes = read_bytes(memory, addr, count * IOVEC_BYTES)?;
    let word = |bytes: &[u8], at| bytes[at..].first_chunk().map_or(0, |word| u64::from_le_bytes(*word));
    let segments: Vec<_> = bytes
        .chunks_exact(IOVEC_BYTES)
        .map(|iovec| Segment { addr: RemoteAddr::new(word(iovec, 0)), len: word(iovec, 8) })
        .collect();
    if segments.iter().any(|segment| i64::try_from(segment.len).is_err()) {
        return Err(GatherError::Invalid);
    }
    // The kernel validates all entries before it transfers anything.
    match segments.iter().find(|segment| is_beyond_user_space(segment.addr, segment.len)) {
        Some(segment) => Err(Fault { addr: segment.addr }.into()),
        None => Ok(segments),
    }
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

/// Copies the segments into the image, up to the first unreadable byte. Returns their position and the number of bytes
/// copied.
pub(super) fn put(
    layout: &mut Layout,
    memory: &impl Memory,
    segments: &[Segment],
) -> Result<(SlotPosition, u64), GatherError> {
    let len = usize::try_from(total(segments)).map_err(|_| GatherError::TooLarge)?;
    if len > super::SLOT_BYTES as usize {
        return Err(GatherError::TooLarge);
    }
    let mut bytes = vec![0; len];
    let mut done = 0;
    for segment in segments {
        let count = usize::try_from(segment.len).map_err(|_| GatherError::TooLarge)?;
        let usable = read_usable(memory, segment.addr, &mut bytes[done..done + count])?;
        done += usable;
        if usable < count {
            break;
        }
    }
    Ok((SlotPosition::Image(layout.put(&bytes[..done])?), done as u64))
}

/// Returns how many bytes of the segments are writable, up to the first that is not.
pub(super) fn writable_len(memory: &impl Memory, segments: &[Segment]) -> Result<u64, GatherError> {
    let mut sum = 0;
    for segment in segments {
        let writable = if segment.len == 0 { 0 } else { memory.writable_len(segment.addr, segment.len)? };
        sum += writable;
        if writable < segment.len {
            break;
        }
    }
    Ok(sum)
}

/// Reserves slot space for an output that is copied back into the segments.
pub(super) fn reserve(
    layout: &mut Layout,
    segments: Vec<Segment>,
    filled: OutputLength,
    when: OutputCondition,
) -> Result<(SlotPosition, &mut Sink), GatherError> {
    let len = u32::try_from(total(&segments)).map_err(|_| GatherError::TooLarge)?;
    let position = layout.reserve(len)?;
    Ok((position, layout.output(position, segments, filled, when)))
}

impl<M: Memory> Gather<'_, M> {
    /// Reserves space for received data. With MSG_TRUNC a TCP socket discards the bytes but still counts them (see
    /// tcp(7)), so the space is prefilled with the program's current buffer content.
    pub(super) fn reserve_receive_buffer(
        &mut self,
        segments: Vec<Segment>,
        filled: OutputLength,
        when: OutputCondition,
    ) -> Result<(SlotPosition, &mut Sink), GatherError> {
        let flags = match i64::from(self.nr) {
            libc::SYS_recvmsg => self.original_args[2],
            libc::SYS_recvfrom | libc::SYS_recvmmsg => self.original_args[3],
            _ => 0,
        };
        if flags & libc::MSG_TRUNC as u64 != 0 {
            let mark = self.layout.mark();
            let (position, usable) = put(&mut self.layout, self.memory, &segments)?;
            if usable == total(&segments) {
                return Ok((position, self.layout.output(position, segments, filled, when)));
            }
            // The buffer is not fully readable, so it cannot be prefilled.
            self.layout.roll_back(mark);
        }
        reserve(&mut self.layout, segments, filled, when)
    }
}

/// Appends the iovec array for home's kernel: one entry for each of `lengths`, plus one for any inaccessible remainder.
/// Returns its position and the number of entries.
pub(super) fn put_iovecs(
    layout: &mut Layout,
    payload: SlotPosition,
    lengths: &[u64],
    PayloadAccess { usable, inaccessible }: PayloadAccess,
) -> Result<(SlotPosition, u64), GatherError> {
    let mut entries = Vec::new();
    let mut starts = Vec::new();
    let mut start = 0;
    for length in lengths {
        let length = (*length).min(usable - start);
        entries.extend([0, length]);
        starts.push(start);
        start += length;
    }
    if let Some(Segment { addr, len }) = inaccessible {
        entries.extend([invalid_address(addr, len), len]);
    }
    let bytes: Vec<u8> = entries.iter().flat_map(|word| word.to_le_bytes()).collect();
    let offset = layout.put(&bytes)?;
    for (cell, start) in (offset..).step_by(IOVEC_BYTES).zip(starts) {
        let start = u32::try_from(start).map_err(|_| GatherError::TooLarge)?;
        layout.point(PointerSite::Cell(cell), payload.advanced_by(start));
    }
    Ok((SlotPosition::Image(offset), entries.len() as u64 / 2))
}

/// Maximum number of entries in an iovec array (the kernel's `UIO_MAXIOV`).
pub(super) const IOVECS_MAX: u64 = 1024;

const IOVEC_BYTES: usize = 16;
