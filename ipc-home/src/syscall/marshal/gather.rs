//! Gathers a call at the guest, in one pass that marshals each argument according to its kind.

use machine::remote_addr::RemoteAddr;

use super::layout::{SlotLayout, SlotPosition};
use super::memory::{MemFault, Memory, PartialAccessDetector};
use super::request::{OutputCondition, PointerSite, Request};
use super::scatter::OutputDestinations;
use super::split::{ChunkedIo, PiecewiseKind};
use super::text::PATH_BYTES_MAX;
use crate::syscall::classify::{argument_kinds, classify};
use crate::syscall::commands::is_operand_guessed;
use crate::syscall::table::is_forwardable;
use crate::syscall::transfers::{Payload, Transfer};
use crate::syscall::vocabulary::{Arg, Len, Route};
use crate::syscall::{describe, name};

/// A system call whose buffers have been read from the body's memory, ready to be sent home.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatheredCall {
    /// The request to send home.
    pub request: Request,
    /// The input bytes, sent as the frame's tail.
    pub input: Vec<u8>,
    /// Destinations of the outputs in the body's memory.
    pub scatter: OutputDestinations,
    /// Set if the system call has too much data for one request, so that this request is one piece of it.
    pub split: Option<ChunkedIo>,
    /// Set if the result may differ from that of a native call. The request is then the closest approximation possible
    /// away from home.
    pub deviation: Option<Deviation>,
}

/// Why a forwarded system call may behave differently from a native one. Arguments count from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deviation {
    /// The argument with this index does not fit in the argument buffer.
    ArgTooLarge(usize),
    /// Only part of this argument's memory is accessible, and only the kernel knows how much of it the call would use.
    ArgPartlyAccessible(usize),
    /// The size and direction of an `ioctl` operand are guessed from the command number.
    GuessedIoctlOperand,
    /// A `recvmsg` with `MSG_WAITALL` and a control buffer cannot be continued if a return home cuts it short.
    ReceiveAllWithControl,
}

impl Deviation {
    /// Returns a user-facing description of the call and the argument.
    #[must_use]
    pub fn describe(self, nr: u32, args: &[u64; 6]) -> String {
        match self {
            Deviation::ArgTooLarge(i) => format!("{} with too much data in argument {}", name(nr), i + 1),
            Deviation::ArgPartlyAccessible(i) => {
                format!("{} with a partly inaccessible buffer in argument {}", name(nr), i + 1)
            }
            Deviation::GuessedIoctlOperand => describe(nr, args),
            Deviation::ReceiveAllWithControl => "recvmsg with MSG_WAITALL and a control buffer".to_owned(),
        }
    }
}

/// The reason why a call, or one of its arguments, cannot be forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GatherError {
    /// The system call table refuses this call or command with this errno.
    #[error("the system call is refused with errno {0}")]
    RefusedWithErrno(i32),
    /// The call cannot be forwarded unchanged. Its handler or the seccomp filter should have dealt with it.
    #[error("the system call cannot be forwarded to the home node")]
    NotForwarded,
    /// The program passed inaccessible memory.
    #[error("cannot read a buffer of the system call")]
    Fault(#[from] MemFault),
    /// A message does not fit in the argument buffer and must not be truncated.
    #[error("the message is too long to forward to the home node")]
    MessageTooLong,
    /// The control messages exceed the size limit.
    #[error("the control messages are too long to forward to the home node")]
    ControlTooLong,
    /// The call's inputs do not fit the argument buffer.
    #[error("the system call's input buffers are too large to forward to the home node")]
    TooLarge,
    /// An array has more items than fit in the argument buffer. With default limits the kernel would reject it too.
    #[error("an array argument has too many items to forward to the home node")]
    TooManyItems,
    /// A count or length that the kernel would reject too.
    #[error("a count or length argument is out of range")]
    BadLength,
}

impl GatherError {
    /// Returns whether the error is a limitation of forwarding, meaning that the call might have succeeded natively at
    /// home.
    #[must_use]
    pub fn is_forwarding_limit(self) -> bool {
        !matches!(self, GatherError::RefusedWithErrno(_) | GatherError::Fault(_) | GatherError::BadLength)
    }

    /// Returns the (positive) errno with which the program's system call fails.
    #[must_use]
    pub fn errno(self) -> i32 {
        match self {
            GatherError::RefusedWithErrno(errno) => errno,
            GatherError::NotForwarded => libc::ENOSYS,
            GatherError::Fault(_) => libc::EFAULT,
            GatherError::MessageTooLong => libc::EMSGSIZE,
            GatherError::ControlTooLong => libc::ENOBUFS,
            GatherError::TooLarge => libc::E2BIG,
            GatherError::TooManyItems | GatherError::BadLength => libc::EINVAL,
        }
    }
}

/// Reads a call's buffers from the body's memory and builds the request for home.
///
/// # Errors
/// Returns [`GatherError`] if the call cannot succeed; the program gets its errno. Inaccessible memory is not an error
/// here, because home's kernel may detect a different error first.
pub fn gather(nr: u32, args: &[u64; 6], memory: &impl Memory) -> Result<GatheredCall, GatherError> {
    gather_classified(classify(nr, args), nr, args, 0, memory)
}

/// Like [`gather`], for a system call that is already classified. For a large read or write, builds the request for the
/// piece that starts at byte `from`; `args` are the arguments of the whole call.
pub(crate) fn gather_classified(
    class: Route,
    nr: u32,
    args: &[u64; 6],
    from: u64,
    memory: &impl Memory,
) -> Result<GatheredCall, GatherError> {
    match class {
        Route::ComesHome(errno) | Route::Refuse(errno) => return Err(GatherError::RefusedWithErrno(errno)),
        class if !is_forwardable(class) => return Err(GatherError::NotForwarded),
        _ => {}
    }
    let kinds = argument_kinds(nr, args).ok_or(GatherError::NotForwarded)?;
    let memory =
        PartialAccessDetector { memory, had_partial_access: false.into(), is_output_arg: false.into() };
    let mut gather = ArgGatherer {
        nr,
        earlier_piece_bytes: from,
        memory: &memory,
        layout: SlotLayout::default(),
        original_args: args,
        args: *args,
        is_arg_handled: [false; 6],
        split: None,
        deviation: None,
    };
    if from > 0
        && let Some(Transfer { payload: Payload::Length(arg), .. }) = Transfer::of_call(nr.into(), args)
    {
        gather.args[arg] = gather.select_remainder(args[arg], PiecewiseKind::Write).len;
    }
    let mut inexact = is_operand_guessed(nr, args).then_some(Deviation::GuessedIoctlOperand);
    for (i, kind) in kinds.into_iter().enumerate() {
        memory.is_output_arg.set(matches!(kind, Arg::Out(len) if !matches!(len, Len::PointedToBy(_))));
        let checkpoint = gather.layout.checkpoint();
        let before = (gather.args, gather.is_arg_handled, gather.split);
        if let Err(error) = gather.gather_argument(i, kind) {
            inexact = inexact.or(error.is_forwarding_limit().then_some(Deviation::ArgTooLarge(i)));
            gather.layout.roll_back(checkpoint);
            (gather.args, gather.is_arg_handled, gather.split) = before;
            gather.make_argument_fault(i, class, error)?;
        }
        inexact = inexact.or(memory.had_partial_access.get().then_some(Deviation::ArgPartlyAccessible(i)));
    }
    if from > 0 && gather.split.is_none() {
        // This piece will fault, and the call then returns the count of the earlier ones.
        gather.select_remainder(from, PiecewiseKind::Read);
    }
    let (request, image, scatter) = gather.layout.into_request(gather.nr, gather.args)?;
    Ok(GatheredCall {
        request,
        input: image,
        scatter,
        split: gather.split,
        deviation: inexact.or(gather.deviation),
    })
}

/// The state of marshalling one system call's arguments into a request for home.
pub(super) struct ArgGatherer<'m, M> {
    /// Number of the system call that home will execute.
    pub(super) nr: u32,
    /// Bytes that earlier pieces of a split call have transferred.
    pub(super) earlier_piece_bytes: u64,
    pub(super) memory: &'m M,
    pub(super) layout: SlotLayout,
    /// The arguments that the program passed.
    pub(super) original_args: &'m [u64; 6],
    /// The arguments that home passes to its kernel.
    pub(super) args: [u64; 6],
    /// For each argument, whether it is a length that was already marshalled together with its buffer.
    pub(super) is_arg_handled: [bool; 6],
    pub(super) split: Option<ChunkedIo>,
    pub(super) deviation: Option<Deviation>,
}

impl<M: Memory> ArgGatherer<'_, M> {
    fn gather_argument(&mut self, i: usize, kind: Arg) -> Result<(), GatherError> {
        let addr = self.pointer_arg(i);
        match kind {
            Arg::Val | Arg::Fd | Arg::TimeoutMs | Arg::ByCommand => Ok(()),
            _ if self.is_arg_handled[i] => Ok(()),
            Arg::Out(Len::PointedToBy(len_arg)) => self.gather_value_result(i, len_arg, false),
            Arg::InOut(Len::PointedToBy(len_arg)) => self.gather_value_result(i, len_arg, true),
            _ if addr.is_null() => Ok(()),
            Arg::Path | Arg::Text => self.gather_string(i, addr, PATH_BYTES_MAX),
            Arg::TruncatedText(len) => self.gather_string(i, addr, len as usize),
            Arg::Strings => self.gather_string_array(i, addr),
            Arg::In(len) => self.gather_input(i, addr, len),
            Arg::SignalMask => self.gather_input(i, addr, Len::Bytes(8)),
            Arg::Out(len) => self.gather_output(i, addr, len),
            // The kernel writes the remaining timeout back only if it received a message.
            Arg::InOut(len) if i64::from(self.nr) == libc::SYS_recvmmsg => {
                self.gather_in_out(i, addr, len, OutputCondition::ResultAbove(0))
            }
            Arg::InOut(len) => self.gather_in_out(i, addr, len, OutputCondition::Success),
            Arg::InOutEvenOnError(len) => self.gather_in_out(i, addr, len, OutputCondition::Always),
            Arg::Timeout => self.gather_timeout(i, addr),
            Arg::TimeLeft => self.reserve_remaining_time(i, addr),
            Arg::SigsetPair => self.gather_pselect_sigmask(i, addr),
            Arg::Ifconf => self.gather_ifconf(i, addr),
            Arg::Ethtool => self.gather_ethtool(i, addr),
            Arg::IovIn(count) => self.gather_iovecs(i, addr, count, true),
            Arg::IovOut(count) => self.gather_iovecs(i, addr, count, false),
            Arg::MsgIn => self.gather_sendmsg(i, addr),
            Arg::MsgOut => self.gather_recvmsg(i, addr),
            Arg::MsgsIn(count) => self.gather_message_array(i, addr, count, true),
            Arg::MsgsOut(count) => self.gather_message_array(i, addr, count, false),
        }
    }

    /// Appends `bytes` to the request's input, points argument `i` to them, and returns their offset.
    pub(super) fn append_arg(&mut self, i: usize, bytes: &[u8]) -> Result<u32, GatherError> {
        let offset = self.layout.append_input(bytes)?;
        self.point_arg_at(i, SlotPosition::Input(offset));
        Ok(offset)
    }

    /// Points argument `i` to a position in the argument buffer.
    pub(super) fn point_arg_at(&mut self, i: usize, position: SlotPosition) {
        self.args[i] = 0;
        let arg = u8::try_from(i).expect("a system call has at most six arguments");
        self.layout.add_fixup(PointerSite::Arg(arg), position);
    }

    /// Returns argument `i`, as the program passed it, as an address.
    pub(super) fn pointer_arg(&self, i: usize) -> RemoteAddr {
        RemoteAddr::new(self.original_args[i])
    }

    /// Returns argument `i` as a non-negative `int` count.
    pub(super) fn count_arg(&self, i: usize) -> Result<u64, GatherError> {
        let low = self.original_args[i] & u64::from(u32::MAX);
        if low > i32::MAX.unsigned_abs().into() { Err(GatherError::BadLength) } else { Ok(low) }
    }
}
