//! Sends the instructions that touch shared memory that stays at home to the shadow thread, which executes them.
//!
//! ```text
//!           userfaultfd fault           interrupt stop            AccessResult
//!   Running ─────────────────▶ faulted ───────────────▶ Trapped ──────────────▶ Running or Frozen
//!      ▲     PTRACE_INTERRUPT   │   │    RemoteAccess      │ NeedsHome
//!      └──── any other stop ────┘   └── not admitted ──────┴──▶ held until the family is home
//! ```
//! A fault only requests a stop. Everything else is decided from the registers at that stop, where the thread stands
//! before the instruction. If a signal or a freeze comes first, the fault is forgotten, and the thread repeats it.
//!
//! A freeze may start at any time. It completes when the results in flight have been applied, so an image never holds
//! half an access.

mod registers;
mod request;

use std::collections::HashMap;
use std::time::Instant;

use machine::pid::HomePid;
use machine::sys::kernel;
use machine::sys::ptrace::Registers;
use machine::sys::wait::Event;
use migration::process::tracee::Stopped;

use self::request::Refusal;
use super::robust_list;
use crate::guest::GuestFamily;
use crate::guest::calls::trap::resume;
use crate::guest::handlers::FamilyEvent;
use crate::guest::memory::Pager;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::{NextState, StopWait, ThreadLost, ThreadState};
use crate::guest::tasks::stepping::VdsoStepping;
use crate::protocol::{AccessOutcome, FromBody};

/// The threads that have faulted on a home-shared mapping and have not stopped yet, by TID.
#[derive(Debug, Default)]
pub(crate) struct HomeSharedFaults(HashMap<HomePid, Fault>);

/// A fault for which the thread has been asked to stop.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fault {
    address: u64,
    reported_at: Instant,
    /// How often the thread has faulted again without stopping.
    repeats: u32,
}

/// A remote access whose result has not arrived yet.
#[derive(Debug)]
pub(crate) struct PendingAccess {
    address: u64,
    faulted_at: Instant,
    /// The registers before the first instruction.
    registers: Registers,
    /// Set if the thread is being stepped out of the vDSO, which continues after the access.
    stepping: Option<VdsoStepping>,
}

impl HomeSharedFaults {
    /// Removes and returns the fault of a thread.
    pub(crate) fn take(&mut self, tid: HomePid) -> Option<Fault> {
        self.0.remove(&tid)
    }

    /// Asks a thread to stop if its fault is on a home-shared mapping. Returns false for any other fault.
    ///
    /// The kernel reports the TID in the thread's own PID namespace, which is its TID at home.
    pub(crate) fn on_home_shared_fault(&mut self, bodies: &mut Bodies, tid: HomePid, address: u64) -> bool {
        if !is_home_shared(bodies, tid, address) {
            return false;
        }
        let Some(task) = bodies.threads.get(&tid).and_then(|thread| thread.state.running_task()) else {
            return true;
        };
        let Some(fault) = self.0.get_mut(&tid) else {
            self.0.insert(tid, Fault { address, reported_at: Instant::now(), repeats: 0 });
            // If the thread has died, its exit is reported separately.
            let _ = task.interrupt();
            return true;
        };
        fault.repeats += 1;
        if fault.repeats == KERNEL_FAULT_REPEATS {
            end_with_sigbus(bodies, tid, "an access of the kernel to shared memory");
        }
        true
    }
}

impl Pager {
    /// Removes and returns the fault of a thread that has stopped, for whatever reason. The thread's state must have
    /// been taken.
    pub(crate) fn take_fault_at_stop(&mut self, bodies: &mut Bodies, tid: HomePid) -> Option<Fault> {
        // On older kernels another thread queues the faults, where they outlive the stop that ends them.
        if !kernel::has_async_write_tracking()
            && let Some(process) = bodies.process_of(tid).filter(|process| process.has_home_shared())
        {
            let is_owner = |pid: &HomePid| !bodies.processes[pid].shares_parent_memory;
            let owner = bodies.memory_sharers(process).find(is_owner);
            owner.into_iter().for_each(|pid| self.handle_uffd_events(bodies, pid));
        }
        let fault = self.home_shared_faults.take(tid)?;
        // Another thread may have replaced the mapping.
        is_home_shared(bodies, tid, fault.address).then_some(fault)
    }
}

impl GuestFamily {
    /// Sends the instructions of a thread that has stopped for `fault` home.
    pub(crate) fn start_access(
        &mut self,
        tid: HomePid,
        task: Stopped,
        fault: Fault,
        stepping: Option<VdsoStepping>,
    ) -> NextState {
        let pending = PendingAccess {
            address: fault.address,
            faulted_at: fault.reported_at,
            registers: task.registers()?,
            stepping,
        };
        // Only a thread that must leave the vDSO needs its access before it can be frozen.
        if self.bodies.freeze.is_active && pending.stepping.is_none() {
            return self.continue_after_access(tid, task, None);
        }
        if self.signals.crashes.has_crashed(&self.bodies, tid)
            && !is_access_in_vdso(&self.bodies, tid, &pending)
        {
            return Ok(ThreadState::Trapped(task, StopWait::ComingHome));
        }
        let process = self.bodies.process_of(tid).ok_or(ThreadLost)?;
        let access = match request::build(process, &task, &pending.registers) {
            Ok(access) => Box::new(access),
            Err(Refusal::ThreadLost) => return Err(ThreadLost),
            Err(Refusal::NeedsHome(reason)) => return self.come_home_for_access(tid, task, pending, reason),
        };
        if let Err((reason, _)) = robust_list::send_if_changed(&mut self.bodies, tid) {
            return self.come_home_for_access(tid, task, pending, reason.to_owned());
        }
        self.bodies.uplink.statistics.forwarded_calls += 1;
        let seq = self.bodies.next_seq(tid)?;
        self.bodies.uplink.send(tid, FromBody::RemoteAccess { seq, access });
        Ok(ThreadState::Trapped(task, StopWait::AccessResult(Box::new(pending))))
    }

    /// Handles home's reply to a remote access.
    pub(crate) fn on_access_result(&mut self, tid: HomePid, seq: u64, outcome: &AccessOutcome) {
        let Some(thread) = self.bodies.threads.get_mut(&tid).filter(|thread| thread.seq == seq) else {
            return tracing::debug!(?tid, seq, "ignoring an access result with a stale sequence number");
        };
        let next = match thread.take_state() {
            ThreadState::Trapped(task, StopWait::AccessResult(pending)) => {
                self.handlers.observe(&mut self.bodies, tid, FamilyEvent::ReplyArrived);
                let faulted_at = pending.faulted_at;
                let next = self.finish_access(tid, task, *pending, outcome);
                self.trip_timer.record(faulted_at, Instant::now());
                next
            }
            other => Ok(other),
        };
        self.bodies.set_state(tid, next);
    }

    /// Applies the outcome of a remote access to its thread.
    pub(crate) fn finish_access(
        &mut self,
        tid: HomePid,
        task: Stopped,
        mut pending: PendingAccess,
        outcome: &AccessOutcome,
    ) -> NextState {
        match outcome {
            AccessOutcome::Executed { rip_offset, state } => {
                registers::write(&task, &pending.registers, *rip_offset, state)?;
            }
            AccessOutcome::NeedsHome if is_home_shared(&self.bodies, tid, pending.address) => {
                let reason = "an access to shared memory that home could not execute for it";
                return self.come_home_for_access(tid, task, pending, reason.to_owned());
            }
            // Home executes nothing while job control has stopped the process, which must not hold up a freeze.
            AccessOutcome::Retry
                if let Some(stepping) =
                    pending.stepping.take_if(|_| !has_patched_vdso(&self.bodies, tid)) =>
            {
                return self.abandon_stepping(tid, task, stepping);
            }
            // Home also refuses an access to a mapping that another thread has just removed.
            AccessOutcome::NeedsHome | AccessOutcome::Retry => {}
        }
        self.continue_after_access(tid, task, pending.stepping)
    }

    /// Lets a thread go on from its interrupt stop, or keeps it for a freeze that has started meanwhile.
    fn continue_after_access(
        &mut self,
        tid: HomePid,
        task: Stopped,
        stepping: Option<VdsoStepping>,
    ) -> NextState {
        match stepping {
            Some(stepping) => self.on_step_event(tid, task, INTERRUPT_STOP, stepping),
            None if self.bodies.freeze.is_active => self.on_stop_while_running(tid, task, INTERRUPT_STOP),
            None => resume(task, 0),
        }
    }

    /// Holds a thread before an instruction that only the program itself can execute, until the family is home.
    fn come_home_for_access(
        &mut self,
        tid: HomePid,
        task: Stopped,
        pending: PendingAccess,
        reason: String,
    ) -> NextState {
        if !self.bodies.can_come_home(tid)
            || has_patched_vdso(&self.bodies, tid) && is_access_in_vdso(&self.bodies, tid, &pending)
        {
            end_with_sigbus(&mut self.bodies, tid, &reason);
            return Err(ThreadLost);
        }
        self.bodies.uplink.request_come_home_for_shared(reason);
        match pending.stepping {
            Some(stepping) => self.abandon_stepping(tid, task, stepping),
            None if self.bodies.freeze.is_active => self.hold_for_freeze(tid, task, INTERRUPT_STOP),
            None => Ok(ThreadState::Trapped(task, StopWait::ComingHome)),
        }
    }
}

fn is_access_in_vdso(bodies: &Bodies, tid: HomePid, pending: &PendingAccess) -> bool {
    bodies.process_of(tid).is_some_and(|process| process.vdso.contains_thread(&pending.registers))
}

/// Ends the process of a thread that can neither continue here nor come home.
fn end_with_sigbus(bodies: &mut Bodies, tid: HomePid, reason: &str) {
    let Some(pid) = bodies.pid_of(tid) else { return };
    let Some(process) = bodies.processes.get_mut(&pid).filter(|process| !process.is_exiting) else { return };
    process.is_reported_killed = true;
    tracing::error!(?pid, reason, "ending a process with SIGBUS, because it needs home and cannot migrate");
    bodies.kill_process(pid);
    bodies.uplink.send(tid, FromBody::ProcessKilled(libc::SIGBUS));
}

fn is_home_shared(bodies: &Bodies, tid: HomePid, address: u64) -> bool {
    bodies.process_of(tid).is_some_and(|process| process.home_mappings.home_shared.contains(&address))
}

/// Returns whether the thread must leave the vDSO before it can migrate.
fn has_patched_vdso(bodies: &Bodies, tid: HomePid) -> bool {
    bodies.process_of(tid).is_some_and(|process| !process.vdso.is_unpatched())
}

/// The stop that `PTRACE_INTERRUPT` causes.
const INTERRUPT_STOP: Event = Event::Stop(libc::SIGTRAP);

/// Number of repeated faults that shows that the kernel itself is accessing the memory, as for a signal frame. It
/// retries for ever, whereas a thread that was asked to stop cannot fault in its own code again, however slow it is.
const KERNEL_FAULT_REPEATS: u32 = 64;
