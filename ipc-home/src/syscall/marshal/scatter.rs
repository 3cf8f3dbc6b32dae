//! Copies the outputs of a forwarded call into the program's buffers.

use super::memory::Memory;
use super::padding::RecordKind;
use super::request::OutputCondition;
use super::vector::{Segment, slice, total};

/// The destinations of a request's outputs in the body's memory. This stays at the guest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutputDestinations {
    pub(super) destinations: Vec<OutputDestination>,
    /// The errno to report in place of `EFAULT`, if an argument could not be marshalled and was replaced by an invalid
    /// address.
    pub(super) efault_override: Option<i32>,
}

/// The ranges of the body's memory that receive one output buffer of a system call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OutputDestination {
    pub(super) segments: Vec<Segment>,
    pub(super) when: OutputCondition,
    /// Whether the system call keeps its result if the program's memory cannot be written.
    pub(super) ignores_faults: bool,
    /// Set if the output is a sequence of directory entries or control messages. The kernel does not write the padding
    /// between them, so the program's bytes there must be kept.
    pub(super) record_kind: Option<RecordKind>,
}

impl OutputDestination {
    fn preserve_padding(&self, data: &[u8], memory: &impl Memory) -> Option<Vec<u8>> {
        self.record_kind?.preserve_padding(data, self.segments.first()?.addr, memory)
    }
}

/// Home's reply does not match the request, so the peer is faulty or malicious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadReply {
    /// The reply ends in the middle of the output with this index.
    #[error("home's reply to a system call is truncated in output buffer {0}")]
    Truncated(usize),
    /// An output is longer than the program's buffer.
    #[error("output {output} of a system call has {len} bytes, but the program's buffer has only {capacity}")]
    TooLong {
        /// Index of the output in the request.
        output: usize,
        /// Length of the output in bytes.
        len: u64,
        /// Size of the program's buffer in bytes.
        capacity: u64,
    },
    /// The reply has this many extra bytes after the last output.
    #[error("home's reply to a system call has {0} extra bytes after its last output buffer")]
    TrailingBytes(usize),
}

impl OutputDestinations {
    /// Writes a reply's outputs and returns the result for the program: home's result, or `-EFAULT` if a buffer was not
    /// writable.
    ///
    /// # Errors
    /// [`BadReply`] if the reply does not match this request. Outputs before the error have already been written.
    pub fn write_outputs(&self, result: i64, reply: &[u8], memory: &impl Memory) -> Result<i64, BadReply> {
        let fault_errno = self.efault_override.filter(|_| result == -i64::from(libc::EFAULT));
        let result = fault_errno.map_or(result, |errno| -i64::from(errno));
        if result < 0 && reply.is_empty() {
            // The call was never executed: a signal arrived first, or home does not allow it.
            return Ok(result);
        }
        let mut rest = reply;
        let mut faulted = false;
        for (output, destination) in
            self.destinations.iter().enumerate().filter(|(_, destination)| destination.when.is_met(result))
        {
            let short = BadReply::Truncated(output);
            let (len, after_len) = rest.split_first_chunk().ok_or(short)?;
            rest = after_len;
            let (len, capacity) = (u64::from(u32::from_le_bytes(*len)), total(&destination.segments));
            if len > capacity {
                return Err(BadReply::TooLong { output, len, capacity });
            }
            for segment in slice(&destination.segments, 0, len) {
                let count = usize::try_from(segment.len).map_err(|_| short)?;
                let data = rest.split_off(..count).ok_or(short)?;
                let filled = destination.preserve_padding(data, memory);
                // As in the kernel, stop writing after the first fault.
                if faulted && !destination.ignores_faults {
                    continue;
                }
                let written = memory.write(segment.addr, filled.as_deref().unwrap_or(data));
                faulted |= written.is_err() && !destination.ignores_faults;
            }
        }
        if !rest.is_empty() {
            return Err(BadReply::TrailingBytes(rest.len()));
        }
        Ok(if faulted && !is_plain_restart_code(result) { -i64::from(libc::EFAULT) } else { result })
    }
}

/// Returns whether `result` is a kernel code for restarting a call unchanged, rather than with its remaining time.
fn is_plain_restart_code(result: i64) -> bool {
    (-514..=-512).contains(&result)
}
