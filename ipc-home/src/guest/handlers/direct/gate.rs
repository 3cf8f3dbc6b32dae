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

#[derive(Debug, Default)]
pub(super) struct Gate {
    channels: Vec<ChannelId>,
    barrier: Vec<Probe>,
}

impl DirectCalls {
    /// Closes the thread's gate if `message` copies or closes descriptors.
    pub(super) fn close_gate_for(&mut self, bodies: &mut Bodies, tid: HomePid, message: &FromBody) {
        match message {
            FromBody::Spawn { flags, .. } if is_thread(*flags) => {}
            FromBody::ThreadExit(_) => self.close_gate(bodies, tid, Vec::new(), true),
            FromBody::Spawn { .. }
            | FromBody::Exec { .. }
            | FromBody::ProcessExit(_)
            | FromBody::ProcessKilled(_) => {
                let channels =
                    bodies.threads.get(&tid).map(|thread| channels_of(&self.channels, thread.pid, |_| true));
                self.close_gate(bodies, tid, channels.unwrap_or_default(), true);
            }
            _ => {}
        }
    }

    /// Closes the gates of all threads of a process until the channel has fallen back.
    pub(super) fn close_gates_of(&mut self, bodies: &mut Bodies, pid: HomePid, channel: ChannelId) {
        let threads = bodies
            .threads
            .iter()
            .filter(|(_, thread)| thread.pid == pid && self.channels.get(channel).is_some());
        for tid in threads.map(|(tid, _)| *tid).collect::<Vec<_>>() {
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
            bodies.outbox.hold(tid);
            gate.channels.extend(channels);
            gate.barrier.extend(barrier);
        }
    }

    pub(super) fn open_gates(&mut self, outbox: &mut Outbox) {
        let channels = &self.channels;
        let is_due = |_: &HomePid, gate: &mut Gate| {
            gate.channels.iter().all(|id| channels.get(*id).is_none())
                && channels.are_acknowledged(&gate.barrier)
        };
        for (tid, _) in self.gates.extract_if(.., is_due) {
            outbox.release(tid);
        }
    }
}
