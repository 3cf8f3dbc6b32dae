//! Gathers a call at the guest, in one pass that marshals each argument according to its kind.

use machine::remote_addr::RemoteAddr;

use super::layout::{Layout, SlotPosition};
use super::memory::{Fault, Memory, TrackedMemory};
use super::message;
use super::request::{OutputCondition, PointerSite, Request};
use super::scatter::Scatter;
use super::split::Split;
use crate::syscall::classify::{arguments, classify, is_forwardable};
use crate::syscall::commands::is_guessed;
use crate::syscall::vocabulary::{Arg, Class, Len};
use crate::syscall::{describe, name};

/// A gathered call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The request to send home.
    pub request: Request,
    /// The input bytes, sent as the frame's tail.
    pub image: Vec<u8>,
    /// Destinations of the outputs in the body's memory.
    pub scatter: Scatter,
    /// Set if this is one piece of a larger call.
    pub split: Option<Split>,
    /// Set if the result may differ from that of a native call. The request is then the closest approximation possible
    /// away from home.
    pub inexact: Option<Inexact>,
}

/// Why a gathered call may differ from the program's own. Arguments count from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inexact {
    /// The argument with this index does not fit in the slot.
    TooLarge(usize),
    /// Only part of this argument's memory is accessible, and only the kernel knows how much of it the call would use.
    PartlyAccessible(usize),
    /// The operand of a command is guessed from its number.
    Guessed,
}

impl Inexact {
    /// Returns a user-facing description of the call and the argument.
    #[must_use]
    pub fn describe(self, nr: u32, args: &[u64; 6]) -> String {
        match self {
            Inexact::TooLarge(i) => format!("{} with too much data in argument {}", name(nr), i + 1),
            Inexact::PartlyAccessible(i) => {
                format!("{} with a partly inaccessible buffer in argument {}", name(nr), i + 1)
            }
            Inexact::Guessed => describe(nr, args),
        }
    }
}

/// The reason why a call, or one of its arguments, cannot be forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GatherError {
    /// The system call table refuses this call or command with this errno.
    #[error("the system call is refused with errno {0}")]
    Refused(i32),
    /// The call cannot be forwarded unchanged. Its handler or the seccomp filter should have dealt with it.
    #[error("the system call cannot be forwarded to the home node")]
    NotForwarded,
    /// The program passed inaccessible memory.
    #[error("cannot read a buffer of the system call")]
    Fault(#[from] Fault),
    /// A message does not fit in the slot and must not be truncated.
    #[error("the message is too long to forward to the home node")]
    MessageTooLong,
    /// The control messages exceed the size limit.
    #[error("the control messages are too long to forward to the home node")]
    ControlTooLong,
    /// The call's inputs do not fit the slot.
    #[error("the system call's input buffers are too large to forward to the home node")]
    TooLarge,
    /// An array has more items than fit in the slot. With default limits the kernel would reject it too.
    #[error("an array argument has too many items to forward to the home node")]
    TooMany,
    /// A count or length that the kernel would reject too.
    #[error("a count or length argument is out of range")]
    Invalid,
}

impl GatherError {
    /// Returns whether the error is a limitation of forwarding, meaning that the call might have succeeded natively at
    /// home.
    #[must_use]
    pub fn is_forwarding_limit(self) -> bool {
        match self {
            GatherError::NotForwarded
            | GatherError::MessageTooLong
            | GatherError::ControlTooLong
            | GatherError::TooMany
            | GatherError::TooLarge => true,
            GatherError::Refused(_) | GatherError::Fault(_) | GatherError::Invalid => false,
        }
    }

    /// The (positive) errno for the program.
    #[must_use]
    pub fn errno(self) -> i32 {
        match self {
            GatherError::Refused(errno) => errno,
            GatherError::NotForwarded => libc::ENOSYS,
            GatherError::Fault(_) => libc::EFAULT,
            GatherError::MessageTooLong => libc::EMSGSIZE,
            GatherError::ControlTooLong => libc::ENOBUFS,
            GatherError::TooLarge => libc::E2BIG,
            GatherError::TooMany | GatherError::Invalid => libc::EINVAL,
        }
    }
}

/// Reads a call's buffers from the body's memory and builds the request for home.
///
/// # Errors
/// Returns [`GatherError`] if the call cannot succeed; the program gets its errno. Inaccessible memory is not an error
/// here, because home's kernel may detect a different error first.
pub fn gather(nr: u32, args: &[u64; 6], memory: &impl Memory) -> Result<Plan, GatherError> {
    gather_piece(nr, args, 0, memory)
}

/// Gathers the piece of a split call that starts at byte `from`. `args` are the arguments of the whole call.
///
/// # Errors
/// Fails in the same cases as [`gather`].
pub fn gather_piece(nr: u32, args: &[u64; 6], from: u64, memory: &impl Memory) -> Result<Plan, GatherError> {
    gather_classified(classify(nr, args), nr, args, from, memory)
}

/// Like [`gather_piece`], for a call whose class is already known.
pub(crate) fn gather_classified(
    class: Class,
    nr: u32,
    args: &[u64; 6],
    from: u64,
    memory: &impl Memory,
) -> Result<Plan, GatherError> {
    match class {
        Class::ComesHome(errno) | Class::Refuse(errno) => return Err(GatherError::Refused(errno)),
        class if !is_forwardable(class) => return Err(GatherError::NotForwarded),
        _ => {}
    }
    let kinds = arguments(nr, args).ok_or(GatherError::NotForwarded)?;
    let memory = TrackedMemory::new(memory);
    let mut gather = Gather::new(nr, args, from, &memory);
    let mut inexact = is_guessed(nr, args).then_some(Inexact::Guessed);
    for (i, kind) in kinds.into_iter().enumerate() {
        memory.is_output.set(matches!(kind, Arg::Out(len) if !matches!(len, Len::Deref(_))));
        let before = (gather.layout.mark(), gather.args, gather.is_arg_handled, gather.split);
        if let Err(error) = gather.argument(i, kind) {
            inexact = inexact.or(error.is_forwarding_limit().then_some(Inexact::TooLarge(i)));
            gather.layout.roll_back(before.0);
            (gather.args, gather.is_arg_handled, gather.split) = (before.1, before.2, before.3);
            gather.omit_argument(i, class, error)?;
        }
        inexact = inexact.or(memory.had_partial_access().then_some(Inexact::PartlyAccessible(i)));
    }
    let plan = gather.layout.finish(gather.nr, gather.args, gather.split)?;
    Ok(Plan { inexact, ..plan })
}

pub(super) struct Gather<'m, M> {
    /// Number of the system call that home will execute.
    pub(super) nr: u32,
    pub(super) from: u64,
    pub(super) memory: &'m M,
    pub(super) layout: Layout,
    /// The arguments that the program passed.
    pub(super) original_args: &'m [u64; 6],
    /// The arguments that home passes to its kernel.
    pub(super) args: [u64; 6],
    /// Marks length arguments that were already handled together with their buffer.
    pub(super) is_arg_handled: [bool; 6],
    pub(super) split: Option<Split>,
}

impl<'m, M: Memory> Gather<'m, M> {
    fn new(nr: u32, original_args: &'m [u64; 6], from: u64, memory: &'m M) -> Self {
        let args = *original_args;
        Gather {
            nr,
            from,
            memory,
            layout: Layout::default(),
            original_args,
            args,
            is_arg_handled: [false; 6],
            split: None,
        }
    }

    fn argument(&mut self, i: usize, kind: Arg) -> Result<(), GatherError> {
        if matches!(kind, Arg::Val | Arg::Fd | Arg::Millis | Arg::ByCommand) || self.is_arg_handled[i] {
            return Ok(());
        }
        if let Arg::Out(Len::Deref(cell)) | Arg::InOut(Len::Deref(cell)) = kind {
            return self.value_result(i, cell, matches!(kind, Arg::InOut(_)));
        }
        let addr = self.pointer(i);
        if addr.is_null() {
            return Ok(());
        }
        match kind {
            Arg::Val | Arg::Fd | Arg::Millis | Arg::ByCommand => {}
            Arg::Path | Arg::Text => self.string(i, addr)?,
            Arg::Truncated(len) => self.truncated_string(i, addr, len as usize)?,
            Arg::Strings => self.strings(i, addr)?,
            Arg::In(len) => self.input(i, addr, len)?,
            Arg::Mask => self.input(i, addr, Len::Bytes(8))?,
            Arg::Out(len) => self.output(i, addr, len)?,
            // The kernel writes the remaining timeout back only if it received a message.
            Arg::InOut(len) if i64::from(self.nr) == libc::SYS_recvmmsg => {
                self.in_out(i, addr, len, OutputCondition::ResultAbove(0))?;
            }
            Arg::InOut(len) => self.in_out(i, addr, len, OutputCondition::Success)?,
            Arg::Always(len) => self.in_out(i, addr, len, OutputCondition::Always)?,
            Arg::Timeout => self.timeout(i, addr)?,
            Arg::Remaining => self.reserve_remaining_time(i, addr)?,
            Arg::SigsetPair => self.sigset_pair(i, addr)?,
            Arg::Interfaces => self.interfaces(i, addr)?,
            Arg::Ethtool => self.ethtool(i, addr)?,
            Arg::IovIn(count) | Arg::IovOut(count) => {
                self.vector(i, addr, count, matches!(kind, Arg::IovIn(_)))?;
            }
            Arg::MsgIn => message::send(self, i, addr)?,
            Arg::MsgOut => message::receive(self, i, addr)?,
            Arg::MsgsIn(count) => message::send_many(self, i, addr, count)?,
            Arg::MsgsOut(count) => message::receive_many(self, i, addr, count)?,
        }
        Ok(())
    }

    /// Appends bytes to the image and points argument `i` to them.
    pub(super) fn put(&mut self, i: usize, bytes: &[u8]) -> Result<SlotPosition, GatherError> {
        let position = SlotPosition::Image(self.layout.put(bytes)?);
        self.point(i, position);
        Ok(position)
    }

    /// Points argument `i` to a position in the slot.
    pub(super) fn point(&mut self, i: usize, position: SlotPosition) {
        self.args[i] = 0;
        self.layout.point(
            PointerSite::Arg(u8::try_from(i).expect("a system call has at most six arguments")),
            position,
        );
    }

    /// Returns argument `i`, as the program passed it, as an address.
    pub(super) fn pointer(&self, i: usize) -> RemoteAddr {
        RemoteAddr::new(self.original_args[i])
    }

    /// Returns argument `i` as a non-negative `int` count.
    pub(super) fn count(&self, i: usize) -> Result<u64, GatherError> {
        let low = self.original_args[i] & u64::from(u32::MAX);
        if low > i32::MAX.unsigned_abs().into() { Err(GatherError::Invalid) } else { Ok(low) }
    }
}
