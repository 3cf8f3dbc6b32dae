//! What is remembered of transfers of memory that are under way, or have failed.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use migration::travel::digest;
use migration::travel::pages::Run;

use super::Target;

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
}

impl Transfers {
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
