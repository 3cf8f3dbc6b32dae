//! Marshals buffer arguments: which bytes are sent home, and which are sent back.

use super::PAYLOAD_BYTES;
use super::gather::{Gather, GatherError};
use super::layout::Spot;
use super::length::{LONG_BYTES, Window, to_usize};
use super::memory::{Fault, Memory, read_bytes, read_u64};
use super::padding::Records;
use super::request::{Anchor, Filled, Place, When};
use super::scatter::Sink;
use super::unusable::{Part, is_beyond, read_usable, unusable, vectored};
use super::vector::{self, Segment};
use crate::syscall::at_home::{Repeat, at_home};
use crate::syscall::rest;
use crate::syscall::vocabulary::Len;

impl<M: Memory> Gather<'_, M> {
    /// Gathers a buffer that the kernel reads.
    pub(super) fn input(&mut self, i: usize, addr: u64, len: Len) -> Result<(), GatherError> {
        let (skip, bytes) = self.length(i, len)?;
        let from = Segment { addr: addr.wrapping_add(skip), len: bytes as u64 };
        let (payload, usable) = vector::put(&mut self.layout, self.memory, &[from])?;
        let part = Part::of(&[from], usable);
        match len {
            Len::Arg(count) if self.asks_beyond(addr, count) => {
                self.args[i] = unusable(addr, self.given[count])
            }
            Len::Arg(count) if self.takes_part(i, count, payload, part)? => {}
            Len::Arg(count) if part.broken.is_some() => {
                let part = self.in_one_piece(part);
                self.args[count] = part.usable + part.broken.map_or(0, |broken| broken.len);
                self.args[i] = unusable(addr, 1);
            }
            Len::UpTo(count) | Len::Processors(count) if usable > 0 => {
                self.args[count] = usable;
                self.point(i, payload);
            }
            _ if part.broken.is_some() => self.args[i] = unusable(addr, 1),
            _ => self.point(i, payload),
        }
        Ok(())
    }

    /// Reserves space for a buffer that the kernel writes.
    pub(super) fn output(&mut self, i: usize, addr: u64, len: Len) -> Result<(), GatherError> {
        if let Len::Arg(count) = len
            && self.asks_beyond(addr, count)
        {
            self.args[i] = unusable(addr, self.given[count]);
            return Ok(());
        }
        let (to, filled) = match len {
            Len::Arg(count) => {
                let asked = self.given[count];
                let cut = Window { skip: 0, len: asked.min(u64::from(PAYLOAD_BYTES)) };
                let window = self.window(asked).unwrap_or(cut);
                self.args[count] = window.len;
                let to = Segment { addr: addr.wrapping_add(window.skip), len: window.len };
                (to, Filled::Result { unit: 1, plus: 0 })
            }
            Len::Items(count, size) => {
                let wanted = self.count(count)?;
                if size == EVENT_BYTES && wanted > u64::from(i32::MAX.unsigned_abs() / size) {
                    return Err(GatherError::Invalid);
                }
                let fitting = wanted.min(u64::from(PAYLOAD_BYTES / size));
                self.args[count] = fitting;
                (Segment { addr, len: fitting * u64::from(size) }, Filled::Result { unit: size, plus: 0 })
            }
            Len::Mail(count) => {
                let body = i64::try_from(self.given[count]).map_err(|_| GatherError::Invalid)?;
                let fitting = body.unsigned_abs().min(u64::from(PAYLOAD_BYTES - LONG_BYTES));
                self.args[count] = fitting;
                (
                    Segment { addr, len: u64::from(LONG_BYTES) + fitting },
                    Filled::Result { unit: 1, plus: LONG_BYTES },
                )
            }
            Len::Bytes(_)
            | Len::UpTo(_)
            | Len::Processors(_)
            | Len::Bits(_)
            | Len::Handle
            | Len::SchedAttr
            | Len::MountId(_)
            | Len::BytesUnless(..)
            | Len::Deref(_) => {
                let (_, len) = self.length(i, len)?;
                (Segment { addr, len: len as u64 }, Filled::Whole)
            }
        };
        let room = vector::room(self.memory, &[to])?;
        // A partial write is visible even if the call fails, which is acceptable only for calls without other side
        // effects.
        let needs_all =
            filled == Filled::Whole && at_home(self.nr).is_none_or(|call| call.repeat == Repeat::Once);
        if to.len > 0 && (room == 0 || needs_all && room < to.len) {
            self.args[i] = unusable(addr, 1);
            return Ok(());
        }
        let part = Part::of(&[to], room);
        if let Len::Arg(count) = len
            && vectored(self.nr).is_some()
            && part.broken.is_some()
        {
            let spot = self.room_for(vec![to], room)?;
            return self.takes_part(i, count, spot, part).map(drop);
        }
        let nr = i64::from(self.nr);
        let (spot, sink) = self.payload_to_fill(vec![to], filled, When::Success)?;
        match nr {
            libc::SYS_getdents => sink.consists_of(Records::OldEntries),
            libc::SYS_getdents64 => sink.consists_of(Records::Entries),
            _ => {}
        }
        self.point(i, spot);
        Ok(())
    }

    /// Gathers a buffer that the kernel reads and may write.
    pub(super) fn in_out(&mut self, i: usize, addr: u64, len: Len, when: When) -> Result<(), GatherError> {
        let (_, mut bytes) = self.length(i, len)?;
        if let Len::Bits(count) = len {
            // The kernel reads only as many bits as the process's descriptor table has entries, which may be far fewer.
            let usable = read_usable(self.memory, addr, &mut vec![0; bytes])?;
            if usable < bytes.min(WORD_BYTES) {
                return Err(Fault { addr }.into());
            }
            let room = vector::room(self.memory, &[Segment { addr, len: usable as u64 }])?;
            let both = if room < WORD_BYTES as u64 { usable } else { to_usize(room)? };
            bytes = both / WORD_BYTES * WORD_BYTES;
            self.args[count] = self.args[count].min(bytes as u64 * 8);
        }
        let to = Segment { addr, len: bytes as u64 };
        // `poll` writes its events back even if a signal interrupts it.
        let is_written = when == When::Always || matches!(len, Len::Items(..));
        if is_beyond(addr, to.len) || is_written && vector::room(self.memory, &[to])? < to.len {
            return Err(Fault { addr }.into());
        }
        let len = bytes;
        let spot = self.exchange(i, addr, len, when)?.0;
        let nr = self.nr.into();
        let waits_with_end = rest::needs_memory(nr) && rest::limit_ms(nr, self.given).is_some();
        if waits_with_end && len > 0 && len <= ANCHOR_BYTES_MAX {
            self.anchor(i, addr, spot, len);
        }
        Ok(())
    }

    fn anchor(&mut self, i: usize, addr: u64, spot: Spot, len: usize) {
        if let (Ok(arg), Ok(len)) = (u8::try_from(i), u32::try_from(len)) {
            self.layout.anchor(spot, Anchor { arg, addr, offset: 0, len });
        }
    }

    /// Gathers a timeout that the kernel updates with the remaining time. The kernel ignores a fault while writing it
    /// back.
    pub(super) fn timeout(&mut self, i: usize, addr: u64) -> Result<(), GatherError> {
        self.exchange(i, addr, TIMESPEC_BYTES, When::Always)?.1.ignore_faults();
        Ok(())
    }

    /// Reserves space for the remaining time of an interrupted sleep.
    pub(super) fn remaining(&mut self, i: usize, addr: u64) -> Result<(), GatherError> {
        let to = vec![Segment { addr, len: TIMESPEC_BYTES as u64 }];
        if vector::room(self.memory, &to)? == 0 {
            self.args[i] = unusable(addr, TIMESPEC_BYTES as u64);
            return Ok(());
        }
        let spot = vector::reserve(&mut self.layout, to, Filled::Whole, When::Interrupted)?.0;
        self.point(i, spot);
        self.anchor(i, addr, spot, TIMESPEC_BYTES);
        Ok(())
    }

    fn exchange(
        &mut self,
        i: usize,
        addr: u64,
        len: usize,
        when: When,
    ) -> Result<(Spot, &mut Sink), GatherError> {
        let bytes = read_bytes(self.memory, addr, len)?;
        let spot = self.put(i, &bytes)?;
        let to = vec![Segment { addr, len: len as u64 }];
        Ok((spot, self.layout.output(spot, to, Filled::Whole, when)))
    }

    /// Gathers an iovec array for sending or receiving.
    pub(super) fn vector(
        &mut self,
        i: usize,
        addr: u64,
        count: usize,
        sends: bool,
    ) -> Result<(), GatherError> {
        let segments = vector::read(self.memory, addr, self.given[count] & u64::from(u32::MAX))?;
        let window = self.window(vector::total(&segments)).ok_or(GatherError::NotForwarded)?;
        let part = vector::cut(&segments, window.skip, window.len);
        let (payload, usable) = if sends {
            vector::put(&mut self.layout, self.memory, &part)?
        } else {
            let room = vector::room(self.memory, &part)?;
            (self.room_for(part.clone(), room)?, room)
        };
        let lengths: Vec<_> = part.iter().map(|segment| segment.len).collect();
        let part = self.in_one_piece(Part::of(&part, usable));
        let (entries, number) = vector::put_entries(&mut self.layout, payload, &lengths, part)?;
        self.args[count] = if self.given[count] == 0 { 0 } else { number };
        self.point(i, entries);
        Ok(())
    }

    /// Gathers the last argument of `pselect6`: a pointer to a signal set, and the set's size.
    pub(super) fn sigset_pair(&mut self, i: usize, addr: u64) -> Result<(), GatherError> {
        let (set, size) = (read_u64(self.memory, addr)?, read_u64(self.memory, addr.wrapping_add(8))?);
        let mut pair = [0; 16];
        pair[8..].copy_from_slice(&size.to_le_bytes());
        let pair = self.put(i, &pair)?;
        if let (Spot::Image(cell), true) = (pair, set != 0) {
            let offset = self.layout.put(&read_bytes(self.memory, set, SIGSET_BYTES)?)?;
            self.layout.point(Place::Cell(cell), Spot::Image(offset));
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
