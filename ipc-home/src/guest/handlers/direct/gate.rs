//! Gates hold back a thread's messages to home until its direct channels have fallen back and the family's written
//! bytes have been delivered. To the thread and to home this looks like a slow network.

use machine::pid::HomePid;

use super::DirectChannelHandler;
use super::usage::channels_of;
use crate::channels::PendingPing;
use crate::channels::protocol::ChannelId;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::clone::is_thread;
use crate::guest::uplink::Uplink;
use crate::protocol::FromBody;

/// What must happen before the messages of a thread, which are held back, may be sent home.
#[derive(Debug, Default)]
pub(super) struct MessageHoldConditions {
    /// The direct channels that must have fallen back.
    awaited_fallbacks: Vec<ChannelId>,
    /// The requests to peer wardens whose acknowledgments confirm that the family's written bytes have been delivered.
    delivery_pings: Vec<PendingPing>,
}

impl DirectChannelHandler {
    /// Holds back the thread's messages to home if `message` copies or closes descriptors, until the direct channels
    /// among them have fallen back. Other processes can see its effect, so it also waits for the bytes written so far.
    pub(super) fn hold_if_fds_change(&mut self, bodies: &mut Bodies, tid: HomePid, message: &FromBody) {
        match message {
            FromBody::CloneTask { flags, .. } if is_thread(*flags) => {}
            FromBody::ThreadExit(_) | FromBody::RemoteAccess { .. } => {
                self.hold_until_fallback(bodies, tid, Vec::new(), true)
            }
            FromBody::CloneTask { .. }
            | FromBody::Exec { .. }
            | FromBody::ProcessExit(_)
            | FromBody::ProcessKilled(_) => {
                let channels = bodies.pid_of(tid).map(|pid| channels_of(&self.channels, pid, |_| true));
                self.hold_until_fallback(bodies, tid, channels.unwrap_or_default(), true);
            }
            _ => {}
        }
    }

    /// Holds back the messages of all threads of a process to home, until the direct channel has fallen back.
    pub(super) fn hold_process_messages(&mut self, bodies: &mut Bodies, pid: HomePid, channel: ChannelId) {
        if self.channels.get(channel).is_none() {
            return;
        }
        for tid in bodies.tids_of(pid) {
            self.hold_until_fallback(bodies, tid, vec![channel], false);
        }
    }

    /// Makes these channels fall back, and holds the thread's messages to home until they have.
    pub(super) fn hold_until_fallback(
        &mut self,
        bodies: &mut Bodies,
        tid: HomePid,
        channels: Vec<ChannelId>,
        is_visible_to_others: bool,
    ) {
        channels.iter().for_each(|id| self.channels.fall_back(*id));
        let barrier = if is_visible_to_others { self.channels.write_barrier(None) } else { Vec::new() };
        if !channels.is_empty() || !self.channels.are_pings_acked(&barrier) {
            let hold = self.message_holds.entry(tid).or_default();
            bodies.uplink.hold_for_channels(tid);
            hold.awaited_fallbacks.extend(channels);
            hold.delivery_pings.extend(barrier);
        }
    }

    /// Releases the held-back messages to home of each thread whose direct channels have fallen back and whose written
    /// bytes are confirmed as delivered.
    pub(crate) fn release_ready_holds(&mut self, uplink: &mut Uplink) {
        let channels = &self.channels;
        let is_due = |_: &HomePid, hold: &mut MessageHoldConditions| {
            hold.awaited_fallbacks.iter().all(|id| channels.get(*id).is_none())
                && channels.are_pings_acked(&hold.delivery_pings)
        };
        for (tid, _) in self.message_holds.extract_if(.., is_due) {
            uplink.release_for_channels(tid);
        }
    }
}
