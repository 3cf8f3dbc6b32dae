//! The plain data of deputies: where each shadow thread stands, what it has to do, what there is to tell.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::time::Instant;

use bytes::Bytes;
use migration::process::deadline::Deadline;
use migration::process::tracee::{Running, Stopped, TraceError};
use migration::sys::ptrace::Registers;
use migration::travel::image::SignalAction;

use super::freeing::Freeing;
use super::slots::Slots;
use super::work::{Call, Work};
use crate::protocol::ToBody;
use crate::replies::Replies;
use crate::ways::protocol::Descriptor;

/// A process of the family, as home keeps it.
#[derive(Debug)]
pub struct Home {
    /// `/proc/PID/mem`.
    pub memory: File,
    /// The program's own signal actions, by number; those that are missing are the default.
    pub actions: BTreeMap<i32, SignalAction>,
    /// Call buffers of its shadow threads.
    pub(super) slots: Slots,
    /// Pages of the program that the deputy has, too.
    pub anchored: BTreeSet<u64>,
    /// Memory that its body has taken along.
    pub(super) freeing: Freeing,
    /// Its body is a child of `vfork` without a program of its own, which cannot come home.
    pub(super) borrows_memory: bool,
}

/// Where a shadow thread stands.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost every forwarded call an allocation")]
pub enum Shadow {
    /// Stopped at homing's code, ready for work.
    Parked(Stopped),
    /// In pause(2): it hears signals.
    Dozing(Running),
    /// Executing a call.
    Calling(Running, Call),
    /// On its way into exit(2): a stop that was asked for before must not keep it.
    Ending(Running),
    /// Gone, or about to be: its end will be reported.
    Lost,
}

impl Shadow {
    /// For logs, which must not show what a call carries.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Shadow::Parked(_) => "parked",
            Shadow::Dozing(_) => "dozing",
            Shadow::Calling(_, call) => crate::syscall::name(call.nr),
            Shadow::Ending(_) => "ending",
            Shadow::Lost => "lost",
        }
    }
}

/// A shadow thread.
#[derive(Debug)]
pub(super) struct Thread {
    pub(super) pid: u32,
    /// The number of its call buffer; mapped on its first use.
    pub(super) slot: u32,
    pub(super) slot_mapped: bool,
    /// The body thread's signal mask.
    pub(super) mask: u64,
    pub(super) state: Shadow,
    /// Registers that no call changes, such as the segments; read before the first one.
    base: Option<Registers>,
    pub(super) queue: VecDeque<Work>,
    /// The mappings of a body, with its pid, for the next call that ends.
    pub(super) mappings: Option<(u32, Bytes)>,
    /// For a body thread that asks again.
    pub(super) replies: Replies<(ToBody, Bytes)>,
    /// It has made no call since the freeze: the restart block of the call that it was in is still there.
    pub(super) keeps_block: bool,
    /// The deadline of the call that the last freeze or recall has interrupted, until the next call.
    pub(super) deadline: Option<Deadline>,
    /// Its body was killed, and it is to end by the same signal.
    pub(super) is_dying: bool,
    /// Signals forwarded so far: the number of the last one.
    pub(super) signals: u64,
    /// Those that the body may not have heard of yet.
    pub(super) unheard: VecDeque<(u64, Vec<u8>)>,
    /// It dozes and was interrupted because it has work.
    pub(super) roused: bool,
    /// Its call was interrupted because a signal at the guest ends it.
    pub(super) settling: bool,
    /// Stopped by job control, and the body told so.
    pub(super) job_stopped: bool,
    pub(super) parked_at: Instant,
}

/// What there is to tell the body, or to do for the warden.
#[derive(Debug)]
pub enum Effect {
    /// To the body thread of the same id.
    Send {
        /// The body thread.
        tid: u32,
        /// The message.
        message: ToBody,
        /// The frame's tail.
        tail: Bytes,
    },
    /// A process has mapped a file.
    Mapped {
        /// The process.
        pid: u32,
    },
    /// A process waits before a fork until the warden has brought the family home.
    Fork {
        /// The process.
        pid: u32,
    },
    /// This thread has opened a file, and is about to hear of it.
    Opened(u32, Descriptor),
    /// A thread has a new program image; nothing of it has run yet.
    Exec {
        /// The process, and from now on the thread's id.
        pid: u32,
        /// The thread.
        task: Stopped,
    },
    /// A thread of the family has ended at home; what was for it goes nowhere.
    Silent {
        /// The thread that has ended.
        tid: u32,
    },
    /// A process of the family has ended at home.
    Gone {
        /// The process that has ended.
        pid: u32,
    },
}

impl Thread {
    pub(super) fn new(pid: u32, slot: u32, mask: u64, state: Shadow) -> Thread {
        Thread {
            pid,
            slot,
            slot_mapped: true,
            mask,
            state,
            base: None,
            queue: VecDeque::new(),
            mappings: None,
            replies: Replies::default(),
            keeps_block: false,
            deadline: None,
            is_dying: false,
            signals: 0,
            unheard: VecDeque::new(),
            roused: false,
            settling: false,
            job_stopped: false,
            parked_at: Instant::now(),
        }
    }

    /// Puts work behind what there is. A program can change its signal actions faster than home takes note of it, and a
    /// guest can say anything.
    pub(super) fn add(&mut self, work: Work) {
        let behind_calls = self.queue.iter().rposition(Work::is_call).map_or(0, |at| at + 1);
        let replaced = (behind_calls..self.queue.len()).find(|at| self.queue[*at].is_replaced_by(&work));
        match replaced {
            Some(at) => self.queue[at] = work,
            None if self.queue.len() < WORK_MAX => self.queue.push_back(work),
            None => tracing::warn!(work = work.name(), "more than a thread can have to do"),
        }
    }

    /// Whether the body has heard of enough signals to be told of more: the others wait in home's kernel, which joins those
    /// that are alike.
    pub(super) fn hears(&self) -> bool {
        self.unheard.len() < UNHEARD_MAX
    }

    pub(super) fn park(&mut self, task: Stopped) -> Shadow {
        self.parked_at = Instant::now();
        // A stop that was asked for may still come, in whatever the thread does next; there it is passed over. Were it
        // waited for, nobody would ever ask again.
        self.roused = false;
        Shadow::Parked(task)
    }

    /// What a call leaves of the registers; to ask the kernel each time would be one more ptrace call for each.
    pub(super) fn base(&mut self, task: &Stopped) -> Result<Registers, TraceError> {
        if let Some(base) = self.base {
            return Ok(base);
        }
        let base = task.registers()?;
        self.base = Some(base);
        Ok(base)
    }

    /// The numbers of the calls that wait for their turn.
    pub(super) fn queued(&self) -> Vec<u64> {
        self.queue
            .iter()
            .filter_map(|work| match work {
                Work::Call { seq, .. } | Work::MapFile { seq, .. } | Work::Exec { seq, .. } => Some(*seq),
                _ => None,
            })
            .collect()
    }

    /// A later call has come, so nobody waits for the one under way: the guest's `Interrupt` was lost in a move.
    pub(super) fn give_up_call(&mut self) {
        if let (Shadow::Calling(task, _), false) = (&self.state, self.settling) {
            self.settling = task.interrupt().is_ok();
        }
    }

    /// Whether the call of this number is being executed, or will be.
    pub(super) fn is_at(&self, seq: u64) -> bool {
        matches!(&self.state, Shadow::Calling(_, call) if call.seq == seq)
            || self.queue.iter().any(|work| work.call().is_some_and(|(queued, ..)| queued == seq))
    }

    /// Job control lets the process go on.
    pub(super) fn continued(&mut self, effects: &mut VecDeque<Effect>, tid: u32) {
        if std::mem::take(&mut self.job_stopped) {
            effects.push_back(Effect::Send { tid, message: ToBody::Continue, tail: Bytes::new() });
        }
    }
}

/// A call, the mask and all signal actions before it and behind it, and some ends.
const WORK_MAX: usize = 256;

/// Signals that a body was told of and may not have heard of yet.
const UNHEARD_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_cannot_give_a_thread_any_amount_of_work() {
        let action = |handler| SignalAction { handler, ..SignalAction::default() };
        let mut thread = Thread::new(7, 0, 0, Shadow::Lost);
        for round in 0..10_000 {
            thread.add(Work::Mask(round));
            thread.add(Work::Action(10, action(round)));
            thread.add(Work::Action(12, action(round)));
        }
        assert_eq!(thread.queue.len(), 3);
        assert!(matches!(thread.queue[0], Work::Mask(9_999)));
        assert!(matches!(&thread.queue[2], Work::Action(12, last) if last.handler == 9_999));
        thread.add(Work::MapFile { seq: 1, args: [0; 6] });
        // What was so before the call stays so for the call.
        thread.add(Work::Mask(1));
        assert_eq!(thread.queue.len(), 5);
        (0..10_000).for_each(|seq| thread.add(Work::MapFile { seq, args: [0; 6] }));
        assert_eq!(thread.queue.len(), WORK_MAX);
    }
}
