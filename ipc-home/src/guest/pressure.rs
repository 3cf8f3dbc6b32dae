//! Keeps the pages of mapped files from filling a family's memory. Clean pages are dropped, and if that is not enough,
//! the family comes home.
//!
//! At home the kernel can reclaim such pages. On a guest they are anonymous memory, so the kernel would OOM-kill the
//! body instead.

use std::time::{Duration, Instant};

use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use migration::travel::clean;
use migration::travel::pages::PAGE;

use super::Guest;
use super::bodies::Bodies;
use super::come_home::try_come_home;
use super::memory::request_page;
use super::state::ThreadState;
use super::thread::Thread;

/// Compares the bytes that a family has fetched with its memory limit.
#[derive(Debug, Default)]
pub(super) struct Pressure {
    /// The family's memory limit in bytes.
    limit: Option<u64>,
    fetched: u64,
    /// The value of `fetched` at which to check again.
    next_check: u64,
    /// The family has requested to come home because of memory pressure.
    is_high: bool,
    /// Page faults (PID and address) that are deferred until then, because serving them would exhaust memory before the
    /// migration completes.
    deferred_faults: Vec<(HomePid, RemoteAddr)>,
    dropping: Dropping,
}

/// Progress of dropping clean pages, with the PID whose page fetch triggered it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Dropping {
    #[default]
    No,
    /// Dropping begins as soon as the family can be stopped.
    Due(HomePid),
    /// The threads have until this deadline to stop.
    Stopping(HomePid, Instant),
}

impl Pressure {
    /// Records that the family has resumed, whatever it was stopped for. The next check decides whether pages must
    /// still be dropped.
    pub(super) fn thawed(&mut self) {
        self.dropping = Dropping::No;
    }
}

impl Pressure {
    fn come_home_for_memory(&mut self, bodies: &mut Bodies, pid: HomePid) {
        if bodies.can_come_home(pid) {
            self.is_high = try_come_home(bodies, pid, "mapped files that its guest has no memory for");
        }
    }
}

impl Guest {
    /// Sets how much memory the family may have here.
    pub fn limit_memory(&mut self, bytes: u64) {
        self.pressure = Pressure { limit: Some(bytes), next_check: bytes / 8, ..Pressure::default() };
    }

    /// Counts pages fetched from home. Once they total an eighth of the memory limit, clean pages are dropped when
    /// usage reaches three quarters of the limit.
    pub(super) fn count_fetched(&mut self, pid: HomePid, bytes: u64) {
        self.pressure.fetched += bytes;
        let Pressure { limit: Some(limit), fetched, next_check, .. } = self.pressure else { return };
        if fetched < next_check {
            return;
        }
        self.pressure.next_check = fetched + limit / 64;
        let resident = family_resident_bytes(&self.bodies);
        if resident < limit / 4 * 3 || self.is_dropping_pages() {
            return;
        }
        // A family cannot be stopped while it has a direct channel, or during an mmap or a fork.
        let is_late = self.pressure.dropping != Dropping::No && resident >= limit / 8 * 7;
        if is_late || !self.handlers.are_drained() || self.bodies.outbox.has_requested_home {
            self.pressure.come_home_for_memory(&mut self.bodies, pid);
        }
        self.pressure.dropping = Dropping::Due(pid);
    }

    /// Returns whether the family is being stopped to drop its clean pages. It resumes automatically afterwards.
    #[must_use]
    pub fn is_dropping_pages(&self) -> bool {
        matches!(self.pressure.dropping, Dropping::Stopping(..))
    }

    /// Takes the next step towards dropping clean pages, if one is due. Must be called after each event.
    ///
    /// All threads are stopped for it, since a page that is written between the scan and the drop would be lost.
    pub fn drop_clean_pages(&mut self) {
        if let Dropping::Due(pid) = self.pressure.dropping
            && !(self.freeze.is_active || self.bodies.outbox.has_requested_home || self.is_busy())
        {
            self.pressure.dropping = Dropping::Stopping(pid, Instant::now() + STOP_TIMEOUT);
            if let Err(error) = self.freeze(false) {
                tracing::warn!(%error, "cannot stop the family to drop clean pages");
                return self.thaw();
            }
        }
        let Pressure { limit: Some(limit), dropping: Dropping::Stopping(pid, deadline), fetched, .. } =
            self.pressure
        else {
            return;
        };
        if !self.is_frozen() {
            if Instant::now() >= deadline {
                tracing::warn!("cannot drop clean pages: a thread did not stop within {STOP_TIMEOUT:?}");
                self.thaw();
                self.pressure.next_check = fetched + limit / 8;
                self.pressure.come_home_for_memory(&mut self.bodies, pid);
            }
            return;
        }
        let pids: Vec<HomePid> = self.bodies.processes.keys().copied().collect();
        pids.into_iter().for_each(|pid| drop_pages_of(&mut self.bodies, pid));
        let resident = family_resident_bytes(&self.bodies);
        self.thaw();
        self.pressure.next_check =
            fetched + (limit.saturating_sub(resident) / 2).clamp(limit / 64, limit / 8);
        // With so little free memory, the family would fetch the same pages repeatedly.
        if resident >= limit / 8 * 5 {
            self.pressure.come_home_for_memory(&mut self.bodies, pid);
        }
    }

    /// Handles a fault on a missing page, or defers it under memory pressure.
    pub(super) fn on_page_fault(&mut self, pid: HomePid, addr: RemoteAddr) {
        if self.defers_faults() {
            self.pressure.deferred_faults.push((pid, addr))
        } else {
            request_page(&mut self.bodies, pid, addr)
        }
    }

    /// Serves the deferred faults if they would now block the migration home.
    pub fn serve_held_faults(&mut self) {
        if !self.pressure.deferred_faults.is_empty() && !self.defers_faults() {
            std::mem::take(&mut self.pressure.deferred_faults)
                .into_iter()
                .for_each(|(pid, addr)| request_page(&mut self.bodies, pid, addr));
        }
    }

    /// Returns whether faults are deferred. They are not during a freeze or an unfinished operation, because a thread
    /// that faults inside the kernel can neither stop nor finish its call without its page.
    fn defers_faults(&self) -> bool {
        self.pressure.is_high
            && self.bodies.outbox.has_requested_home
            && !self.freeze.is_active
            && !self.is_busy()
    }
}

fn drop_pages_of(bodies: &mut Bodies, pid: HomePid) {
    let Some(process) = bodies.processes.get(&pid) else { return };
    let is_stopped =
        |thread: &&mut Thread| thread.pid == pid && matches!(thread.state, ThreadState::Frozen(_));
    let Some(thread) = bodies.threads.values_mut().find(is_stopped) else { return };
    // The exit of a process is reported separately.
    let Ok(pages) =
        clean::find(process.outer_pid, &process.side(bodies.reserved_region), &process.write_history)
    else {
        return;
    };
    if let ThreadState::Frozen(task) = std::mem::replace(&mut thread.state, ThreadState::Lost) {
        let task = clean::discard(
            &bodies.waiter,
            task,
            (&process.files.memory, bodies.reserved_region.code()),
            &pages,
        );
        thread.state = task.map_or(ThreadState::Lost, ThreadState::Frozen);
    }
}

fn family_resident_bytes(bodies: &Bodies) -> u64 {
    let own_memory = bodies.processes.values().filter(|process| !process.shares_parent_memory);
    own_memory.map(|process| resident_bytes(process.outer_pid)).sum()
}

/// Returns the resident memory of a process, or zero if it has exited.
fn resident_bytes(outer_pid: LocalPid) -> u64 {
    procfs::stat_field(outer_pid, RESIDENT_PAGES_FIELD).unwrap_or(0) * PAGE
}

/// Index of the `rss` field in `/proc/PID/stat` (proc(5)).
const RESIDENT_PAGES_FIELD: usize = 24;

/// Time limit for stopping all threads. A main thread that has exited before the others never stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
