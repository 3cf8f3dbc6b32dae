//! Copies the outputs of a forwarded call into the program's buffers.

use machine::remote_addr::RemoteAddr;

use super::memory::Memory;
use super::padding::RecordKind;
use super::request::OutputCondition;
use super::vector::{Segment, slice};

/// The destinations of a request's outputs in the body's memory. This stays at the guest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scatter {
    sinks: Vec<Sink>,
    /// The errno to report in place of `EFAULT`, if an argument had to be omitted.
    fault_errno: Option<i32>,
}

/// The destination of one output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Sink {
    to: Vec<Segment>,
    when: OutputCondition,
    ignores_faults: bool,
    records: Option<RecordKind>,
}

impl Sink {
    pub(super) fn new(to: Vec<Segment>, when: OutputCondition) -> Sink {
        Sink { to, when, ignores_faults: false, records: None }
    }

    /// Returns the address of the first destination segment, if any.
    pub(super) fn start(&self) -> Option<RemoteAddr> {
        self.to.first().map(|segment| segment.addr)
    }

    /// Keeps the call's result when the program's memory cannot be written.
    pub(super) fn ignore_faults(&mut self) {
        self.ignores_faults = true;
    }

    /// Marks the output as a contiguous sequence of records, whose padding must be preserved.
    pub(super) fn set_record_kind(&mut self, records: RecordKind) {
        self.records = Some(records);
    }

    /// Returns a copy of `data` whose padding holds the program's existing bytes.
    fn fill_gaps(&self, data: &[u8], memory: &impl Memory) -> Option<Vec<u8>> {
        let gaps = self.records?.gaps(data);
        let (first, last) = (gaps.first()?.start, gaps.last()?.end);
        let mut existing = vec![0; last - first];
        memory.read(self.to.first()?.addr.checked_add(first as u64)?, &mut existing).ok()?;
        let mut filled = data.to_vec();
        for gap in gaps {
            filled[gap.clone()].copy_from_slice(&existing[gap.start - first..gap.end - first]);
        }
        Some(filled)
    }
}

/// Home's reply does not match the request, so the peer is faulty or malicious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadReply {
    /// The reply ends in the middle of an output.
    #[error("the reply is truncated in output {output}")]
    Short {
        /// Index of the output in the request.
        output: usize,
    },
    /// An output is longer than the program's buffer.
    #[error("output {output} has {len} bytes, but the program's buffer has only {capacity}")]
    TooLong {
        /// Index of the output in the request.
        output: usize,
        /// Length of the output in bytes.
        len: u64,
        /// Size of the program's buffer in bytes.
        capacity: u64,
    },
    /// The reply has extra bytes after the last output.
    #[error("the reply has {len} extra bytes after its last output")]
    Trailing {
        /// Number of extra bytes.
        len: usize,
    },
}

impl Scatter {
    pub(super) fn new(sinks: Vec<Sink>, fault_errno: Option<i32>) -> Scatter {
        Scatter { sinks, fault_errno }
    }

    /// Writes a reply's outputs and returns the result for the program: home's result, or `-EFAULT` if a buffer was not
    /// writable.
    ///
    /// # Errors
    /// [`BadReply`] if the reply does not match this request. Outputs before the error have already been written.
    pub fn apply(&self, result: i64, reply: &[u8], memory: &impl Memory) -> Result<i64, BadReply> {
        let fault_errno = self.fault_errno.filter(|_| result == -i64::from(libc::EFAULT));
        let result = fault_errno.map_or(result, |errno| -i64::from(errno));
        if result < 0 && reply.is_empty() {
            // The call was never executed: a signal arrived first, or home does not allow it.
            return Ok(result);
        }
        let mut rest = reply;
        let mut faulted = false;
        for (output, sink) in self.sinks.iter().enumerate().filter(|(_, sink)| sink.when.is_met(result)) {
            let short = BadReply::Short { output };
            let len = u64::from(u32::from_le_bytes(take_chunk(&mut rest).ok_or(short)?));
            let capacity = sink.to.iter().map(|segment| segment.len).sum();
            if len > capacity {
                return Err(BadReply::TooLong { output, len, capacity });
            }
            for segment in slice(&sink.to, 0, len) {
                let count = usize::try_from(segment.len).map_err(|_| short)?;
                let data = rest.split_off(..count).ok_or(short)?;
                let filled = sink.fill_gaps(data, memory);
                // As in the kernel, stop writing after the first fault.
                if faulted && !sink.ignores_faults {
                    continue;
                }
                let written = memory.write(segment.addr, filled.as_deref().unwrap_or(data));
                faulted |= written.is_err() && !sink.ignores_faults;
            }
        }
        if rest.is_empty() {
            Ok(if faulted && !is_restart(result) { -i64::from(libc::EFAULT) } else { result })
        } else {
            Err(BadReply::Trailing { len: rest.len() })
        }
    }
}

/// Returns whether `result` is a kernel code for restarting a call unchanged, rather than with its remaining time.
fn is_restart(result: i64) -> bool {
    (-514..=-512).contains(&result)
}

fn take_chunk(rest: &mut &[u8]) -> Option<[u8; 4]> {
    let (chunk, after) = rest.split_first_chunk()?;
    *rest = after;
    Some(*chunk)
}
