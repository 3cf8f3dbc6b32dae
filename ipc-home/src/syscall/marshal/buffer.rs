//! Marshals buffer arguments: which bytes are sent home, and which are sent back.

use machine::remote_addr::RemoteAddr;

use super::PAYLOAD_BYTES;
use super::gather::{Gather, GatherError};
use super::layout::SlotPosition;
use super::length::{LONG_BYTES, Window, to_usize};
use super::memory::{Fault, Memory, read_bytes, read_pointer, read_u64};
use super::padding::RecordKind;
use super::request::{Anchor, OutputCondition, OutputLength, PointerSite};
use super::scatter::Sink;
use super::unusable::{PayloadAccess, invalid_address, is_beyond_user_space, read_usable, vectored};
use super::vector::{self, Segment};
use crate::syscall::at_home::{Repeat, at_home};
use crate::syscall::rest;
use crate::syscall::vocabulary::Len;

impl<M: Memory> Gather<'_, M> {
    /// Gathers a buffer that the kernel reads.
    pub(super) fn input(&mut self, i: usize, addr: RemoteAddr, len: Len) -> Result<(), GatherError> {
        let (skip, bytes) = self.length(i, len)?;
        let from = Segment { addr: addr.wrapping_add(skip), len: bytes as u64 };
        let (payload, usable) = vector::put(&mut self.layout, self.memory, &[from])?;
        let part = PayloadAccess::from_segments(&[from], usable);
        match len {
            Len::Arg(count) if self.exceeds_user_space(addr, count) => {
                self.args[i] = invalid_address(addr, self.original_args[count])
            }
            Len::Arg(count) if self.forward_partial(i, count, payload, part)? => {}
            Len::Arg(count) if part.inaccessible.is_some() => {
                let part = self.unsplit_if_partial(part);
                self.args[count] = part.usable + part.inaccessible.map_or(0, |broken| broken.len);
                self.args[i] = invalid_address(addr, 1);
            }
            Len::UpTo(count) | Len::CpuSet(count) if usable > 0 => {
                self.args[count] = usable;
                self.point(i, payload);
            }
            _ if part.inaccessible.is_some() => self.args[i] = invalid_address(addr, 1),
            _ => self.point(i, payload),
        }
        Ok(())
    }

    /// Reserves space for a buffer that the kernel writes.
    pub(super) fn output(&mut self, i: usize, addr: RemoteAddr, len: Len) -> Result<(), GatherError> {
        if let Len::Arg(count) = len
            && self.exceeds_user_space(addr, count)
        {
            self.args[i] = invalid_address(addr, self.original_args[count]);
            return Ok(());
        }
        let (to, filled) = match len {
            Len::Arg(count) => {
                let requested = self.original_args[count];
                let truncated = Window { skip: 0, len: requested.min(u64::from(PAYLOAD_BYTES)) };
                let window = self.window(requested).unwrap_or(truncated);
                self.args[count] = window.len;
                let to = Segment { addr: addr.wrapping_add(window.skip), len: window.len };
                (to, OutputLength::Result { unit: 1, plus: 0 })
            }
            Len::Items(count, size) => {
                let wanted = self.count(count)?;
                if size == EVENT_BYTES && wanted > u64::from(i32::MAX.unsigned_abs() / size) {
                    return Err(GatherError::Invalid);
                }
                let fitting = wanted.min(u64::from(PAYLOAD_BYTES / size));
                self.args[count] = fitting;
                (
                    Segment { addr, len: fitting * u64::from(size) },
                    OutputLength::Result { unit: size, plus: 0 },
                )
            }
            Len::MsgBuf(count) => {
                let text_len = i64::try_from(self.original_args[count]).map_err(|_| GatherError::Invalid)?;
                let fitting = text_len.unsigned_abs().min(u64::from(PAYLOAD_BYTES - LONG_BYTES));
                self.args[count] = fitting;
                (
                    Segment { addr, len: u64::from(LONG_BYTES) + fitting },
                    OutputLength::Result { unit: 1, plus: LONG_BYTES },
                )
            }
            Len::Bytes(_)
            | Len::UpTo(_)
            | Len::CpuSet(_)
            | Len::Bits(_)
            | Len::Handle
            | Len::SchedAttr
            | Len::MountId(_)
            | Len::BytesUnless(..)
            | Len::Deref(_) => {
                let (_, len) = self.length(i, len)?;
                (Segment { addr, len: len as u64 }, OutputLength::Whole)
            }
        };
        let writable = vector::writable_len(self.memory, &[to])?;
        // A partial write is visible even if the call fails, which is acceptable only for calls without other side
        // effects.
        let needs_all =
            filled == OutputLength::Whole && at_home(self.nr).is_none_or(|call| call.repeat == Repeat::Once);
        if to.len > 0 && (writable == 0 || needs_all && writable < to.len) {
            self.args[i] = invalid_address(addr, 1);
            return Ok(());
        }
        let part = PayloadAccess::from_segments(&[to], writable);
        if let Len::Arg(count) = len
            && vectored(self.nr).is_some()
            && part.inaccessible.is_some()
        {
            let position = self.reserve_payload(vec![to], writable)?;
            return self.forward_partial(i, count, position, part).map(drop);
        }
        let nr = i64::from(self.nr);
        let (position, sink) = self.reserve_receive_buffer(vec![to], filled, OutputCondition::Success)?;
        match nr {
            libc::SYS_getdents => sink.set_record_kind(RecordKind::Dirent),
            libc::SYS_getdents64 => sink.set_record_kind(RecordKind::Dirent64),
            _ => {}
        }
        self.point(i, position);
        Ok(())
    }

    /// Gathers a buffer that the kernel reads and may write.
    pub(super) fn in_out(
        &mut self,
        i: usize,
        addr: RemoteAddr,
        len: Len,
        when: OutputCondition,
    ) -> Result<(), GatherError> {
        let (_, mut bytes) = self.length(i, len)?;
        if let Len::Bits(count) = len {
            // The kernel reads only as many bits as the process's descriptor table has entries, which may be far fewer.
            let usable = read_usable(self.memory, addr, &mut vec![0; bytes])?;
            if usable < bytes.min(WORD_BYTES) {
                return Err(Fault { addr }.into());
            }
            let writable = vector::writable_len(self.memory, &[Segment { addr, len: usable as u64 }])?;
            let read_write_bytes = if writable < WORD_BYTES as u64 { usable } else { to_usize(writable)? };
            bytes = read_write_bytes / WORD_BYTES * WORD_BYTES;
            self.args[count] = self.args[count].min(bytes as u64 * 8);
        }
        let to = Segment { addr, len: bytes as u64 };
        // `poll` writes its events back even if a signal interrupts it.
        let is_written = when == OutputCondition::Always || matches!(len, Len::Items(..));
        if is_beyond_user_space(addr, to.len)
            || is_written && vector::writable_len(self.memory, &[to])? < to.len
        {
            return Err(Fault { addr }.into());
        }
        let len = bytes;
        let position = self.put_in_out(i, addr, len, when)?.0;
        let nr = self.nr.into();
        let has_timeout = rest::needs_memory(nr) && rest::timeout_ms(nr, self.original_args).is_some();
        if has_timeout && len > 0 && len <= ANCHOR_BYTES_MAX {
            self.anchor(i, addr, position, len);
        }
        Ok(())
    }

    fn anchor(&mut self, i: usize, addr: RemoteAddr, position: SlotPosition, len: usize) {
        if let (Ok(arg), Ok(len)) = (u8::try_from(i), u32::try_from(len)) {
            self.layout.anchor(position, Anchor { arg, addr, offset: 0, len });
        }
    }

    /// Gathers a timeout that the kernel updates with the remaining time. The kernel ignores a fault while writing it
    /// back.
    pub(super) fn timeout(&mut self, i: usize, addr: RemoteAddr) -> Result<(), GatherError> {
        self.put_in_out(i, addr, TIMESPEC_BYTES, OutputCondition::Always)?.1.ignore_faults();
        Ok(())
    }

    /// Reserves space for the remaining time of an interrupted sleep.
    pub(super) fn reserve_remaining_time(&mut self, i: usize, addr: RemoteAddr) -> Result<(), GatherError> {
        let to = vec![Segment { addr, len: TIMESPEC_BYTES as u64 }];
        if vector::writable_len(self.memory, &to)? == 0 {
            self.args[i] = invalid_address(addr, TIMESPEC_BYTES as u64);
            return Ok(());
        }
        let position =
            vector::reserve(&mut self.layout, to, OutputLength::Whole, OutputCondition::Interrupted)?.0;
        self.point(i, position);
        self.anchor(i, addr, position, TIMESPEC_BYTES);
        Ok(())
    }

    fn put_in_out(
        &mut self,
        i: usize,
        addr: RemoteAddr,
        len: usize,
        when: OutputCondition,
    ) -> Result<(SlotPosition, &mut Sink), GatherError> {
        let bytes = read_bytes(self.memory, addr, len)?;
        let position = self.put(i, &bytes)?;
        let to = vec![Segment { addr, len: len as u64 }];
        Ok((position, self.layout.output(position, to, OutputLength::Whole, when)))
    }

    /// Gathers an iovec array for sending or receiving.
    pub(super) fn vector(
        &mut self,
        i: usize,
        addr: RemoteAddr,
        count: usize,
        sends: bool,
    ) -> Result<(), GatherError> {
        let segments = vector::read(self.memory, addr, self.original_args[count] & u64::from(u32::MAX))?;
        let window = self.window(vector::total(&segments)).ok_or(GatherError::NotForwarded)?;
        let part = vector::slice(&segments, window.skip, window.len);
        let (payload, usable) = if sends {
            vector::put(&mut self.layout, self.memory, &part)?
        } else {
            let writable = vector::writable_len(self.memory, &part)?;
            (self.reserve_payload(part.clone(), writable)?, writable)
        };
        let lengths: Vec<_> = part.iter().map(|segment| segment.len).collect();
        let part = self.unsplit_if_partial(PayloadAccess::from_segments(&part, usable));
        let (entries, number) = vector::put_iovecs(&mut self.layout, payload, &lengths, part)?;
        self.args[count] = if self.original_args[count] == 0 { 0 } else { number };
        self.point(i, entries);
        Ok(())
    }

    /// Gathers the last argument of `pselect6`: a pointer to a signal set, and the set's size.
    pub(super) fn sigset_pair(&mut self, i: usize, addr: RemoteAddr) -> Result<(), GatherError> {
        let (set, size) = (read_pointer(self.memory, addr)?, read_u64(self.memory, addr.wrapping_add(8))?);
        let mut pair = [0; 16];
        pair[8..].copy_from_slice(&size.to_le_bytes());
        let pair = self.put(i, &pair)?;
        if let (SlotPosition::Image(cell), true) = (pair, !set.is_null()) {
            let offset = self.layout.put(&read_bytes(self.memory, set, SIGSET_BYTES)?)?;
            self.layout.point(PointerSite::Cell(cell), SlotPosition::Image(offset));
        }
        Ok(())
    }
}

/// Size of the largest `poll` array that is anchored at the program's own address (512 descriptors).
const ANCHOR_BYTES_MAX: usize = 4096;

const TIMESPEC_BYTES: usize = 16;
const SIGSET_BYTES: usize = 8;

/// Size of `struct epoll_event`. The kernel rejects arrays whose total size would overflow an `int`.
const EVENT_BYTES: u32 = 12;

const WORD_BYTES: usize = 8;
