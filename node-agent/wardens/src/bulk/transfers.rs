//! What is remembered of transfers of memory that are under way, or have failed.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use migration::travel::digest;
use migration::travel::pages::Run;

use super::Target;
use crate::memory::Memory;
use crate::parts::Assembly;

#[derive(Default)]
pub(super) struct Transfers {
    /// What belongs to an earlier transfer is not wanted any more.
    pub(super) first: u64,
    /// Nowhere: of a process that has ended.
    pub(super) targets: HashMap<u32, Option<Arc<Target>>>,
    /// What each transfer that is under way has brought.
    pub(super) sums: HashMap<u64, digest::Transfer>,
    pub(super) complete: HashSet<u64>,
    /// Pages of a transfer that did not come to their digest, by process, since its last mark.
    pub(super) damaged: HashMap<u64, Vec<(u32, Vec<Run>)>>,
    /// Answers in a row, by transfer, that had to name some.
    pub(super) repairs: HashMap<u64, u32>,
    /// Why a transfer is of no use, in the words for whoever waits for it.
    pub(super) failures: BTreeMap<u64, String>,
    /// The list of mappings that is arriving in parts, and its transfer.
    parts: (u64, Assembly),
}

impl Transfers {
    /// Nothing is known yet, and transfers before this one are not wanted.
    pub(super) fn starting_at(first: u64) -> Transfers {
        Transfers { first, ..Transfers::default() }
    }

    /// Returns a whole frame: this one, or the one that this part completes.
    pub(super) fn assemble(&mut self, frame: Memory) -> Option<Memory> {
        let Memory::Part { transfer, part } = frame else { return Some(frame) };
        if transfer < self.first {
            return None;
        }
        if self.parts.0 != transfer {
            self.parts = (transfer, Assembly::default());
        }
        self.parts.1.add(&part)
    }

    /// It is over. That it has failed is remembered: more of it may come.
    pub(super) fn forget(&mut self, transfer: u64) {
        self.sums.remove(&transfer);
        self.complete.remove(&transfer);
        self.damaged.remove(&transfer);
        self.repairs.remove(&transfer);
    }

    /// What is remembered of transfers, whose numbers the sender chooses.
    pub(super) fn open(&self) -> usize {
        self.sums.len() + self.complete.len() + self.damaged.len() + self.repairs.len()
    }
}
