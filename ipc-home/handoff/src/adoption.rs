//! Decides whether a process at home may join a family that is away.
//!
//! An adoption begins no epoch, so only the PID tells the new body's messages from those of an earlier one. Those travel
//! on streams of their own, and can arrive at any later time. A family therefore never adopts an ID that it has had before.

use std::collections::BTreeSet;

/// The IDs that a family cannot adopt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct AdoptionGate {
    used_ids: BTreeSet<u32>,
    is_closed: bool,
}

impl AdoptionGate {
    /// Returns whether the family may still adopt any process.
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.is_closed
    }

    /// Returns whether this process may be sent to the guest, and then never allows its PID again.
    pub fn admit(&mut self, pid: u32) -> bool {
        let is_admitted = self.is_open() && !self.used_ids.contains(&pid);
        self.retire(pid);
        is_admitted
    }

    /// Records the ID of a thread or process that has left the family.
    pub fn retire(&mut self, id: u32) {
        if self.is_open() && self.used_ids.insert(id) && self.used_ids.len() >= USED_IDS_MAX {
            self.close();
        }
    }

    /// Ends the adoptions for good.
    pub fn close(&mut self) {
        *self = AdoptionGate { used_ids: BTreeSet::new(), is_closed: true };
    }
}

/// The number of used IDs at which a family stops adopting. It is an eighth of the smallest usual `pid_max`.
const USED_IDS_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_id_is_admitted_again_even_beyond_the_limit() {
        let mut gate = AdoptionGate::default();
        gate.retire(0);
        assert_eq!(
            (0..10_000).flat_map(|pid| [pid, pid]).filter(|pid| gate.admit(*pid)).count(),
            USED_IDS_MAX - 1
        );
        assert!(!gate.is_open() && !gate.admit(1));
    }
}
