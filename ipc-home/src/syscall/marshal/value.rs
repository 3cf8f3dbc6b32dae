//! Marshals value-result arguments: buffers whose length is passed by pointer, such as a socket address.

use super::gather::{Gather, GatherError};
use super::layout::Spot;
use super::memory::{Memory, read_u32};
use super::request::{Filled, When};
use super::unusable::unusable;
use super::vector::{self, Segment};

impl<M: Memory> Gather<'_, M> {
    /// Gathers a buffer whose length field holds its capacity before the call and the value's length afterwards.
    ///
    /// The length field is read once and capped to fit the slot, so home's kernel never sees a larger capacity.
    pub(super) fn value_result(&mut self, i: usize, cell: usize, reads: bool) -> Result<(), GatherError> {
        let (addr, cell_addr) = (self.given[i], self.given[cell]);
        self.handled[cell] = true;
        let read = read_u32(self.memory, cell_addr);
        let is_writable = vector::room(self.memory, &[Segment { addr: cell_addr, len: 4 }])? == 4;
        let room = match read {
            Ok(room) if is_writable => room,
            Err(fault) if self.memory.waits() => return Err(fault.into()),
            _ => {
                (self.args[i], self.args[cell]) = (unusable(addr, 1), unusable(cell_addr, 4));
                return Ok(());
            }
        };
        let is_negative = room > i32::MAX.unsigned_abs();
        let mut told = if is_negative { room } else { room.min(VALUE_BYTES) };
        let mut to = Segment { addr, len: if is_negative { 0 } else { told.into() } };
        let mut value = None;
        if addr != 0 {
            let writable = vector::room(self.memory, &[to])?;
            if reads {
                // The value may be shorter than the declared capacity, and the program's buffer may be too.
                to.len = writable;
                let (spot, read) = vector::put(&mut self.layout, self.memory, &[to])?;
                to.len = read;
                value = Some(spot);
            } else if writable > 0 || to.len == 0 {
                value = Some(self.layout.reserve(if is_negative { 0 } else { told })?);
            }
            let is_lost = !is_negative && told > 0 && (value.is_none() || to.len == 0);
            if is_lost {
                value = None;
            } else if !is_negative && reads {
                told = u32::try_from(to.len).unwrap_or(told);
            }
        }
        let offset = self.layout.put(&told.to_le_bytes())?;
        self.point(cell, Spot::Image(offset));
        let length = vec![Segment { addr: cell_addr, len: 4 }];
        // The kernel may store the value's length and then fail because the buffer is too small.
        self.layout.output(Spot::Image(offset), length, Filled::Whole, When::Always);
        let Some(spot) = value else {
            self.args[i] = unusable(addr, 1);
            return Ok(());
        };
        self.point(i, spot);
        self.layout.output(spot, vec![to], Filled::Cell { offset }, When::Success);
        Ok(())
    }
}

/// Maximum size of a value-result buffer. Socket addresses need 128 bytes, and the largest socket options a few
/// kilobytes.
const VALUE_BYTES: u32 = 64 * 1024;
