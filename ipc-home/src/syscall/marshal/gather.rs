//! The guest side before the call: one pass over the arguments, each handled as its kind says.

use super::layout::{Layout, Spot};
use super::memory::{Fault, Memory, Watched};
use super::message;
use super::request::{Place, Request, When};
use super::scatter::Scatter;
use super::split::Split;
use crate::syscall::classify::{arguments, classify, travels};
use crate::syscall::commands::is_guessed;
use crate::syscall::vocabulary::{Arg, Class, Len};
use crate::syscall::{describe, name};

/// A gathered call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// What home needs.
    pub request: Request,
    /// The raw tail of the request.
    pub image: Vec<u8>,
    /// Where the outputs go.
    pub scatter: Scatter,
    /// Set if this is one piece of a larger call.
    pub split: Option<Split>,
    /// Set if the call may not end as the program's own would. It is then the nearest that can be had away from home.
    pub inexact: Option<Inexact>,
}

/// Why a gathered call may differ from the program's own. Arguments count from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inexact {
    /// This argument does not fit the slot.
    TooLarge(usize),
    /// The memory of this argument can be used in part, and only the kernel knows how far it gets there.
    EndsEarly(usize),
    /// The operand of a command is guessed from its number.
    Guessed,
}

impl Inexact {
    /// Names the call and the argument, for users.
    #[must_use]
    pub fn describe(self, nr: u32, args: &[u64; 6]) -> String {
        match self {
            Inexact::TooLarge(i) => format!("{} with too much data in argument {}", name(nr), i + 1),
            Inexact::EndsEarly(i) => {
                format!("{} with a partly inaccessible buffer in argument {}", name(nr), i + 1)
            }
            Inexact::Guessed => describe(nr, args),
        }
    }
}

/// Why a call, or one of its arguments, is not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GatherError {
    /// The table refuses this call, or this command of it, with an errno.
    #[error("the call is refused with errno {0}")]
    Refused(i32),
    /// The call does not run at home as it stands; its handler, or the filter, should have taken it.
    #[error("the call is not one that is sent to home")]
    NotForwarded,
    /// The program's memory is not there.
    #[error("a buffer of the call cannot be read")]
    Fault(#[from] Fault),
    /// A message does not fit the slot, and must not be cut.
    #[error("a message is longer than a slot")]
    MessageTooLong,
    /// Control messages beyond the limit.
    #[error("the control messages are longer than a slot takes")]
    ControlTooLong,
    /// The call's inputs do not fit the slot.
    #[error("the inputs of the call are longer than a slot")]
    TooLarge,
    /// An array has more items than a slot takes; with its usual limits the kernel refuses so many, too.
    #[error("an array is longer than a slot")]
    TooMany,
    /// A count or length that the kernel refuses, too.
    #[error("a count or length of the call is out of range")]
    Invalid,
}

impl GatherError {
    /// Whether home's kernel might have made the call, had it been the program's own there: it is the way home that is too
    /// narrow.
    #[must_use]
    pub fn is_ours(self) -> bool {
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

/// Gathers a call.
///
/// # Errors
/// [`GatherError`] if the call cannot succeed; the program gets its errno. Memory that the program cannot use is none, since
/// home's kernel may find another error first.
pub fn gather(nr: u32, args: &[u64; 6], memory: &impl Memory) -> Result<Plan, GatherError> {
    gather_piece(nr, args, 0, memory)
}

/// Gathers the piece of a split call that follows its first `from` bytes; the arguments are the whole call's.
///
/// # Errors
/// As [`gather`].
pub fn gather_piece(nr: u32, args: &[u64; 6], from: u64, memory: &impl Memory) -> Result<Plan, GatherError> {
    match classify(nr, args) {
        Class::ComesHome(errno) | Class::Refuse(errno) => return Err(GatherError::Refused(errno)),
        class if !travels(class) => return Err(GatherError::NotForwarded),
        _ => {}
    }
    let kinds = arguments(nr, args).ok_or(GatherError::NotForwarded)?;
    let memory = Watched::new(memory);
    let mut gather = Gather::new(nr, args, from, &memory);
    let mut inexact = is_guessed(nr, args).then_some(Inexact::Guessed);
    for (i, kind) in kinds.into_iter().enumerate() {
        memory.is_output.set(matches!(kind, Arg::Out(len) if !matches!(len, Len::Deref(_))));
        let before = (gather.layout.mark(), gather.args, gather.handled, gather.split);
        if let Err(error) = gather.argument(i, kind) {
            inexact = inexact.or(error.is_ours().then_some(Inexact::TooLarge(i)));
            gather.layout.go_back(before.0);
            (gather.args, gather.handled, gather.split) = (before.1, before.2, before.3);
            gather.spoil(i, classify(nr, args), error)?;
        }
        inexact = inexact.or(memory.has_met_an_edge().then_some(Inexact::EndsEarly(i)));
    }
    let plan = gather.layout.finish(gather.nr, gather.args, gather.split)?;
    Ok(Plan { inexact, ..plan })
}

pub(super) struct Gather<'m, M> {
    /// The call that home makes.
    pub(super) nr: u32,
    pub(super) from: u64,
    pub(super) memory: &'m M,
    pub(super) layout: Layout,
    /// What the program passed.
    pub(super) given: &'m [u64; 6],
    /// What home passes on.
    pub(super) args: [u64; 6],
    /// Length cells that were handled with the buffer they belong to.
    pub(super) handled: [bool; 6],
    pub(super) split: Option<Split>,
}

impl<'m, M: Memory> Gather<'m, M> {
    fn new(nr: u32, given: &'m [u64; 6], from: u64, memory: &'m M) -> Self {
        let args = *given;
        Gather { nr, from, memory, layout: Layout::default(), given, args, handled: [false; 6], split: None }
    }

    fn argument(&mut self, i: usize, kind: Arg) -> Result<(), GatherError> {
        if matches!(kind, Arg::Val | Arg::Fd | Arg::Millis | Arg::ByCommand) || self.handled[i] {
            return Ok(());
        }
        if let Arg::Out(Len::Deref(cell)) | Arg::InOut(Len::Deref(cell)) = kind {
            return self.value_result(i, cell, matches!(kind, Arg::InOut(_)));
        }
        let addr = self.given[i];
        if addr == 0 {
            return Ok(());
        }
        match kind {
            Arg::Val | Arg::Fd | Arg::Millis | Arg::ByCommand => {}
            Arg::Path | Arg::Text => self.string(i, addr)?,
            Arg::Cut(len) => self.cut_string(i, addr, len as usize)?,
            Arg::Strings => self.strings(i, addr)?,
            Arg::In(len) => self.input(i, addr, len)?,
            Arg::Mask => self.input(i, addr, Len::Bytes(8))?,
            Arg::Out(len) => self.output(i, addr, len)?,
            // The rest of its time is told only with a message.
            Arg::InOut(len) if i64::from(self.nr) == libc::SYS_recvmmsg => {
                self.in_out(i, addr, len, When::Beyond(0))?;
            }
            Arg::InOut(len) => self.in_out(i, addr, len, When::Success)?,
            Arg::Always(len) => self.in_out(i, addr, len, When::Always)?,
            Arg::Timeout => self.timeout(i, addr)?,
            Arg::Remaining => self.remaining(i, addr)?,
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

    /// Puts bytes into the image and lets argument `i` point to them.
    pub(super) fn put(&mut self, i: usize, bytes: &[u8]) -> Result<Spot, GatherError> {
        let spot = Spot::Image(self.layout.put(bytes)?);
        self.point(i, spot);
        Ok(spot)
    }

    /// Lets argument `i` point into the slot.
    pub(super) fn point(&mut self, i: usize, spot: Spot) {
        self.args[i] = 0;
        self.layout.point(Place::Arg(u8::try_from(i).expect("a call has six arguments")), spot);
    }

    /// Argument `i` as the `int` count it is.
    pub(super) fn count(&self, i: usize) -> Result<u64, GatherError> {
        let low = self.given[i] & u64::from(u32::MAX);
        if low > i32::MAX.unsigned_abs().into() { Err(GatherError::Invalid) } else { Ok(low) }
    }
}
