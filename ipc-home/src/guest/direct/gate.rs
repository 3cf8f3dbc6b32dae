//! Gates hold back a thread's messages to home until its direct channels have fallen back and the family's written
//! bytes have been delivered. To the thread and to home this looks like a slow network.

use crate::guest::Guest;
use crate::guest::clone::is_thread;
use crate::guest::effect::Effect;
use crate::protocol::FromBody;
use crate::ways::Probe;
use crate::ways::protocol::WayId;

use super::usage::ways_of;

#[derive(Debug, Default)]
pub(super) struct Gate {
    ways: Vec<WayId>,
    barrier: Vec<Probe>,
    kept: Vec<Effect>,
}

impl Guest {
    /// Returns the next message for home or request to the warden. Order is preserved for each thread.
    pub fn take(&mut self) -> Option<Effect> {
        loop {
            let effect = self.effects.pop_front()?;
            let (Effect::Attach { tid, .. } | Effect::Send { tid, .. } | Effect::Silent { tid }) = effect
            else {
                return Some(effect);
            };
            let Some(gate) = self.direct.gates.get_mut(&tid) else { return Some(effect) };
            gate.kept.push(effect);
        }
    }

    /// Closes the thread's gate if `message` copies or closes descriptors.
    pub(in crate::guest) fn close_gate_for(&mut self, tid: u32, message: &FromBody) {
        match message {
            FromBody::Birth { flags, .. } if is_thread(*flags) => {}
            FromBody::ThreadExit(_) => self.close_gate(tid, Vec::new(), true),
            FromBody::Birth { .. }
            | FromBody::Exec { .. }
            | FromBody::ProcessExit(_)
            | FromBody::ProcessKilled(_) => {
                let ways =
                    self.threads.get(&tid).map(|thread| ways_of(&self.direct.ways, thread.pid, |_| true));
                self.close_gate(tid, ways.unwrap_or_default(), true);
            }
            _ => {}
        }
    }

    /// Closes the gates of all threads of a process until the channel has fallen back.
    pub(in crate::guest) fn close_gates_of(&mut self, pid: u32, way: WayId) {
        let threads = self
            .threads
            .iter()
            .filter(|(_, thread)| thread.pid == pid && self.direct.ways.get(way).is_some());
        for tid in threads.map(|(tid, _)| *tid).collect::<Vec<_>>() {
            self.close_gate(tid, vec![way], false);
        }
    }

    /// Makes these channels fall back, and holds the thread's messages to home until they have.
    pub(super) fn close_gate(&mut self, tid: u32, ways: Vec<WayId>, tells_others: bool) {
        ways.iter().for_each(|id| self.direct.ways.fold(*id));
        let barrier = if tells_others { self.direct.ways.barrier(None) } else { Vec::new() };
        if !ways.is_empty() || !self.direct.ways.are_answered(&barrier) {
            let gate = self.direct.gates.entry(tid).or_default();
            gate.ways.extend(ways);
            gate.barrier.extend(barrier);
        }
    }

    pub(super) fn open_gates(&mut self) {
        let ways = &self.direct.ways;
        let is_due = |_: &u32, gate: &mut Gate| {
            gate.ways.iter().all(|id| ways.get(*id).is_none()) && ways.are_answered(&gate.barrier)
        };
        for (_, gate) in self.direct.gates.extract_if(.., is_due) {
            gate.kept.into_iter().rev().for_each(|effect| self.effects.push_front(effect));
        }
    }
}
