//! Brings a family home before the pages of its mapped files fill its memory.
//!
//! At home the kernel reclaims such pages. Here they are anonymous memory, so it would kill the body instead.

use migration::procfs;
use migration::travel::pages::PAGE;

use super::Guest;

/// Compares the bytes that a family has fetched with its memory limit.
#[derive(Debug, Default)]
pub(super) struct Pressure {
    /// The family's memory limit in bytes.
    limit: Option<u64>,
    fetched: u64,
    /// The value of `fetched` at which to check again.
    next_check: u64,
    /// The family has asked to come home for this.
    is_high: bool,
    /// Page faults that are not served meanwhile, since a return takes longer than filling the rest: pid and address.
    held: Vec<(u32, u64)>,
}

impl Guest {
    /// Sets how much memory the family may have here.
    pub fn limit_memory(&mut self, bytes: u64) {
        self.pressure = Pressure { limit: Some(bytes), next_check: bytes / 8, ..Pressure::default() };
    }

    /// Counts pages that home has sent. Once they are an eighth of the limit, the family comes home at three quarters of it.
    pub(super) fn count_fetched(&mut self, pid: u32, bytes: u64) {
        self.pressure.fetched += bytes;
        let Pressure { limit: Some(limit), fetched, next_check, .. } = self.pressure else { return };
        if fetched < next_check {
            return;
        }
        self.pressure.next_check = fetched + limit / 64;
        let own_memory = self.processes.values().filter(|process| !process.borrows_memory);
        let resident: u64 = own_memory.map(|process| resident_bytes(process.outer)).sum();
        if resident >= limit / 4 * 3 && self.can_come_home(pid) {
            self.pressure.is_high = self.comes_home(pid, "mapped files that its guest has no memory for");
        }
    }

    /// A thread has touched a missing page.
    pub(super) fn faulted(&mut self, pid: u32, addr: u64) {
        if self.holds_faults() { self.pressure.held.push((pid, addr)) } else { self.missing(pid, addr) }
    }

    /// Serves the faults that were held, if they are in the way of a return by now.
    pub fn serve_held_faults(&mut self) {
        if !self.pressure.held.is_empty() && !self.holds_faults() {
            std::mem::take(&mut self.pressure.held)
                .into_iter()
                .for_each(|(pid, addr)| self.missing(pid, addr));
        }
    }

    /// A thread that faults inside the kernel neither stops nor ends its call before it has its page.
    fn holds_faults(&self) -> bool {
        self.pressure.is_high && self.has_asked_home && !self.freezing && !self.is_busy()
    }
}

/// Zero for a process that is gone.
fn resident_bytes(outer: u32) -> u64 {
    procfs::stat_field(outer, RESIDENT_PAGES_FIELD).unwrap_or(0) * PAGE
}

/// `rss` in proc(5)'s list for `stat`.
const RESIDENT_PAGES_FIELD: usize = 24;
