//! Gates hold back a thread's messages to home until its direct channels have fallen back and the family's written
//! bytes have been delivered. To the thread and to home this looks like a slow network.

use machine::pid::HomePid;

use super::DirectCalls;
use super::usage::channels_of;
use crate::channels::Probe;
use crate::channels::protocol::ChannelId;
use crate::guest::bodies::Bodies;
use crate::guest::clone::is_thread;
use crate::guest::outbox::Outbox;
use crate::protocol::FromBody;

/// What must happen before the messages of a thread, which are held back, may be sent home.
#[derive(Debug, Default)]
pub(super) struct Gate {
    /// The direct channels that must have fallen back.
    channels: Vec<ChannelId>,
    /// The requests to peer wardens whose acknowledgments confirm that the family's written bytes have been delivered.
    barrier: Vec<Probe>,
}

impl DirectCalls {
    /// Holds back the thread's messages to home if `message` copies or closes descriptors, until the direct channels
    /// among them have fallen back.
    pub(super) fn close_gate_for(&mut self, bodies: &mut Bodies, tid: HomePid, message: &FromBody) {
        match message {
            FromBody::Spawn { flags, .. } if is_thread(*flags) => {}
            FromBody::ThreadExit(_) => self.close_gate(bodies, tid, Vec::new(), true),
            FromBody::Spawn { .. }
            | FromBody::Exec { .. }
            | FromBody::ProcessExit(_)
            | FromBody::ProcessKilled(_) => {
                let channels = bodies.pid_of(tid).map(|pid| channels_of(&self.channels, pid, |_| true));
                self.close_gate(bodies, tid, channels.unwrap_or_default(), true);
            }
            _ => {}
        }
    }

    /// Holds back the messages of all threads of a process to home, until the direct channel has fallen back.
    pub(super) fn close_gates_of(&mut self, bodies: &mut Bodies, pid: HomePid, channel: ChannelId) {
        if self.channels.get(channel).is_none() {
            return;
        }
        for tid in bodies.tids_of(pid) {
            self.close_gate(bodies, tid, vec![channel], false);
        }
    }

    /// Makes these channels fall back, and holds the thread's messages to home until they have.
    pub(super) fn close_gate(
        &mut self,
        bodies: &mut Bodies,
        tid: HomePid,
        channels: Vec<ChannelId>,
        is_visible_to_others: bool,
    ) {
        channels.iter().for_each(|id| self.channels.fall_back(*id));
        let barrier = if is_visible_to_others { self.channels.barrier(None) } else { Vec::new() };
        if !channels.is_empty() || !self.channels.are_acknowledged(&barrier) {
            let gate = self.gates.entry(tid).or_default();
            bodies.outbox.hold_messages(tid);
            gate.channels.extend(channels);
            gate.barrier.extend(barrier);
        }
    }

    /// Releases the held-back messages to home of each thread whose direct channels have fallen back and whose written
    /// bytes are confirmed as delivered.
    pub(super) fn open_gates(&mut self, outbox: &mut Outbox) {
        let channels = &self.channels;
        let is_due = |_: &HomePid, gate: &mut Gate| {
            gate.channels.iter().all(|id| channels.get(*id).is_none())
                && channels.are_acknowledged(&gate.barrier)
        };
        for (tid, _) in self.gates.extract_if(.., is_due) {
            outbox.release_messages(tid);
        }
    }
}
