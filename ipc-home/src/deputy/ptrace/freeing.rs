//! Frees the deputy's copy of the memory that has migrated, in small steps while no call is waiting for the deputy.

use std::ops::Range;
use std::time::{Duration, Instant};

use machine::pid::LocalPid;
use machine::procfs;
use migration::leave::unused::DeferredUnmaps;
use migration::process::tracee::{Stopped, TraceError};

use super::halt::with_registers_saved;
use super::{DeputyMemory, Shadow, ShadowState, Tracer};
use crate::deputy::threads::{Thread, Threads};
use crate::deputy::{Deputy, Processes, TraceResult};
use crate::syscall::at_home::{PtraceStopEffect, stop_effect};

/// Progress of freeing, in small steps, the memory that a deputy no longer needs because it has migrated with the body.
#[derive(Debug)]
pub(crate) struct MemoryFreeProgress {
    unused: DeferredUnmaps,
    /// When the process became a deputy.
    started_at: Instant,
    /// When the next chunk of memory is to be freed.
    next_step_at: Instant,
    /// Current delay between freeing two chunks.
    step_delay: Duration,
}

impl MemoryFreeProgress {
    pub(super) fn new(unused: DeferredUnmaps) -> MemoryFreeProgress {
        let started_at = Instant::now();
        let next_step_at = started_at + FREEING_DELAY_MIN;
        MemoryFreeProgress { unused, started_at, next_step_at, step_delay: FREEING_DELAY_MIN }
    }

    /// Returns whether part of `range` has not been freed yet.
    pub(super) fn overlaps(&self, range: &Range<u64>) -> bool {
        self.unused.overlaps(range)
    }

    /// Schedules the next step of freeing memory, with a longer delay if this one freed nothing.
    fn schedule_next(&mut self, has_progressed: bool) {
        self.step_delay =
            if has_progressed { FREEING_DELAY_MIN } else { (self.step_delay * 2).min(FREEING_DELAY_MAX) };
        self.next_step_at = Instant::now() + self.step_delay;
    }

    /// Frees a small chunk of the deputy's unused memory with a thread that has just entered its ptrace stop, before it
    /// starts other work.
    pub(super) fn free_between_calls(&mut self, shadow: &mut Shadow) {
        if !self.unused.is_empty() && shadow.is_parked() {
            // After a failure the thread is lost, and its next event is reported separately.
            let _ = self.free_memory_for(shadow, BETWEEN_CALLS_FREEING_TIME);
        }
    }

    /// Frees all of the deputy's unused memory now if it overlaps `range`, which is about to be mapped. The thread must
    /// be in a ptrace stop.
    pub(crate) fn free_if_overlapping(&mut self, shadow: &mut Shadow, range: &Range<u64>) -> TraceResult {
        if self.overlaps(range) {
            while !self.unused.is_empty() {
                self.free_memory_for(shadow, INTERRUPTED_FREEING_TIME_MAX)?;
            }
        }
        Ok(())
    }

    /// Frees the deputy's unused memory for up to `budget`, by injecting calls into a thread that is in a ptrace stop.
    fn free_memory_for(&mut self, shadow: &mut Shadow, budget: Duration) -> TraceResult {
        let task = shadow.take_parked()?;
        let free = |task| inject_freeing_calls(&mut self.unused, &shadow.tracer, task, budget);
        let (task, done) = with_registers_saved(&shadow.tracer.waiter, task, free);
        done?;
        shadow.state = ShadowState::Parked(task.ok_or(TraceError::Died(shadow.tid))?);
        Ok(())
    }
}

impl Deputy {
    /// Frees one chunk of a deputy's migrated memory if that is due. Returns when to call again, if memory remains.
    ///
    /// Uses an idle thread if there is one. If all threads stay in calls, the body is blocked too, so a call that can
    /// be restarted transparently is interrupted. That restarts its timeout.
    pub(super) fn free_due_memory(&mut self, now: Instant) -> Option<Instant> {
        let (pid, &MemoryFreeProgress { next_step_at: due, started_at, .. }) =
            next_process_to_free(&self.processes)?;
        if now < due {
            return Some(due);
        }
        let has_progressed = match thread_for_freeing(&self.threads, pid) {
            Some((tid, true)) => self.stop_and_free_memory(pid, tid, IDLE_FREEING_TIME_MAX),
            Some((tid, false)) if now - started_at > FREEING_INTERRUPT_DELAY => {
                self.stop_and_free_memory(pid, tid, INTERRUPTED_FREEING_TIME_MAX)
            }
            _ => false,
        };
        if let Some(process) = self.processes.get_mut(pid) {
            process.memory.freeing.schedule_next(has_progressed);
        }
        next_process_to_free(&self.processes).map(|(_, freeing)| freeing.next_step_at)
    }

    /// Stops a shadow thread and makes it free the deputy's copy of the migrated memory for up to `budget`. Returns
    /// false if the thread could not be stopped.
    fn stop_and_free_memory(&mut self, pid: LocalPid, tid: LocalPid, budget: Duration) -> bool {
        let freed = self.stop_and_take_thread(tid).and_then(|halted| {
            let Some((mut thread, task, call)) = halted else { return Ok(false) };
            // The record stays in the process, because a queued `mmap` may start before and after the step, and checks it.
            let done = thread.run_while_stopped(task, call, |task| match self.processes.get_mut(pid) {
                Some(process) => {
                    inject_freeing_calls(&mut process.memory.freeing.unused, &self.tracer, task, budget)
                }
                None => Ok(task),
            });
            self.reinsert_thread(thread);
            done.map(|()| true)
        });
        freed.unwrap_or_else(|error| {
            tracing::debug!(%pid, %tid, %error, "cannot free a deputy's unused memory now");
            false
        })
    }

    /// Records that all of this deputy's memory except file mappings has been unmapped.
    pub fn mark_memory_unmapped(&mut self, pid: LocalPid) {
        // Pages that are newer than the recovery point may be written to its addresses from now on.
        self.coverage.end("an unfinished migration home");
        if let Some(process) = self.processes.get_mut(pid) {
            process.memory.forget_private_pages();
        }
    }
}

impl DeputyMemory {
    /// Records that all memory except file mappings has been unmapped.
    pub(crate) fn forget_private_pages(&mut self) {
        self.freeing = MemoryFreeProgress::new(DeferredUnmaps::default());
        self.list_head_pages.clear();
        self.restart_buffer_pages.clear();
    }
}

/// Returns the process whose next step of freeing memory is due first.
fn next_process_to_free(processes: &Processes) -> Option<(LocalPid, &MemoryFreeProgress)> {
    let all = processes.iter().map(|process| (process.pid, &process.memory.freeing));
    all.filter(|(_, freeing)| !freeing.unused.is_empty()).min_by_key(|(_, freeing)| freeing.next_step_at)
}

/// Chooses a thread to free memory with, and returns its TID and whether it is idle.
fn thread_for_freeing(threads: &Threads, pid: LocalPid) -> Option<(LocalPid, bool)> {
    // Skip threads that are stopped by job control.
    let running = threads.of_process(pid).filter(|thread| !thread.signals.is_job_stopped());
    let candidates = running.filter_map(|Thread { shadow, .. }| match &shadow.state {
        ShadowState::Parked(_) | ShadowState::Idle(_) => Some((shadow.tid, true)),
        ShadowState::InCall(_, call) if can_interrupt_call(pid, shadow.tid, call.nr) => {
            Some((shadow.tid, false))
        }
        _ => None,
    });
    candidates.max_by_key(|(_, is_idle)| *is_idle)
}

/// Injects calls into the thread to free memory for up to `budget`.
fn inject_freeing_calls(
    unused: &mut DeferredUnmaps,
    tracer: &Tracer,
    task: Stopped,
    budget: Duration,
) -> TraceResult<Stopped> {
    let mut remote = tracer.syscall_injector(task)?;
    unused.free(&mut remote, budget)?;
    remote.into_thread()
}

/// Returns whether a thread's call can be interrupted at once and restarted without the program noticing. A thread that
/// waits for disk I/O would not stop until that completes.
fn can_interrupt_call(pid: LocalPid, tid: LocalPid, nr: u32) -> bool {
    matches!(stop_effect(nr), Some(PtraceStopEffect::Resumes | PtraceStopEffect::Eintr))
        && procfs::state_letter(&format!("{pid}/task/{tid}")).is_ok_and(|state| state == 'S')
}

/// Time limit for one step of freeing a deputy's unused memory with an idle thread.
const IDLE_FREEING_TIME_MAX: Duration = Duration::from_micros(1500);

/// Time limit for freeing a deputy's unused memory between two forwarded calls. Zero frees the minimum amount.
const BETWEEN_CALLS_FREEING_TIME: Duration = Duration::ZERO;

/// Time limit for freeing a deputy's unused memory after interrupting a call; usually enough for 256 MiB.
const INTERRUPTED_FREEING_TIME_MAX: Duration = Duration::from_millis(25);

/// Normal delay between two steps of freeing memory.
const FREEING_DELAY_MIN: Duration = Duration::from_millis(4);

/// Maximum delay between attempts to free memory that make no progress.
const FREEING_DELAY_MAX: Duration = Duration::from_secs(1);

/// How long all threads may stay in calls before one is interrupted to free memory.
const FREEING_INTERRUPT_DELAY: Duration = Duration::from_millis(40);
