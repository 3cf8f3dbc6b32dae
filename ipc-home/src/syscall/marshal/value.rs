//! Marshals value-result arguments: buffers whose length is passed by pointer, such as a socket address.

use super::gather::{Gather, GatherError};
use super::layout::SlotPosition;
use super::memory::{Memory, read_u32};
use super::request::{OutputCondition, OutputLength};
use super::unusable::invalid_address;
use super::vector::{self, Segment};

impl<M: Memory> Gather<'_, M> {
    /// Gathers a buffer whose length field holds its capacity before the call and the value's length afterwards.
    ///
    /// The length field is read once and capped to fit the slot, so home's kernel never sees a larger capacity.
    pub(super) fn value_result(&mut self, i: usize, cell: usize, reads: bool) -> Result<(), GatherError> {
        let (addr, cell_addr) = (self.pointer(i), self.pointer(cell));
        self.is_arg_handled[cell] = true;
        let read = read_u32(self.memory, cell_addr);
        let is_writable = vector::writable_len(self.memory, &[Segment { addr: cell_addr, len: 4 }])? == 4;
        let capacity = match read {
            Ok(capacity) if is_writable => capacity,
            Err(fault) if self.memory.is_waiting_for_page() => return Err(fault.into()),
            _ => {
                (self.args[i], self.args[cell]) = (invalid_address(addr, 1), invalid_address(cell_addr, 4));
                return Ok(());
            }
        };
        let is_negative = capacity > i32::MAX.unsigned_abs();
        let mut passed_len = if is_negative { capacity } else { capacity.min(VALUE_BYTES) };
        let mut to = Segment { addr, len: if is_negative { 0 } else { passed_len.into() } };
        let mut value = None;
        if !addr.is_null() {
            let writable = vector::writable_len(self.memory, &[to])?;
            if reads {
                // The value may be shorter than the declared capacity, and the program's buffer may be too.
                to.len = writable;
                let (position, read) = vector::put(&mut self.layout, self.memory, &[to])?;
                to.len = read;
                value = Some(position);
            } else if writable > 0 || to.len == 0 {
                value = Some(self.layout.reserve(if is_negative { 0 } else { passed_len })?);
            }
            let is_inaccessible = !is_negative && passed_len > 0 && (value.is_none() || to.len == 0);
            if is_inaccessible {
                value = None;
            } else if !is_negative && reads {
                passed_len = u32::try_from(to.len).unwrap_or(passed_len);
            }
        }
        let offset = self.layout.put(&passed_len.to_le_bytes())?;
        self.point(cell, SlotPosition::Image(offset));
        let length = vec![Segment { addr: cell_addr, len: 4 }];
        // The kernel may store the value's length and then fail because the buffer is too small.
        self.layout.output(SlotPosition::Image(offset), length, OutputLength::Whole, OutputCondition::Always);
        let Some(position) = value else {
            self.args[i] = invalid_address(addr, 1);
            return Ok(());
        };
        self.point(i, position);
        self.layout.output(position, vec![to], OutputLength::Cell { offset }, OutputCondition::Success);
        Ok(())
    }
}

/// Maximum size of a value-result buffer. Socket addresses need 128 bytes, and the largest socket options a few
/// kilobytes.
const VALUE_BYTES: u32 = 64 * 1024;
