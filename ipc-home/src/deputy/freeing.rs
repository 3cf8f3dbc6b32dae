//! Frees the deputy's copy of the memory that has migrated, in small steps while no call is waiting for the deputy.

use std::mem;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use migration::leave::unused::UnusedMemory;
use migration::process::remote::Remote;
use migration::process::tracee::{Stopped, TraceError, Waiter};
use migration::procfs;

use super::Deputy;
use super::halt::borrowed;
use super::state::Shadow;
use crate::syscall::at_home::{OnStop, on_stop};

/// Progress of freeing one deputy's unused memory.
#[derive(Debug)]
pub(super) struct Freeing {
    unused: UnusedMemory,
    /// When freeing started.
    began: Instant,
    /// When the next step is due.
    due: Instant,
    /// Delay between steps.
    pause: Duration,
}

impl Freeing {
    pub(super) fn of(unused: UnusedMemory) -> Freeing {
        let now = Instant::now();
        Freeing { unused, began: now, due: now + PAUSE_MIN, pause: PAUSE_MIN }
    }

    /// Returns whether all unused memory has been freed.
    pub(super) fn is_over(&self) -> bool {
        self.unused.is_empty()
    }

    /// Returns whether part of `range` has not been freed yet.
    pub(super) fn concerns(&self, range: &Range<u64>) -> bool {
        self.unused.overlap(range)
    }

    /// Schedules the next step, backing off if this one made no progress.
    fn tried(&mut self, done: bool) {
        self.pause = if done { PAUSE_MIN } else { (self.pause * 2).min(PAUSE_MAX) };
        self.due = Instant::now() + self.pause;
    }
}

impl Deputy {
    /// Frees one chunk if it is due. Returns when to call again, if memory remains.
    ///
    /// Uses an idle thread if there is one. If all threads stay in calls, the body is blocked too, so a call that can
    /// be restarted transparently is interrupted. That restarts its timeout.
    pub(super) fn free_some(&mut self, now: Instant) -> Option<Instant> {
        let open = self.processes.iter().filter(|(_, home)| !home.freeing.is_over());
        let (pid, home) = open.min_by_key(|(_, home)| home.freeing.due)?;
        let (pid, due, age) = (*pid, home.freeing.due, now - home.freeing.began);
        if now < due {
            return Some(due);
        }
        let done = match self.thread_for_freeing(pid) {
            Some((tid, is_idle)) if is_idle || age > PATIENCE => {
                self.free_by(pid, tid, if is_idle { IDLE_BUDGET } else { FORCED_BUDGET })
            }
            _ => false,
        };
        if let Some(home) = self.processes.get_mut(&pid) {
            home.freeing.tried(done);
        }
        let open = self.processes.values().filter(|home| !home.freeing.is_over());
        open.map(|home| home.freeing.due).min()
    }

    /// Chooses a thread to free memory with, and returns its TID and whether it is idle.
    fn thread_for_freeing(&self, pid: u32) -> Option<(u32, bool)> {
        // Skip threads that are stopped by job control.
        let own = self.threads.iter().filter(|(_, thread)| thread.pid == pid && !thread.job_stopped);
        let able = own.filter_map(|(tid, thread)| match &thread.state {
            Shadow::Parked(_) | Shadow::Dozing(_) => Some((*tid, true)),
            Shadow::Calling(_, call) if goes_on_behind_a_stop(call.nr) && sleeps(pid, *tid) => {
                Some((*tid, false))
            }
            _ => None,
        });
        able.max_by_key(|(_, is_idle)| *is_idle)
    }

    fn free_by(&mut self, pid: u32, tid: u32, budget: Duration) -> bool {
        let Some(home) = self.processes.get_mut(&pid) else { return false };
        let mut unused = mem::take(&mut home.freeing.unused);
        let (code, waiter) = (self.foothold.code(), Rc::clone(&self.waiter));
        let freed = self.with_this_thread(tid, |task| free(&mut unused, &waiter, task, code, budget));
        if let Some(home) = self.processes.get_mut(&pid) {
            home.freeing.unused = unused;
        }
        match freed {
            Ok(done) => done,
            Err(error) => {
                tracing::debug!(pid, tid, %error, "cannot free a deputy's unused memory now");
                false
            }
        }
    }

    /// Frees a small chunk using a thread that has just finished a call, before it starts other work.
    pub(super) fn free_between_calls(&mut self, pid: u32, task: Stopped) -> Shadow {
        self.free_with(pid, task, BETWEEN_BUDGET).map_or(Shadow::Lost, Shadow::Parked)
    }

    /// Frees all remaining memory, because something else is about to be mapped there.
    pub(super) fn free_all(&mut self, pid: u32, mut task: Stopped) -> Result<Stopped, TraceError> {
        while self.has_unused(pid) {
            task = self.free_with(pid, task, FORCED_BUDGET)?;
        }
        Ok(task)
    }

    fn free_with(&mut self, pid: u32, task: Stopped, budget: Duration) -> Result<Stopped, TraceError> {
        let Some(home) = self.processes.get_mut(&pid) else { return Ok(task) };
        let (unused, code, tid) = (&mut home.freeing.unused, self.foothold.code(), task.tid());
        let (task, done) =
            borrowed(&self.waiter, task, |task| free(unused, &self.waiter, task, code, budget));
        done.and_then(|()| task.ok_or(TraceError::Died(tid)))
    }

    /// Returns whether the process still has memory to free.
    pub(super) fn has_unused(&self, pid: u32) -> bool {
        self.processes.get(&pid).is_some_and(|home| !home.freeing.is_over())
    }

    /// Records that all of this deputy's memory except file mappings has been unmapped.
    pub fn was_cleared(&mut self, pid: u32) {
        if let Some(home) = self.processes.get_mut(&pid) {
            home.freeing = Freeing::of(UnusedMemory::default());
        }
    }
}

/// Injects calls into the thread to free memory for up to `budget`.
fn free(
    unused: &mut UnusedMemory,
    waiter: &Waiter,
    task: Stopped,
    code: u64,
    budget: Duration,
) -> Result<Stopped, TraceError> {
    let mut remote = Remote::trapping(waiter, task, code)?;
    unused.free(&mut remote, budget)?;
    remote.release()
}

/// Returns whether a blocked call can be interrupted and restarted without the program noticing.
fn goes_on_behind_a_stop(nr: u32) -> bool {
    matches!(on_stop(nr), Some(OnStop::GoesOn | OnStop::Leaks))
}

/// Returns whether the thread is in interruptible sleep. One that waits for disk I/O would not stop until that
/// completes.
fn sleeps(pid: u32, tid: u32) -> bool {
    procfs::state(&format!("{pid}/task/{tid}")).is_ok_and(|state| state == 'S')
}

/// Time budget of one step on an idle thread.
const IDLE_BUDGET: Duration = Duration::from_micros(1500);

/// Time budget of a step between two calls. Zero frees the minimum amount.
const BETWEEN_BUDGET: Duration = Duration::ZERO;

/// Time budget of a step for which a call was interrupted, usually enough for 256 MiB.
const FORCED_BUDGET: Duration = Duration::from_millis(25);

/// Normal delay between two steps.
const PAUSE_MIN: Duration = Duration::from_millis(4);

/// Maximum delay between attempts that make no progress.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// How long all threads may stay in calls before one is interrupted to free memory.
const PATIENCE: Duration = Duration::from_millis(40);
