//! Before a direct channel opens, calls that are blocked on its descriptor at home are interrupted and continued on the
//! guest.

use bytes::Bytes;
use machine::pid::HomePid;
use machine::sys::ptrace::RESTART_ALWAYS;
use migration::travel::image::RemainingTimeout;

use super::transfer::{Buffers, Direction, direction};
use super::usage::{ChannelUse, channels_of};
use super::{DirectCalls, Progress};
use crate::channels::Phase;
use crate::channels::protocol::ChannelId;
use crate::guest::bodies::Bodies;
use crate::guest::memory::MemoryView;
use crate::guest::replies::is_restart;
use crate::guest::state::{PendingCall, PendingKind, ThreadState, TrapWait};
use crate::guest::thread::Thread;
use crate::protocol::FromBody;

impl DirectCalls {
    pub(super) fn recall_calls(&mut self, bodies: &mut Bodies, is_freezing: bool) {
        self.recalled.retain(|tid| bodies.threads.contains_key(tid));
        let recalling = self.channels.iter().filter(|(_, channel)| channel.phase == Phase::Recalling);
        let recalling: Vec<ChannelId> = recalling.map(|(id, _)| id).collect();
        if recalling.is_empty() {
            return;
        }
        let mut awaited = Vec::new();
        let calls: Vec<_> = bodies
            .threads
            .iter()
            .filter_map(|(tid, thread)| {
                Some((*tid, thread.seq, self.usage_at_home(bodies, thread, is_freezing)?))
            })
            .collect();
        for (tid, seq, usage) in calls {
            let can_continue_locally = !matches!(usage, ChannelUse::Other(_));
            for id in usage.channels().into_iter().filter(|id| recalling.contains(id)) {
                awaited.push(id);
                if !can_continue_locally {
                    self.channels.fall_back(id);
                } else if self.recalled.insert(tid) {
                    bodies.outbox.send(tid, FromBody::Interrupt { seq }, Bytes::new());
                }
            }
        }
        recalling
            .into_iter()
            .filter(|id| !awaited.contains(id))
            .for_each(|id| self.channels.on_calls_recalled(id));
    }

    /// Returns how the call that home may be executing for this thread uses the channels.
    fn usage_at_home(&self, bodies: &Bodies, thread: &Thread, is_freezing: bool) -> Option<ChannelUse> {
        let (channels, process) = (&self.channels, bodies.processes.get(&thread.pid)?);
        let usage =
            |nr, args| ChannelUse::classify(channels, thread.pid, (nr, args), &MemoryView::new(process));
        let copies_or_closes =
            matches!(thread.state, ThreadState::Trapped(_, TrapWait::Clone(_) | TrapWait::Exec));
        match &thread.state {
            _ if copies_or_closes || process.is_exiting || is_freezing => {
                Some(ChannelUse::Other(channels_of(channels, thread.pid, |_| true)))
            }
            // Only home knows the progress of these calls.
            ThreadState::Waiting(_, call)
                if call.is_unresolved || call.remaining_timeout == RemainingTimeout::AtHome =>
            {
                Some(ChannelUse::Other(usage(call.nr, &call.args).channels()))
            }
            ThreadState::Waiting(_, call @ PendingCall { kind: PendingKind::Forwarded { .. }, .. }) => {
                Some(usage(call.nr, &call.args))
            }
            _ => thread
                .interrupted_call
                .as_ref()
                .map(|interrupted| ChannelUse::Other(usage(interrupted.nr, &interrupted.args).channels())),
        }
    }

    /// Returns whether the result comes from our own interruption of the call. The call must then be routed again
    /// instead of returning to the program.
    pub(super) fn must_reroute(
        &mut self,
        bodies: &Bodies,
        tid: HomePid,
        call: &mut PendingCall,
        result: i64,
    ) -> bool {
        if !self.recalled.remove(&tid) {
            return false;
        }
        let buffers = bodies
            .process_of(tid)
            .and_then(|process| Buffers::from_args((call.nr, &call.args), &MemoryView::new(process)));
        let moved = call.transferred + result.max(0).cast_unsigned();
        let is_short_write = result > 0
            && direction(call.nr) == Some(Direction::Out)
            && buffers.is_some_and(|buffers| moved < buffers.total());
        if is_short_write || was_interrupted(result) {
            let has_slept = call.is_restarted || result != RESTART_ALWAYS;
            (call.transferred, call.kind) =
                (moved, PendingKind::Held(Box::new(Progress { has_slept, ..Progress::default() })));
        }
        call.is_held_with::<Progress>()
    }
}

pub(super) fn was_interrupted(result: i64) -> bool {
    is_restart(result) || result == -i64::from(libc::EINTR)
}
