//! The home side of marshalling: fills the slot before a call and collects the outputs afterwards.
//!
//! Requests come from the guest node and may be malicious. A request can make the kernel read and write the deputy's
//! own memory, as the program itself could. It cannot make the warden access anything outside the slot, allocate more
//! than the slot's size, or execute a call that the table does not allow in the deputy.

use machine::remote_addr::RemoteAddr;

use super::request::{FIXUPS_MAX, OUTPUTS_MAX, OutputBuf, OutputLength, PointerSite, Request, RestartBuffer};
use crate::syscall::classify::classify;
use crate::syscall::table::is_forwardable;

/// A validated system call request whose pointers refer to the deputy's memory, ready to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelocatedCall {
    /// The arguments of the call.
    pub args: [u64; 6],
    /// Bytes to write at the start of the argument buffer.
    pub input: Vec<u8>,
    pub(super) outputs: Vec<OutputBuf>,
    /// The part of the argument buffer that must be copied to its original address in the program, for restarts of the
    /// call.
    pub restart_buffer: Option<RestartBuffer>,
}

/// The reason why home refuses to execute a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadCallRequest {
    /// The system call table does not allow the call with this number in the deputy.
    #[error("system call {} ({}) may not be executed at home", .0, crate::syscall::name(*.0))]
    NotForwarded(u32),
    /// The call needs more space than the argument buffer has.
    #[error("the forwarded call needs {wanted} bytes, but the argument buffer has only {slot}")]
    SlotTooSmall {
        /// Bytes that the call needs.
        wanted: u32,
        /// Size of the argument buffer in bytes.
        slot: u32,
    },
    /// The input bytes exceed the size that the request declared.
    #[error("the forwarded call's input has {len} bytes, but the request declared only {declared}")]
    InputTooLong {
        /// Length of the input in bytes.
        len: usize,
        /// Bytes declared for inputs and outputs.
        declared: u32,
    },
    /// The request has this many pointers or outputs, which is more than any system call has.
    #[error("the forwarded call has too many pointers or output buffers ({0})")]
    TooManyEntries(usize),
    /// The pointer with this index is stored outside the argument buffer or points outside it.
    #[error("pointer {0} of the forwarded call lies or points outside its argument buffer")]
    FixupOutsideSlot(usize),
    /// The buffer that is to be copied to its original address in the program is not inside the argument buffer.
    #[error("the buffer kept for restarting the forwarded call extends outside its argument buffer")]
    RestartBufferOutsideSlot,
    /// The output with this index, or its length, lies outside the argument buffer, or the outputs together are longer
    /// than it.
    #[error("output {0} of the forwarded call extends outside its argument buffer")]
    OutputOutsideSlot(usize),
    /// A futex operation has another buffer than its timeout, or a timeout outside the argument buffer.
    #[error("the buffers of the forwarded futex call do not match its operation")]
    BadFutexBuffers,
    /// A word of a futex operation is not in a home-shared mapping of the process.
    #[error("the forwarded futex call names memory that is not shared memory at home")]
    FutexNotHomeShared,
}

/// Validates a request and relocates its pointers for an argument buffer of `slot_len` bytes at `slot_base` in the
/// deputy.
///
/// # Errors
/// Returns [`BadCallRequest`], without side effects, if no correct guest could have sent the request.
pub fn relocate(
    request: Request,
    image: &[u8],
    slot_base: RemoteAddr,
    slot_len: u32,
) -> Result<RelocatedCall, BadCallRequest> {
    let Request { nr, mut args, fixups, slot_bytes, outputs, restart_buffer: anchor } = request;
    if !is_forwardable(classify(nr, &args)) {
        return Err(BadCallRequest::NotForwarded(nr));
    }
    if slot_bytes > slot_len || slot_base.checked_add(u64::from(slot_len)).is_none() {
        return Err(BadCallRequest::SlotTooSmall { wanted: slot_bytes, slot: slot_len });
    }
    if image.len() > slot_bytes as usize {
        return Err(BadCallRequest::InputTooLong { len: image.len(), declared: slot_bytes });
    }
    if fixups.len() > FIXUPS_MAX || outputs.len() > OUTPUTS_MAX {
        return Err(BadCallRequest::TooManyEntries(fixups.len().max(outputs.len())));
    }
    let mut bytes = image.to_vec();
    for (index, fixup) in fixups.iter().enumerate() {
        let outside = BadCallRequest::FixupOutsideSlot(index);
        if fixup.points_to > slot_bytes {
            return Err(outside);
        }
        let pointer = (slot_base + u64::from(fixup.points_to)).get();
        match fixup.place {
            PointerSite::Arg(arg) => *args.get_mut(usize::from(arg)).ok_or(outside)? = pointer,
            PointerSite::InputOffset(offset) => {
                let cell = bytes.get_mut(offset as usize..).and_then(|tail| tail.first_chunk_mut());
                *cell.ok_or(outside)? = pointer.to_le_bytes();
            }
        }
    }
    check_outputs(&outputs, slot_bytes)?;
    let is_outside = |RestartBuffer { arg, offset, len, .. }| {
        usize::from(arg) >= args.len() || !ends_within(offset, len, slot_bytes)
    };
    if anchor.is_some_and(is_outside) {
        return Err(BadCallRequest::RestartBufferOutsideSlot);
    }
    Ok(RelocatedCall { args, input: bytes, outputs, restart_buffer: anchor })
}

impl RelocatedCall {
    /// Returns how many bytes of the argument buffer the call uses.
    pub(super) fn used_bytes(&self) -> usize {
        let ends = self.outputs.iter().map(|output| (output.offset + output.capacity) as usize);
        ends.fold(self.input.len(), usize::max)
    }

    /// Returns the capacity of the call's output, if it has only one and that is at `address`. The argument buffer is at
    /// `slot`.
    pub(crate) fn sole_output_bytes(&self, slot: RemoteAddr, address: u64) -> Option<usize> {
        let [output] = self.outputs[..] else { return None };
        ((slot + u64::from(output.offset)).get() == address).then_some(output.capacity as usize)
    }

    /// Reads the outputs of a finished call from the argument buffer. Each output that applies is encoded as a `u32`
    /// length followed by its bytes.
    ///
    /// `result` is the kernel's return value, which may be a restart code. `read` fills a buffer from an offset in the
    /// argument buffer.
    ///
    /// # Errors
    /// Propagates errors from `read`.
    pub fn collect_outputs<E>(
        &self,
        result: i64,
        mut read: impl FnMut(u32, &mut [u8]) -> Result<(), E>,
    ) -> Result<Vec<u8>, E> {
        let mut reply = Vec::new();
        for output in self.outputs.iter().filter(|output| output.sent_when.is_met(result)) {
            let filled = match output.length {
                OutputLength::Whole => output.capacity,
                OutputLength::FromResult { unit, plus } => length_from_result(result, unit, plus),
                OutputLength::LengthField { offset } => {
                    let mut cell = [0; 4];
                    read(offset, &mut cell)?;
                    u32::from_le_bytes(cell)
                }
            };
            let len = filled.min(output.capacity);
            reply.extend_from_slice(&len.to_le_bytes());
            let start = reply.len();
            reply.resize(start + len as usize, 0);
            if len > 0 {
                read(output.offset, &mut reply[start..])?;
            }
        }
        Ok(reply)
    }
}

fn check_outputs(outputs: &[OutputBuf], slot_bytes: u32) -> Result<(), BadCallRequest> {
    let mut sum = 0u32;
    for (index, output) in outputs.iter().enumerate() {
        let cell_inside = match output.length {
            OutputLength::LengthField { offset } => ends_within(offset, 4, slot_bytes),
            OutputLength::Whole | OutputLength::FromResult { .. } => true,
        };
        sum = sum.saturating_add(output.capacity);
        if !ends_within(output.offset, output.capacity, slot_bytes) || !cell_inside || sum > slot_bytes {
            return Err(BadCallRequest::OutputOutsideSlot(index));
        }
    }
    Ok(())
}

fn ends_within(offset: u32, len: u32, slot_bytes: u32) -> bool {
    offset.checked_add(len).is_some_and(|end| end <= slot_bytes)
}

fn length_from_result(result: i64, unit: u32, plus: u32) -> u32 {
    let items = u32::try_from(result.max(0)).unwrap_or(u32::MAX);
    items.saturating_mul(unit).saturating_add(plus)
}
