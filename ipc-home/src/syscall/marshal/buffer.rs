//! Marshals buffer arguments: which bytes are sent home, and which are sent back.

use machine::remote_addr::RemoteAddr;

use super::PAYLOAD_BYTES;
use super::gather::{ArgGatherer, GatherError};
use super::inaccessible::{
    PayloadAccess, invalid_address, is_beyond_user_space, read_accessible, vectored_equivalent,
};
use super::layout::{SlotPosition, narrow_len};
use super::length::{LONG_BYTES, PieceRange};
use super::memory::{MemFault, Memory, read_bytes, read_pointer, read_u64};
use super::padding::RecordKind;
use super::request::{LENGTH_IS_RESULT, OutputCondition, OutputLength, PointerSite, RestartBuffer};
use super::split::PiecewiseKind;
use super::vector::{self, Segment};
use crate::syscall::at_home::{Repeatability, call_properties};
use crate::syscall::timeouts;
use crate::syscall::vocabulary::Len;

impl<M: Memory> ArgGatherer<'_, M> {
    /// Marshals a buffer that the kernel reads.
    pub(super) fn gather_input(&mut self, i: usize, addr: RemoteAddr, len: Len) -> Result<(), GatherError> {
        let from = self.accessed_range(i, len)?;
        let (payload, usable) = self.append_segments(&[from])?;
        let part = PayloadAccess::from_segments(&[from], usable);
        match len {
            Len::Arg(count) if self.exceeds_user_space(addr, count) => {
                self.args[i] = invalid_address(addr, self.original_args[count])
            }
            Len::Arg(count) if self.forward_accessible_prefix(i, count, payload, part)? => {}
            Len::Arg(count) if part.inaccessible.is_some() => {
                let part = self.end_pieces_at_fault(part);
                self.args[count] = part.accessible_len + part.inaccessible.map_or(0, |broken| broken.len);
                self.args[i] = invalid_address(addr, 1);
            }
            Len::AtMostArg(count) | Len::CpuSet(count) if usable > 0 => {
                self.args[count] = usable;
                self.point_arg_at(i, payload);
            }
            _ if part.inaccessible.is_some() => self.args[i] = invalid_address(addr, 1),
            _ => self.point_arg_at(i, payload),
        }
        Ok(())
    }

    /// Reserves space for a buffer that the kernel writes.
    pub(super) fn gather_output(&mut self, i: usize, addr: RemoteAddr, len: Len) -> Result<(), GatherError> {
        let (to, filled) = match len {
            Len::Arg(count) if self.exceeds_user_space(addr, count) => {
                self.args[i] = invalid_address(addr, self.original_args[count]);
                return Ok(());
            }
            Len::Arg(count) => {
                let requested = self.original_args[count];
                let truncated = PieceRange { offset: 0, len: requested.min(u64::from(PAYLOAD_BYTES)) };
                let piece = match self.select_piece_range(requested) {
                    Some(piece) => piece,
                    None if self.earlier_piece_bytes > 0 => {
                        self.select_remainder(truncated.len, PiecewiseKind::Read)
                    }
                    None => truncated,
                };
                self.args[count] = piece.len;
                (Segment { addr: addr.wrapping_add(piece.offset), len: piece.len }, LENGTH_IS_RESULT)
            }
            Len::Items(count, size) => {
                let wanted = self.count_arg(count)?;
                if size == EPOLL_EVENT_BYTES && wanted > u64::from(i32::MAX.unsigned_abs() / size) {
                    return Err(GatherError::BadLength);
                }
                let fitting = wanted.min(u64::from(PAYLOAD_BYTES / size));
                self.args[count] = fitting;
                let len = fitting * u64::from(size);
                (Segment { addr, len }, OutputLength::FromResult { unit: size, plus: 0 })
            }
            Len::MsgBuf(count) => {
                let text_len =
                    i64::try_from(self.original_args[count]).map_err(|_| GatherError::BadLength)?;
                let fitting = text_len.unsigned_abs().min(u64::from(PAYLOAD_BYTES - LONG_BYTES));
                self.args[count] = fitting;
                let len = u64::from(LONG_BYTES) + fitting;
                (Segment { addr, len }, OutputLength::FromResult { unit: 1, plus: LONG_BYTES })
            }
            _ => (self.accessed_range(i, len)?, OutputLength::Whole),
        };
        let writable = self.writable_len(&[to])?;
        // A partial write is visible even if the call fails, which is acceptable only for calls without other side
        // effects.
        let needs_all = filled == OutputLength::Whole
            && call_properties(self.nr).is_none_or(|call| call.repeatability == Repeatability::Once);
        if to.len > 0 && (writable == 0 || needs_all && writable < to.len) {
            self.args[i] = invalid_address(addr, 1);
            return Ok(());
        }
        let part = PayloadAccess::from_segments(&[to], writable);
        if let Len::Arg(count) = len
            && vectored_equivalent(self.nr).is_some()
            && part.inaccessible.is_some()
        {
            let position = self.reserve_payload(vec![to], writable)?;
            return self.forward_accessible_prefix(i, count, position, part).map(drop);
        }
        let nr = i64::from(self.nr);
        let (position, destination) =
            self.reserve_receive_buffer(vec![to], filled, OutputCondition::Success)?;
        destination.record_kind = match nr {
            libc::SYS_getdents => Some(RecordKind::Dirent),
            libc::SYS_getdents64 => Some(RecordKind::Dirent64),
            _ => None,
        };
        self.point_arg_at(i, position);
        Ok(())
    }

    /// Marshals a buffer that the kernel reads and may write.
    pub(super) fn gather_in_out(
        &mut self,
        i: usize,
        addr: RemoteAddr,
        len: Len,
        when: OutputCondition,
    ) -> Result<(), GatherError> {
        let mut bytes: usize = narrow_len(self.accessed_range(i, len)?.len)?;
        if let Len::FdSetBits(count) = len {
            // The kernel reads only as many bits as the process's descriptor table has entries, which may be far fewer.
            let usable = read_accessible(self.memory, addr, &mut vec![0; bytes])?;
            if usable < bytes.min(WORD_BYTES) {
                return Err(MemFault { addr }.into());
            }
            let writable = self.writable_len(&[Segment { addr, len: usable as u64 }])?;
            let read_write_bytes = if writable < WORD_BYTES as u64 { usable } else { narrow_len(writable)? };
            bytes = read_write_bytes / WORD_BYTES * WORD_BYTES;
            self.args[count] = self.args[count].min(bytes as u64 * 8);
        }
        let to = Segment { addr, len: bytes as u64 };
        // `poll` writes its events back even if a signal interrupts it.
        let is_written = when == OutputCondition::Always || matches!(len, Len::Items(..));
        if is_beyond_user_space(addr, to.len) || is_written && self.writable_len(&[to])? < to.len {
            return Err(MemFault { addr }.into());
        }
        let offset = self.append_arg(i, &read_bytes(self.memory, addr, bytes)?)?;
        self.layout.copy_back(offset, addr, to.len, when);
        let nr = self.nr.into();
        let has_timeout =
            timeouts::restart_needs_memory(nr) && timeouts::timeout_ms(nr, self.original_args).is_some();
        if has_timeout && bytes > 0 && bytes <= RESTART_BUFFER_BYTES_MAX {
            self.set_restart_buffer(i, addr, SlotPosition::Input(offset), bytes);
        }
        Ok(())
    }

    /// Makes the buffer at `position` also appear at the program's own address while the system call runs at home.
    fn set_restart_buffer(&mut self, i: usize, addr: RemoteAddr, position: SlotPosition, len: usize) {
        if let (Ok(arg), Ok(len)) = (u8::try_from(i), u32::try_from(len)) {
            self.layout.restart_buffer = Some((position, RestartBuffer { arg, addr, offset: 0, len }));
        }
    }

    /// Marshals a timeout that the kernel updates with the remaining time. The kernel ignores a fault while writing it
    /// back.
    pub(super) fn gather_timeout(&mut self, i: usize, addr: RemoteAddr) -> Result<(), GatherError> {
        let offset = self.append_arg(i, &read_bytes(self.memory, addr, TIMESPEC_BYTES)?)?;
        let destination = self.layout.copy_back(offset, addr, TIMESPEC_BYTES as u64, OutputCondition::Always);
        destination.ignores_faults = true;
        Ok(())
    }

    /// Reserves space for the remaining time of an interrupted sleep.
    pub(super) fn reserve_remaining_time(&mut self, i: usize, addr: RemoteAddr) -> Result<(), GatherError> {
        let to = vec![Segment { addr, len: TIMESPEC_BYTES as u64 }];
        if self.writable_len(&to)? == 0 {
            self.args[i] = invalid_address(addr, TIMESPEC_BYTES as u64);
            return Ok(());
        }
        let position = self.layout.reserve_output(to, OutputLength::Whole, OutputCondition::Interrupted)?.0;
        self.point_arg_at(i, position);
        self.set_restart_buffer(i, addr, position, TIMESPEC_BYTES);
        Ok(())
    }

    /// Marshals an iovec array for sending or receiving.
    pub(super) fn gather_iovecs(
        &mut self,
        i: usize,
        addr: RemoteAddr,
        count: usize,
        sends: bool,
    ) -> Result<(), GatherError> {
        let segments = vector::read(self.memory, addr, self.original_args[count] & u64::from(u32::MAX))?;
        let piece = self.select_piece_range(vector::total(&segments)).ok_or(GatherError::NotForwarded)?;
        let part = vector::slice(&segments, piece.offset, piece.len);
        let (payload, usable) = if sends {
            self.append_segments(&part)?
        } else {
            let writable = self.writable_len(&part)?;
            (self.reserve_payload(part.clone(), writable)?, writable)
        };
        let lengths: Vec<_> = part.iter().map(|segment| segment.len).collect();
        let part = self.end_pieces_at_fault(PayloadAccess::from_segments(&part, usable));
        let (entries, number) = self.append_iovecs(payload, &lengths, part)?;
        self.args[count] = if self.original_args[count] == 0 { 0 } else { number };
        self.point_arg_at(i, entries);
        Ok(())
    }

    /// Marshals the last argument of `pselect6`: a pointer to a signal set, and the set's size.
    pub(super) fn gather_pselect_sigmask(&mut self, i: usize, addr: RemoteAddr) -> Result<(), GatherError> {
        let (set, size) = (read_pointer(self.memory, addr)?, read_u64(self.memory, addr.wrapping_add(8))?);
        let mut pair = [0; 16];
        pair[8..].copy_from_slice(&size.to_le_bytes());
        let cell = self.append_arg(i, &pair)?;
        if !set.is_null() {
            let offset = self.layout.append_input(&read_bytes(self.memory, set, SIGSET_BYTES)?)?;
            self.layout.add_fixup(PointerSite::InputOffset(cell), SlotPosition::Input(offset));
        }
        Ok(())
    }
}

/// Size of the largest `poll` array (512 descriptors) that home copies to its original address in the program, where
/// the kernel rereads it when it restarts the call.
const RESTART_BUFFER_BYTES_MAX: usize = 4096;

const TIMESPEC_BYTES: usize = 16;
const SIGSET_BYTES: usize = 8;

/// Size of `struct epoll_event`. The kernel rejects arrays whose total size would overflow an `int`.
const EPOLL_EVENT_BYTES: u32 = 12;

const WORD_BYTES: usize = 8;
