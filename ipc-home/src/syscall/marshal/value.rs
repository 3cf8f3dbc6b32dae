//! Marshals value-result arguments: buffers whose length is passed by pointer, such as a socket address.

use super::gather::{ArgGatherer, GatherError};
use super::inaccessible::invalid_address;
use super::memory::{Memory, read_u32};
use super::request::{OutputCondition, OutputLength};
use super::vector::Segment;

impl<M: Memory> ArgGatherer<'_, M> {
    /// Marshals a buffer whose length field holds its capacity before the call and the value's length afterwards.
    ///
    /// The length field is read once and capped to fit the argument buffer, so home's kernel never sees a larger
    /// capacity.
    pub(super) fn gather_value_result(
        &mut self,
        i: usize,
        cell: usize,
        reads: bool,
    ) -> Result<(), GatherError> {
        let (addr, cell_addr) = (self.pointer_arg(i), self.pointer_arg(cell));
        self.is_arg_handled[cell] = true;
        let read = read_u32(self.memory, cell_addr);
        let is_writable = self.writable_len(&[Segment { addr: cell_addr, len: 4 }])? == 4;
        let capacity = match read {
            Ok(capacity) if is_writable => capacity,
            Err(fault) if self.memory.is_waiting_for_page() => return Err(fault.into()),
            _ => {
                (self.args[i], self.args[cell]) = (invalid_address(addr, 1), invalid_address(cell_addr, 4));
                return Ok(());
            }
        };
        let is_negative = capacity > i32::MAX.unsigned_abs();
        let room = if is_negative { 0 } else { capacity.min(VALUE_RESULT_BYTES_MAX) };
        let mut passed_len = if is_negative { capacity } else { room };
        let mut to = Segment { addr, len: room.into() };
        let mut value = None;
        if !addr.is_null() {
            let writable = self.writable_len(&[to])?;
            if reads {
                // The value may be shorter than the declared capacity, and the program's buffer may be too.
                let (position, read) = self.append_segments(&[Segment { addr, len: writable }])?;
                to.len = read;
                value = (read > 0 || room == 0).then_some(position);
                if read > 0 {
                    passed_len = u32::try_from(read).unwrap_or(passed_len);
                }
            } else if writable > 0 || room == 0 {
                value = Some(self.layout.reserve_space(room)?);
            }
        }
        let offset = self.append_arg(cell, &passed_len.to_le_bytes())?;
        // The kernel may store the value's length and then fail because the buffer is too small.
        self.layout.copy_back(offset, cell_addr, 4, OutputCondition::Always);
        let Some(position) = value else {
            self.args[i] = invalid_address(addr, 1);
            return Ok(());
        };
        self.point_arg_at(i, position);
        let length = OutputLength::LengthField { offset };
        self.layout.add_output(position, vec![to], length, OutputCondition::Success);
        Ok(())
    }
}

/// Maximum size of a value-result buffer. Socket addresses need 128 bytes, and the largest socket options a few
/// kilobytes.
const VALUE_RESULT_BYTES_MAX: u32 = 64 * 1024;
