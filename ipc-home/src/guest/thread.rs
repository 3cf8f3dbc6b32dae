//! What the guest knows of one thread of a body, beside where it stands.

use bytes::Bytes;
use migration::sys::ptrace::SigInfo;
use migration::travel::supplement::Spent;

use super::direct::Sight;
use super::state::{Again, Birth, InFlight, Standing};
use crate::protocol::FileClass;

/// A thread of a body.
#[derive(Debug)]
pub(super) struct Thread {
    pub(super) pid: u32,
    pub(super) outer: u32,
    /// Calls made so far: the number of the last one.
    pub(super) seq: u64,
    pub(super) standing: Standing,
    pub(super) birth: Option<Birth>,
    /// The address and length of a `munmap` that home has followed, and that the thread is about to make again.
    pub(super) unmapped_at_home: Option<(u64, u64)>,
    pub(super) sight: Sight,
    /// Its processor time at former nodes.
    pub(super) spent_before: Spent,
    /// The child that runs on this thread's memory until it has a program of its own: no signal or stop reaches the
    /// thread before.
    pub(super) lends_memory_to: Option<u32>,
    /// The mask that a call has put in force for its own duration.
    pub(super) mask_in_call: Option<u64>,
    /// A signal came while that mask was in force.
    pub(super) deliver_under: Option<u64>,
    /// The program's, while that of the call is in force here for the signal.
    pub(super) own_mask: Option<u64>,
    /// A signal has woken it in the call that it waits in.
    pub(super) was_woken: bool,
    /// A signal was queued since its last call was taken up, when it seemed to run: it may have been in the next one already.
    pub(super) was_signalled: bool,
    /// The mask that home was told last; before that it has the one from the last node.
    pub(super) told_mask: Option<u64>,
    /// What home blocks beside that, since enough of it waits here.
    pub(super) kept_at_home: u64,
    /// About so many real-time signals wait here for it.
    pub(super) backlog: usize,
    /// A signal has interrupted its call where that was executed, and it does not know yet.
    pub(super) interrupted_at_home: bool,
    /// Frozen during a call.
    pub(super) in_flight: Option<InFlight>,
    /// The answer to that call, come before the thread stood still.
    pub(super) early_answer: Option<(i64, FileClass, Bytes)>,
    /// The call that it will issue again.
    pub(super) again: Option<Again>,
    /// Signals that home has told of: the number of the last one.
    pub(super) signals: u64,
    /// Frozen at the delivery of this signal.
    pub(super) held_signal: Option<SigInfo>,
    /// Where its `rt_sigaction` stores the former action of an ignored SIGTRAP.
    pub(super) former_trap_at: Option<u64>,
    /// Registers to give back at the first stop of a new task.
    pub(super) first_registers: Option<(u64, u64)>,
}

impl Thread {
    pub(super) fn new(pid: u32, outer: u32, seq: u64, standing: Standing) -> Thread {
        Thread {
            pid,
            outer,
            seq,
            standing,
            birth: None,
            unmapped_at_home: None,
            sight: Sight::default(),
            spent_before: Spent::default(),
            lends_memory_to: None,
            mask_in_call: None,
            deliver_under: None,
            own_mask: None,
            was_woken: false,
            was_signalled: false,
            told_mask: None,
            kept_at_home: 0,
            backlog: 0,
            interrupted_at_home: false,
            in_flight: None,
            early_answer: None,
            again: None,
            signals: 0,
            held_signal: None,
            former_trap_at: None,
            first_registers: None,
        }
    }
}
