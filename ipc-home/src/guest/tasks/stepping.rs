//! Runs a body thread that has stopped inside the vDSO until it is outside, see [`migration::vdso`]. Only then is the
//! original stop handled. Asynchronous signals are blocked in the meantime.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use machine::pid::HomePid;
use machine::sys::ptrace::{self, FAULT_SIGNALS, ResumeMode, SigInfo};
use machine::sys::wait::Event;
use migration::process::tracee::{Running, Stopped, TraceError};

use super::bodies::Bodies;
use super::state::{NextState, ThreadState};
use crate::guest::GuestFamily;
use crate::guest::home_shared::calls::must_stay_in_vdso;

/// The state of a thread that is being stepped out of the vDSO.
#[derive(Debug)]
pub(crate) struct VdsoStepping {
    /// The ptrace stop that found the thread in the vDSO. It is handled once the thread has left.
    deferred_stop: Event,
    /// The signal that caused the stop, if any.
    stop_signal: Option<SigInfo>,
    /// The thread's own signal mask, to be restored afterwards.
    saved_signal_mask: u64,
    started_at: Instant,
    steps: u32,
    /// The instructions that the thread has reached after [`STEPS_BEFORE_UNWINDING`] steps.
    visited: HashSet<u64>,
    /// Where the thread returns from the vDSO, once it has been found in a loop.
    caller_address: Option<u64>,
    /// Job control has stopped the thread.
    was_job_stopped: bool,
    /// A breakpoint is set at the address where the thread leaves the vDSO.
    has_exit_breakpoint: bool,
}

impl GuestFamily {
    /// Handles a stop of a running thread, first stepping it out of the vDSO if necessary.
    pub(crate) fn on_stop_while_running(&mut self, tid: HomePid, task: Stopped, event: Event) -> NextState {
        let may_need_stepping = match event {
            // Do not defer SIGSTOP, because a SIGCONT cancels it only while the kernel has it pending. A freeze still
            // steps the thread out.
            Event::Signal(libc::SIGSTOP) => self.bodies.freeze.is_active,
            // A fault would only recur if the thread were stepped.
            Event::Signal(_) => !task.signal_info().is_ok_and(|info| info.is_fault()),
            Event::Stop(libc::SIGTRAP) => true,
            Event::Stop(_) => self.bodies.freeze.is_active,
            _ => false,
        };
        if !may_need_stepping
            || !is_in_vdso(&self.bodies, tid, &task)
            || must_stay_in_vdso(&self.bodies, tid, &task, false)
        {
            return self.on_stop(tid, task, event);
        }
        let signal = if let Event::Signal(_) = event { Some(task.signal_info()?) } else { None };
        let saved_signal_mask = task.signal_mask()?;
        task.set_signal_mask(!FAULT_SIGNALS)?;
        // For a job control stop, the kernel is made to report it again afterwards.
        let (event, was_job_stopped) = match event {
            Event::Stop(number) => (Event::Stop(libc::SIGTRAP), number != libc::SIGTRAP),
            other => (other, false),
        };
        let mut stepping = VdsoStepping {
            deferred_stop: event,
            stop_signal: signal,
            saved_signal_mask,
            started_at: Instant::now(),
            steps: 0,
            visited: HashSet::new(),
            caller_address: None,
            was_job_stopped,
            has_exit_breakpoint: false,
        };
        let running = resume_stepping(&self.bodies, tid, task, &mut stepping, 0)?;
        match self.bodies.waiter.spin_for_event(&running, SINGLE_STEP_WAIT)? {
            Some(event) => self.on_step_event(tid, running.stopped(), event, stepping),
            None => Ok(ThreadState::LeavingVdso(running, Box::new(stepping))),
        }
    }

    /// Handles an event of a thread that is being stepped out of the vDSO. It steps on synchronously for as long as
    /// each step is quick. A step that waits for a page completes later, as an event.
    pub(crate) fn on_step_event(
        &mut self,
        tid: HomePid,
        mut task: Stopped,
        mut event: Event,
        mut stepping: VdsoStepping,
    ) -> NextState {
        loop {
            let signal = match stepping.next_action(&self.bodies, tid, &task, event) {
                StepAction::Step(signal) => signal,
                StepAction::Finish(deferred) => return self.finish_stepping(tid, task, stepping, deferred),
            };
            let running = resume_stepping(&self.bodies, tid, task, &mut stepping, signal)?;
            let Some(next_event) = self.bodies.waiter.spin_for_event(&running, SINGLE_STEP_WAIT)? else {
                return Ok(ThreadState::LeavingVdso(running, Box::new(stepping)));
            };
            (task, event) = (running.stopped(), next_event);
        }
    }

    /// Leaves a thread that is in an interrupt stop inside an unpatched vDSO. No signal can be delivered from that stop,
    /// so a deferred one is queued again.
    pub(crate) fn abandon_stepping(
        &mut self,
        tid: HomePid,
        task: Stopped,
        mut stepping: VdsoStepping,
    ) -> NextState {
        stepping.deferred_stop = Event::Stop(libc::SIGTRAP);
        let signal = stepping.stop_signal.take();
        self.finish_stepping(tid, task, stepping, signal)
    }

    /// Stops stepping a thread out of the vDSO and handles its original stop. A deferred signal is queued again.
    fn finish_stepping(
        &mut self,
        tid: HomePid,
        task: Stopped,
        stepping: VdsoStepping,
        deferred_signal: Option<SigInfo>,
    ) -> NextState {
        if stepping.has_exit_breakpoint {
            task.set_breakpoint(None)?;
        }
        if let Some(info) = &stepping.stop_signal {
            task.set_signal_info(info)?;
        }
        task.set_signal_mask(stepping.saved_signal_mask)?;
        let outer_tid = task.tid();
        if let Some(info) = deferred_signal {
            let process = self.bodies.process_of(tid).map_or(outer_tid, |process| process.outer_pid);
            self.signals.requeue(process, outer_tid, info);
        }
        if stepping.was_job_stopped && !self.bodies.freeze.is_active {
            // Make the kernel report again whether the thread is stopped by job control.
            let _ = ptrace::interrupt(outer_tid);
        }
        self.on_stop(tid, task, stepping.deferred_stop)
    }
}

/// Returns whether a thread is inside the vDSO, which it must leave before it is frozen or enters a handler.
pub(crate) fn is_in_vdso(bodies: &Bodies, tid: HomePid, task: &Stopped) -> bool {
    let Some(process) = bodies.process_of(tid) else { return false };
    task.registers().is_ok_and(|registers| process.vdso.contains_thread(&registers))
}

/// Runs the thread to a breakpoint at the vDSO exit if that address is certain, or else for one step. The kernel
/// may update its clocks between steps, which makes the vDSO retry, on a slow machine indefinitely.
fn resume_stepping(
    bodies: &Bodies,
    tid: HomePid,
    task: Stopped,
    stepping: &mut VdsoStepping,
    signal: i32,
) -> Result<Running, TraceError> {
    let registers = task.registers()?;
    let in_bridge = || bodies.process_of(tid)?.vdso.return_address(&registers);
    let exit_address = stepping.caller_address.or_else(in_bridge);
    if exit_address.is_some() || stepping.has_exit_breakpoint {
        // If breakpoints are unavailable, single-step all the way.
        stepping.has_exit_breakpoint = task.set_breakpoint(exit_address).is_ok() && exit_address.is_some();
    }
    task.resume(if stepping.has_exit_breakpoint { ResumeMode::Cont } else { ResumeMode::Step }, signal)
}

impl VdsoStepping {
    /// Records a `PTRACE_EVENT_STOP` of the stepped thread, which is a group-stop unless its signal is SIGTRAP.
    pub(crate) fn record_stop(&mut self, number: i32) {
        self.was_job_stopped |= number != libc::SIGTRAP;
    }

    /// Records an event of the stepped thread, and decides whether to step it further.
    fn next_action(&mut self, bodies: &Bodies, tid: HomePid, task: &Stopped, event: Event) -> StepAction {
        match event {
            Event::Signal(libc::SIGTRAP) if task.signal_info().is_ok_and(|info| info.is_step_trap()) => {}
            Event::Signal(libc::SIGSTOP) => return StepAction::Step(libc::SIGSTOP),
            // A fault or the program's own SIGTRAP is handled first.
            Event::Signal(_) => {
                self.deferred_stop = event;
                return StepAction::Finish(self.stop_signal.take());
            }
            Event::Seccomp if must_stay_in_vdso(bodies, tid, task, true) => {
                self.deferred_stop = event;
                return StepAction::Finish(self.stop_signal.take());
            }
            // The step may already be done, with its trap queued. The trap is then reported next, and nothing more is
            // executed.
            Event::Stop(number) => {
                self.record_stop(number);
                return StepAction::Step(0);
            }
            _ => return StepAction::Step(0),
        }
        self.steps += 1;
        if self.steps >= STEPS_BEFORE_UNWINDING
            && self.caller_address.is_none()
            && let (Some(process), Ok(registers)) = (bodies.process_of(tid), task.registers())
            && !self.visited.insert(registers.rip)
        {
            self.caller_address = process.vdso.caller_address(&registers, &process.files.memory);
        }
        let may_stay = bodies.process_of(tid).is_none_or(|process| process.vdso.is_unpatched());
        let has_timed_out =
            may_stay && self.steps >= STEPS_BEFORE_TIMEOUT && self.started_at.elapsed() >= STEPPING_TIMEOUT;
        let is_finished = has_timed_out || !is_in_vdso(bodies, tid, task);
        if is_finished { StepAction::Finish(None) } else { StepAction::Step(0) }
    }
}

/// The next action for a thread that is being stepped.
enum StepAction {
    /// Step again, delivering this signal (0 for none).
    Step(i32),
    /// Stop stepping, because the thread has left the vDSO or cannot. Any signal given is delivered later.
    Finish(Option<SigInfo>),
}

/// Reading a clock takes fewer steps than this, unless the vDSO retries because the steps are slower than the kernel's
/// tick. A breakpoint costs several milliseconds, so it is set only then.
const STEPS_BEFORE_UNWINDING: u32 = 200;

/// Without a breakpoint, stepping is abandoned after both this many steps and [`STEPPING_TIMEOUT`], because the vDSO's
/// `getrandom` runs in proportion to its request.
const STEPS_BEFORE_TIMEOUT: u32 = 5000;
const STEPPING_TIMEOUT: Duration = Duration::from_millis(50);

/// How long to wait synchronously for one step. A step takes only microseconds if a CPU is free.
const SINGLE_STEP_WAIT: Duration = Duration::from_micros(200);
