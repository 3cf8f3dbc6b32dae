//! Gates hold back a thread's messages to home until its direct channels have fallen back and the family's written
//! bytes have been delivered. To the thread and to home this looks like a slow network.

use crate::channels::Probe;
use crate::channels::protocol::ChannelId;
use crate::guest::Guest;
use crate::guest::clone::is_thread;
use crate::guest::effect::Effect;
use crate::protocol::FromBody;

use super::usage::channels_of;

#[derive(Debug, Default)]
pub(super) struct Gate {
    channels: Vec<ChannelId>,
    barrier: Vec<Probe>,
    held_effects: Vec<Effect>,
}

impl Guest {
    /// Returns the next message for home or request to the warden. Order is preserved for each thread.
    pub fn next_effect(&mut self) -> Option<Effect> {
        loop {
            let effect = self.effects.pop_front()?;
            let (Effect::Attach { tid, .. } | Effect::Send { tid, .. } | Effect::ThreadExited { tid }) =
                effect
            else {
                return Some(effect);
            };
            let Some(gate) = self.direct.gates.get_mut(&tid) else { return Some(effect) };
            gate.held_effects.push(effect);
        }
    }

    /// Closes the thread's gate if `message` copies or closes descriptors.
    pub(in crate::guest) fn close_gate_for(&mut self, tid: u32, message: &FromBody) {
        match message {
            FromBody::Spawn { flags, .. } if is_thread(*flags) => {}
            FromBody::ThreadExit(_) => self.close_gate(tid, Vec::new(), true),
            FromBody::Spawn { .. }
            | FromBody::Exec { .. }
            | FromBody::ProcessExit(_)
            | FromBody::ProcessKilled(_) => {
                let channels = self
                    .threads
                    .get(&tid)
                    .map(|thread| channels_of(&self.direct.channels, thread.pid, |_| true));
                self.close_gate(tid, channels.unwrap_or_default(), true);
            }
            _ => {}
        }
    }

    /// Closes the gates of all threads of a process until the channel has fallen back.
    pub(in crate::guest) fn close_gates_of(&mut self, pid: u32, channel: ChannelId) {
        let threads = self
            .threads
            .iter()
            .filter(|(_, thread)| thread.pid == pid && self.direct.channels.get(channel).is_some());
        for tid in threads.map(|(tid, _)| *tid).collect::<Vec<_>>() {
            self.close_gate(tid, vec![channel], false);
        }
    }

    /// Makes these channels fall back, and holds the thread's messages to home until they have.
    pub(super) fn close_gate(&mut self, tid: u32, channels: Vec<ChannelId>, is_visible_to_others: bool) {
        channels.iter().for_each(|id| self.direct.channels.fall_back(*id));
        let barrier = if is_visible_to_others { self.direct.channels.barrier(None) } else { Vec::new() };
        if !channels.is_empty() || !self.direct.channels.are_acknowledged(&barrier) {
            let gate = self.direct.gates.entry(tid).or_default();
            gate.channels.extend(channels);
            gate.barrier.extend(barrier);
        }
    }

    pub(super) fn open_gates(&mut self) {
        let channels = &self.direct.channels;
        let is_due = |_: &u32, gate: &mut Gate| {
            gate.channels.iter().all(|id| channels.get(*id).is_none())
                && channels.are_acknowledged(&gate.barrier)
        };
        for (_, gate) in self.direct.gates.extract_if(.., is_due) {
            gate.held_effects.into_iter().rev().for_each(|effect| self.effects.push_front(effect));
        }
    }
}
