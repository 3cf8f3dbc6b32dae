//! The wire format of a forwarded call, which home can execute without interpreting it.

use machine::remote_addr::RemoteAddr;
use serde::{Deserialize, Serialize};

/// Everything that home needs to execute one call, except the input bytes, which follow as the frame's
/// tail.
///
/// Offsets and targets are in bytes from the start of the argument buffer, where the input bytes are placed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The system call number.
    pub nr: u32,
    /// The system call's arguments. Pointers that home relocates (see `fixups`) are zero here.
    pub args: [u64; 6],
    /// Pointers that home must set to addresses in the argument buffer.
    pub fixups: Vec<Fixup>,
    /// Bytes of the argument buffer that the call uses for its inputs and outputs.
    pub slot_bytes: u32,
    /// The outputs to send back, in order.
    pub outputs: Vec<OutputBuf>,
    /// A buffer that the kernel may access again when it restarts the interrupted call.
    pub restart_buffer: Option<RestartBuffer>,
}

impl Request {
    /// Creates a request for a call without pointer arguments.
    #[must_use]
    pub fn without_pointers(nr: i64, args: [u64; 6]) -> Request {
        let nr = u32::try_from(nr).unwrap_or(u32::MAX);
        Request { nr, args, fixups: Vec::new(), slot_bytes: 0, outputs: Vec::new(), restart_buffer: None }
    }
}

/// A buffer that home copies to its original address in the program while the system call runs, with argument `arg` set
/// to that address. The kernel saves the address in the thread's restart block, and it must still be valid after the
/// family has come home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartBuffer {
    /// Index of the argument, 0 to 5.
    pub arg: u8,
    /// Address of the buffer in the program.
    pub addr: RemoteAddr,
    /// Offset of this buffer's content in the shadow thread's argument buffer.
    pub offset: u32,
    /// Length of the buffer in bytes.
    pub len: u32,
}

impl RestartBuffer {
    /// Translates a range of the argument buffer to the corresponding address in the program, if the range lies within
    /// this buffer.
    #[must_use]
    pub fn program_address(&self, offset: u32, len: usize) -> Option<RemoteAddr> {
        let end = u64::from(offset) + len as u64;
        let inside = self.offset <= offset && end <= u64::from(self.offset) + u64::from(self.len);
        inside.then(|| self.addr + u64::from(offset - self.offset))
    }
}

/// A pointer relocation: sets `place` to the argument buffer's address plus `target`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fixup {
    /// The pointer to set.
    pub place: PointerSite,
    /// Offset in the argument buffer to point to, at most `slot_bytes`.
    pub points_to: u32,
}

/// Where a pointer that home must relocate is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PointerSite {
    /// The pointer is the system call argument with this index, 0 to 5.
    Arg(u8),
    /// The pointer is the eight bytes at this offset of the request's input.
    InputOffset(u32),
}

/// A part of the argument buffer that is sent back to the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputBuf {
    /// Offset of the output in the argument buffer.
    pub offset: u32,
    /// Size of the program's buffer in bytes.
    pub capacity: u32,
    /// How to determine the number of bytes that the kernel wrote.
    pub length: OutputLength,
    /// The condition under which the output is sent.
    pub sent_when: OutputCondition,
}

/// How to determine the length of an output. The length is capped at the output's capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutputLength {
    /// The kernel fills the whole buffer.
    Whole,
    /// The output's length in bytes is the system call's result times `unit`, plus `plus`.
    FromResult {
        /// Bytes per item.
        unit: u32,
        /// Extra bytes that the result does not include.
        plus: u32,
    },
    /// The length is the `u32` that the kernel stores in the argument buffer.
    LengthField {
        /// Offset of the length field in the argument buffer.
        offset: u32,
    },
}

/// The length of an output whose system call returns the number of bytes that it wrote.
pub(super) const LENGTH_IS_RESULT: OutputLength = OutputLength::FromResult { unit: 1, plus: 0 };

/// The results of a system call for which home sends an output buffer back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutputCondition {
    /// The output is sent if the system call succeeded.
    Success,
    /// The output is sent if a signal interrupted a sleep. A sleep that will be restarted unchanged has written
    /// nothing.
    Interrupted,
    /// The output is sent regardless of the system call's result.
    Always,
    /// The output belongs to the message with this index of a `sendmmsg` or `recvmmsg`, and is sent if the result is
    /// greater, meaning that the kernel handled that message.
    ResultAbove(u32),
}

impl OutputCondition {
    /// Returns whether the output is sent back for this raw system call result, which may be one of the kernel's
    /// restart codes.
    #[must_use]
    pub fn is_met(self, result: i64) -> bool {
        match self {
            OutputCondition::Success => result >= 0,
            OutputCondition::Interrupted => INTERRUPTED_RESULTS.contains(&result),
            OutputCondition::Always => true,
            OutputCondition::ResultAbove(count) => result > i64::from(count),
        }
    }
}

/// The raw results `-EINTR` and `-ERESTART_RESTARTBLOCK`.
const INTERRUPTED_RESULTS: [i64; 2] = [-4, -516];

/// Maximum number of pointers in one call, such as the arguments of an `execve`.
pub(super) const FIXUPS_MAX: usize = 32 * 1024;

/// Maximum number of outputs of one call. A `recvmmsg` has five per message.
pub(super) const OUTPUTS_MAX: usize = 8 * 1024;
