//! Decodes the system calls that a status can answer.

use crate::call::{Call, Kind, Operation, int};
use crate::status::StatusRequest;

/// A system call that a status may be able to answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Query {
    /// A call on a descriptor, other than a write.
    Descriptor(i32, Operation),
    /// write(2).
    Write {
        /// The descriptor.
        fd: i32,
        /// The address of the bytes.
        buffer: u64,
        /// Their number.
        bytes: usize,
    },
    /// A prlimit(2) that only reads a limit of the calling process.
    Limit {
        /// The number of the limit.
        resource: usize,
        /// The address of the output.
        buffer: u64,
    },
    /// sysinfo(2).
    SystemInfo {
        /// The address of the output.
        buffer: u64,
    },
}

impl Query {
    /// Decodes a call. `is_empty_string` tells whether there is one at an address.
    pub fn decode(nr: u32, args: &[u64; 6], is_empty_string: impl Fn(u64) -> bool) -> Option<Query> {
        let [first, second, third, fourth, ..] = *args;
        match i64::from(nr) {
            libc::SYS_write => {
                Some(Query::Write { fd: int(first), buffer: second, bytes: third.try_into().ok()? })
            }
            libc::SYS_prlimit64 if int(first) == 0 && third == 0 && fourth != 0 => {
                Some(Query::Limit { resource: int(second).try_into().ok()?, buffer: fourth })
            }
            libc::SYS_sysinfo => Some(Query::SystemInfo { buffer: first }),
            _ => {
                let read_string = |address, limit| (limit == 1 && is_empty_string(address)).then(Vec::new);
                let Kind::Descriptor(fd, operation) = Call::decode(nr, args, read_string).kind else {
                    return None;
                };
                Some(Query::Descriptor(fd, operation))
            }
        }
    }

    /// Returns the status to ask for if this call is forwarded, because similar ones tend to follow it.
    pub(super) fn status_request(self, is_unshared_output: impl Fn(i32) -> bool) -> Option<StatusRequest> {
        match self {
            Query::Limit { .. } | Query::SystemInfo { .. } => Some(StatusRequest::Limits),
            Query::Descriptor(
                fd @ 0..,
                Operation::Stat { .. }
                | Operation::GetStatusFlags
                | Operation::GetCloseOnExec
                | Operation::GetTerminalSettings
                | Operation::Seek { offset: 0, whence: libc::SEEK_CUR },
            ) => Some(if is_unshared_output(fd) {
                StatusRequest::Output(fd)
            } else {
                StatusRequest::for_descriptor(fd)
            }),
            Query::Descriptor(..) | Query::Write { .. } => None,
        }
    }
}
