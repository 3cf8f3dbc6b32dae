//! Keeps the pages of mapped files from filling a family's memory. Clean pages are dropped, and if that is not enough,
//! the family comes home.
//!
//! At home the kernel can reclaim such pages. On a guest they are anonymous memory, so the kernel would OOM-kill the
//! body instead.

use std::time::{Duration, Instant};

use machine::pid::HomePid;
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use migration::travel::clean;
use migration::travel::pages::PAGE;

use super::{Pager, request_page};
use crate::guest::GuestFamily;
use crate::guest::calls::come_home::try_come_home;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::ThreadState;
use crate::guest::tasks::thread::Thread;

/// Compares the bytes of mapped files that a family has fetched from home with its memory limit.
#[derive(Debug, Default)]
pub(crate) struct MemoryPressure {
    /// The family's memory limit in bytes.
    limit: Option<u64>,
    fetched_bytes: u64,
    /// The number of fetched bytes at which the memory use is checked again.
    next_check_bytes: u64,
    /// The family has requested to come home because of memory pressure.
    wants_home: bool,
    /// Page faults (PID and address) that are deferred until the family is home, because serving them would exhaust
    /// memory before the migration completes.
    deferred_faults: Vec<(HomePid, RemoteAddr)>,
    page_drop: CleanPageDrop,
}

/// Progress of evicting the unmodified file pages that were fetched from home, with the PID whose page fetch triggered
/// it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CleanPageDrop {
    #[default]
    NotDue,
    /// Clean file pages will be dropped as soon as the family can be stopped.
    Due(HomePid),
    /// The family's threads are being stopped so that clean file pages can be dropped, and have until this deadline.
    StoppingThreads(HomePid, Instant),
}

impl MemoryPressure {
    /// Records that the frozen family has resumed. The next check of its memory decides whether clean file pages must
    /// still be dropped.
    pub(crate) fn on_thaw(&mut self) {
        self.page_drop = CleanPageDrop::NotDue;
    }

    /// Returns how many bytes a process may get at once without having asked for them.
    pub(crate) fn spare_bytes(&self) -> u64 {
        let is_short = self.page_drop != CleanPageDrop::NotDue || self.wants_home;
        if is_short { 0 } else { self.limit.map_or(u64::MAX, |limit| limit / 64) }
    }

    fn come_home_for_memory(&mut self, bodies: &mut Bodies, pid: HomePid) {
        if bodies.can_come_home(pid) {
            self.wants_home = try_come_home(bodies, pid, "mapped files that its guest has no memory for");
        }
    }
}

impl Pager {
    /// Sets how much memory the family may have here.
    pub fn limit_memory(&mut self, bytes: u64) {
        self.pressure =
            MemoryPressure { limit: Some(bytes), next_check_bytes: bytes / 8, ..MemoryPressure::default() };
    }

    /// Returns the bytes of mapped files that the family has fetched, which is the most that dropping pages can free.
    #[must_use]
    pub fn fetched_bytes(&self) -> u64 {
        self.pressure.fetched_bytes
    }

    /// Counts pages fetched from home. Once they total an eighth of the memory limit, clean pages are dropped when
    /// usage reaches three quarters of the limit.
    pub(crate) fn count_fetched_bytes(&mut self, bodies: &mut Bodies, pid: HomePid, bytes: u64) {
        self.pressure.fetched_bytes += bytes;
        let Some(limit) = self.pressure.limit else { return };
        let fetched = self.pressure.fetched_bytes;
        if fetched < self.pressure.next_check_bytes {
            return;
        }
        self.pressure.next_check_bytes = fetched + limit / 64;
        let resident = bodies.resident_bytes();
        if resident < limit / 4 * 3 || self.is_dropping_pages() {
            return;
        }
        // A family cannot be stopped while it has a direct channel, or during an mmap or a fork.
        let is_late = self.pressure.page_drop != CleanPageDrop::NotDue && resident >= limit / 8 * 7;
        if is_late || bodies.uplink.depends_on_channels() || bodies.uplink.has_requested_recall {
            self.pressure.come_home_for_memory(bodies, pid);
        }
        self.pressure.page_drop = CleanPageDrop::Due(pid);
    }

    /// Returns whether the family is being stopped to drop its clean pages. It resumes automatically afterwards.
    #[must_use]
    pub fn is_dropping_pages(&self) -> bool {
        matches!(self.pressure.page_drop, CleanPageDrop::StoppingThreads(..))
    }

    /// Handles a fault on a missing page, or defers it under memory pressure.
    pub(crate) fn on_page_fault(&mut self, bodies: &mut Bodies, pid: HomePid, addr: RemoteAddr) {
        if self.defers_faults(bodies) {
            self.pressure.deferred_faults.push((pid, addr))
        } else {
            request_page(bodies, pid, addr)
        }
    }

    /// Serves the page faults that were deferred under memory pressure, if they would now block the migration home.
    pub fn serve_deferred_faults(&mut self, bodies: &mut Bodies) {
        if !self.pressure.deferred_faults.is_empty() && !self.defers_faults(bodies) {
            std::mem::take(&mut self.pressure.deferred_faults)
                .into_iter()
                .for_each(|(pid, addr)| request_page(bodies, pid, addr));
        }
    }

    /// Returns whether page faults are deferred because memory is short. They are not during a freeze or an unfinished
    /// operation, because a thread that faults inside the kernel can neither stop nor finish its call without its page.
    fn defers_faults(&self, bodies: &Bodies) -> bool {
        self.pressure.wants_home
            && bodies.uplink.has_requested_recall
            && !bodies.freeze.is_active
            && !bodies.must_delay_freeze()
    }
}

impl GuestFamily {
    /// Takes the next step towards dropping clean pages, if one is due. Must be called after each event.
    ///
    /// All threads are stopped for it, since a page that is written between the scan and the drop would be lost.
    pub fn drop_clean_pages(&mut self) {
        if let CleanPageDrop::Due(pid) = self.pager.pressure.page_drop
            && !(self.bodies.freeze.is_active
                || self.bodies.uplink.has_requested_recall
                || self.bodies.must_delay_freeze())
        {
            self.pager.pressure.page_drop =
                CleanPageDrop::StoppingThreads(pid, Instant::now() + STOP_TIMEOUT);
            if let Err(error) = self.bodies.freeze(false) {
                tracing::warn!(%error, "cannot stop the family to drop clean pages");
                return self.thaw();
            }
        }
        let CleanPageDrop::StoppingThreads(pid, deadline) = self.pager.pressure.page_drop else { return };
        let Some(limit) = self.pager.pressure.limit else { return };
        let fetched = self.pager.pressure.fetched_bytes;
        if !self.bodies.is_frozen() {
            if Instant::now() >= deadline {
                tracing::warn!("cannot drop clean pages: a thread did not stop within {STOP_TIMEOUT:?}");
                self.thaw();
                self.pager.pressure.next_check_bytes = fetched + limit / 8;
                self.pager.pressure.come_home_for_memory(&mut self.bodies, pid);
            }
            return;
        }
        let pids: Vec<HomePid> = self.bodies.processes.keys().copied().collect();
        pids.into_iter().for_each(|pid| drop_clean_pages_of(&mut self.bodies, pid));
        let resident = self.bodies.resident_bytes();
        self.thaw();
        self.pager.pressure.next_check_bytes =
            fetched + (limit.saturating_sub(resident) / 2).clamp(limit / 64, limit / 8);
        // With so little free memory, the family would fetch the same pages repeatedly.
        if resident >= limit / 8 * 5 {
            self.pager.pressure.come_home_for_memory(&mut self.bodies, pid);
        }
    }
}

/// Drops the clean file pages of a process whose threads are frozen.
fn drop_clean_pages_of(bodies: &mut Bodies, pid: HomePid) {
    let Some(process) = bodies.processes.get(&pid) else { return };
    let is_stopped =
        |thread: &&mut Thread| thread.pid == pid && matches!(thread.state, ThreadState::Frozen(_));
    let Some(thread) = bodies.threads.values_mut().find(is_stopped) else { return };
    let site = process.layout_context(bodies.reserved_region);
    let code = bodies.reserved_region.code_address();
    // The exit of a process is reported separately.
    let Ok(pages) = clean::find_clean_pages(process.outer_pid, &site, &process.write_history) else { return };
    let Some(task) = thread.take_frozen_task() else { return };
    let task = clean::discard_clean_pages(&bodies.waiter, task, (&process.files.memory, code), &pages);
    thread.state = task.map_or(ThreadState::Lost, ThreadState::Frozen);
}

impl Bodies {
    /// Returns the resident memory of the family's processes. One that has exited counts as zero.
    #[must_use]
    pub fn resident_bytes(&self) -> u64 {
        let own_memory = self.processes.values().filter(|process| !process.shares_parent_memory);
        own_memory
            .map(|process| procfs::stat_field(process.outer_pid, STAT_RSS_FIELD).unwrap_or(0) * PAGE)
            .sum()
    }
}

/// Index of the `rss` field in `/proc/PID/stat` (proc(5)).
const STAT_RSS_FIELD: usize = 24;

/// Time limit for stopping all threads. A main thread that has exited before the others never stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
