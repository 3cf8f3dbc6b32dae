//! Before a direct channel opens, calls that are blocked on its descriptor at home are interrupted and continued on the
//! guest.

use machine::sys::ptrace::ERESTARTNOINTR;
use migration::process::deadline::is_interruption;
use migration::travel::image::RemainingTimeout;

use super::transfer::{Direction, IoArgs, direction};
use super::usage::ChannelUse;
use super::{DirectChannelHandler, Progress};
use crate::channels::Phase;
use crate::channels::protocol::ChannelId;
use crate::guest::memory::BodyMemory;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::{CallWait, PendingCall, StopWait, ThreadState};
use crate::guest::tasks::thread::Thread;
use crate::protocol::FromBody;
use crate::syscall::descriptors::DescriptorEffect;

impl DirectChannelHandler {
    /// Asks home to interrupt the calls that use a channel that is about to open, so that they continue on the guest.
    /// If such a call cannot, the channel falls back instead.
    pub(crate) fn interrupt_home_calls(&mut self, bodies: &mut Bodies) {
        self.interrupted_tids.retain(|tid| bodies.threads.contains_key(tid));
        let recalling = bodies
            .uplink
            .descriptors
            .channels
            .iter()
            .filter(|(_, channel)| channel.phase == Phase::InterruptingCalls);
        let recalling: Vec<ChannelId> = recalling.map(|(id, _)| id).collect();
        if recalling.is_empty() {
            return;
        }
        let mut awaited = Vec::new();
        let calls = bodies
            .threads
            .iter()
            .filter_map(|(tid, thread)| Some((*tid, thread.seq, channel_use_at_home(bodies, thread)?)));
        for (tid, seq, usage) in calls.collect::<Vec<_>>() {
            let can_continue_locally = !matches!(usage, ChannelUse::NeedsFallback(_));
            for id in usage.channels().into_iter().filter(|id| recalling.contains(id)) {
                awaited.push(id);
                if !can_continue_locally {
                    bodies.uplink.descriptors.channels.fall_back(id);
                } else if self.interrupted_tids.insert(tid) {
                    bodies.uplink.send(tid, FromBody::InterruptCall { seq });
                }
            }
        }
        for id in recalling.into_iter().filter(|id| !awaited.contains(id)) {
            bodies.uplink.descriptors.channels.on_calls_interrupted(id);
        }
    }

    /// Returns whether home interrupted a forwarded call only because the warden asked it to, for a direct channel that
    /// is opening. The call must then be dispatched again instead of returning to the program.
    pub(super) fn must_redispatch(&mut self, bodies: &Bodies, call: &mut PendingCall, result: i64) -> bool {
        if !self.interrupted_tids.remove(&call.tid) {
            return false;
        }
        let buffers =
            bodies.memory_of(call.tid).and_then(|view| IoArgs::from_args((call.nr, &call.args), &view));
        let moved = call.transferred + result.max(0).cast_unsigned();
        let is_short_write = result > 0
            && direction(call.nr) == Some(Direction::Write)
            && buffers.is_some_and(|buffers| moved < buffers.total_bytes());
        if is_short_write || is_interruption(result) {
            let has_slept = call.is_restarted || result != ERESTARTNOINTR;
            (call.transferred, call.wait_state) =
                (moved, CallWait::HeldByHandler(Box::new(Progress { has_slept, ..Progress::default() })));
        }
        call.has_handler_state::<Progress>()
    }
}

/// Returns how the system call that home may be executing for this thread uses the family's direct channels.
fn channel_use_at_home(bodies: &Bodies, thread: &Thread) -> Option<ChannelUse> {
    let (table, process) = (&bodies.uplink.descriptors, bodies.processes.get(&thread.pid)?);
    let usage = |nr, args| {
        ChannelUse::classify(
            table,
            thread.pid,
            (nr, args),
            DescriptorEffect::of_call(nr, args),
            &BodyMemory::new(process),
        )
    };
    let copies_or_closes =
        matches!(thread.state, ThreadState::Trapped(_, StopWait::Clone(_) | StopWait::ExecReply));
    let has_replaced = table.has_replaced_descriptor(thread.pid);
    match &thread.state {
        _ if copies_or_closes || has_replaced || process.is_exiting || bodies.freeze.is_active => {
            Some(ChannelUse::NeedsFallback(table.channels_of(thread.pid, |_| true)))
        }
        // Only home knows the progress of these calls.
        ThreadState::Waiting(_, call)
            if call.is_outcome_unknown || call.remaining_timeout == RemainingTimeout::InRestartBlock =>
        {
            Some(ChannelUse::NeedsFallback(usage(call.nr, &call.args).channels()))
        }
        ThreadState::Waiting(_, call @ PendingCall { wait_state: CallWait::Forwarded { .. }, .. }) => {
            Some(usage(call.nr, &call.args))
        }
        _ => thread
            .interrupted_call
            .as_ref()
            .map(|call| ChannelUse::NeedsFallback(usage(call.nr, &call.args).channels())),
    }
}
