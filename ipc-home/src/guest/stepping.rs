//! Runs a body thread that has stopped inside the vDSO until it is outside, see [`migration::vdso`]. Only then is the
//! original stop handled. Asynchronous signals are blocked in the meantime.

use std::time::{Duration, Instant};

use migration::process::tracee::{Running, Stopped, TraceError};
use migration::sys::ptrace::{self, FAULTS, Resume, SigInfo};
use migration::sys::signal;
use migration::sys::wait::Event;

use super::Guest;
use super::state::Standing;

/// The state of a thread that is being stepped out of the vDSO.
#[derive(Debug)]
pub(super) struct Stepping {
    /// The original stop event.
    event: Event,
    /// The signal that caused the stop, if any.
    signal: Option<SigInfo>,
    /// The thread's own signal mask, to be restored afterwards.
    mask: u64,
    began: Instant,
    steps: u32,
    /// Job control has stopped the thread.
    was_stopped: bool,
    /// A breakpoint is set at the address where the thread leaves the vDSO.
    is_awaited: bool,
}

impl Guest {
    /// Returns whether a thread is inside the vDSO, which it must leave before it is frozen or enters a handler.
    fn is_inside(&self, tid: u32, task: &Stopped) -> bool {
        let process = self.process_of(tid);
        process.is_some_and(|process| task.registers().is_ok_and(|registers| process.vdso.holds(&registers)))
    }

    /// Handles a stop of a running thread, first stepping it out of the vDSO if necessary.
    pub(super) fn stopped_anywhere(&mut self, tid: u32, task: Stopped, event: Event) -> Standing {
        let may_have_to = match event {
            // Do not defer SIGSTOP, because a SIGCONT cancels it only while the kernel has it pending. A freeze still
            // steps the thread out.
            Event::Signal(libc::SIGSTOP) => self.freezing,
            // A fault would only recur if the thread were stepped.
            Event::Signal(_) => !task.signal_info().is_ok_and(|info| info.is_fault()),
            Event::Stop(libc::SIGTRAP) => true,
            Event::Stop(_) => self.freezing,
            _ => false,
        };
        if !may_have_to || !self.is_inside(tid, &task) {
            return self.stopped(tid, task, event);
        }
        let begun = || -> Result<Stepping, TraceError> {
            let signal = if let Event::Signal(_) = event { Some(task.signal_info()?) } else { None };
            let mask = task.mask()?;
            task.set_mask(!FAULTS)?;
            // For a job control stop, the kernel is made to report it again afterwards.
            let (event, was_stopped) = match event {
                Event::Stop(number) => (Event::Stop(libc::SIGTRAP), number != libc::SIGTRAP),
                other => (other, false),
            };
            let began = Instant::now();
            Ok(Stepping { event, signal, mask, began, steps: 0, was_stopped, is_awaited: false })
        };
        begun().map_or(Standing::Lost, |stepping| self.step(tid, task, stepping, 0))
    }

    /// Handles an event of a thread that is being stepped.
    pub(super) fn stepped(&mut self, tid: u32, task: Stopped, event: Event, on: Stepping) -> Standing {
        match self.look(tid, &task, event, on) {
            Next::Step(on, signal) => self.step(tid, task, on, signal),
            Next::Out(on, later) => self.out(tid, task, on, later),
        }
    }

    /// Steps synchronously for as long as each step is quick. A step that waits for a page completes later, as an
    /// event.
    fn step(&mut self, tid: u32, mut task: Stopped, mut on: Stepping, mut signal: i32) -> Standing {
        loop {
            let Ok(running) = self.go_on(tid, task, &mut on, signal) else { return Standing::Lost };
            let event = match self.waiter.at_once(&running, STEP_TIME) {
                Ok(Some(event)) => event,
                Ok(None) => return Standing::Stepping(running, Box::new(on)),
                Err(_) => return Standing::Lost,
            };
            task = running.stopped();
            (on, signal) = match self.look(tid, &task, event, on) {
                Next::Step(on, signal) => (on, signal),
                Next::Out(on, later) => return self.out(tid, task, on, later),
            };
        }
    }

    /// Runs the thread to a breakpoint at the vDSO exit if that address is certain, or else for one step. The kernel
    /// may update its clocks between steps, which makes the vDSO retry, on a slow machine indefinitely.
    fn go_on(&self, tid: u32, task: Stopped, on: &mut Stepping, signal: i32) -> Result<Running, TraceError> {
        let registers = task.registers()?;
        let way_out = self.process_of(tid).and_then(|process| process.vdso.way_out(&registers));
        if way_out.is_some() || on.is_awaited {
            // If breakpoints are unavailable, single-step all the way.
            on.is_awaited = task.set_breakpoint(way_out).is_ok() && way_out.is_some();
        }
        task.resume(if on.is_awaited { Resume::Cont } else { Resume::Step }, signal)
    }

    fn look(&self, tid: u32, task: &Stopped, event: Event, mut on: Stepping) -> Next {
        match event {
            Event::Signal(libc::SIGTRAP) if task.signal_info().is_ok_and(|info| info.is_step()) => {}
            Event::Signal(libc::SIGSTOP) => return Next::Step(on, libc::SIGSTOP),
            // A fault or the program's own SIGTRAP is handled first.
            Event::Signal(_) => {
                let later = on.signal.take();
                return Next::Out(Stepping { event, ..on }, later);
            }
            // The step may already be done, with its trap queued. The trap is then reported next, and nothing more is
            // executed.
            Event::Stop(number) => {
                on.was_stopped |= number != libc::SIGTRAP;
                return Next::Step(on, 0);
            }
            _ => return Next::Step(on, 0),
        }
        on.steps += 1;
        let may_stay = self.process_of(tid).is_none_or(|process| process.vdso.is_the_same_everywhere());
        let is_over = may_stay && on.steps >= STEPS_MIN && on.began.elapsed() >= LIMIT;
        if is_over || !self.is_inside(tid, task) { Next::Out(on, None) } else { Next::Step(on, 0) }
    }

    /// Ends stepping and handles the original stop. A deferred signal is queued again.
    fn out(&mut self, tid: u32, task: Stopped, on: Stepping, later: Option<SigInfo>) -> Standing {
        if on.is_awaited && task.set_breakpoint(None).is_err() {
            return Standing::Lost;
        }
        let own = on.signal.as_ref().map_or(Ok(()), |info| task.set_signal_info(info));
        if own.and_then(|()| task.set_mask(on.mask)).is_err() {
            return Standing::Lost;
        }
        let outer = task.tid();
        if let Some(info) = later {
            let process = self.process_of(tid).map_or(outer, |process| process.outer);
            // This fails only if the thread is dead.
            let _ = if info.code() == libc::SI_QUEUE {
                signal::queue(process, Some(outer), info.signo(), info.value())
            } else {
                signal::tkill(outer, info.signo())
            };
        }
        if on.was_stopped && !self.freezing {
            // Make the kernel report again whether the thread is stopped by job control.
            let _ = ptrace::interrupt(outer);
        }
        self.stopped(tid, task, on.event)
    }
}

/// The next action for a thread that is being stepped.
enum Next {
    /// Step again, delivering this signal (0 for none).
    Step(Stepping, i32),
    /// Stop stepping, because the thread has left the vDSO or cannot. Any signal given is delivered later.
    Out(Stepping, Option<SigInfo>),
}

/// Stepping is abandoned after both this many steps and [`STEPPING_TIMEOUT`], because the vDSO's `getrandom` runs in
/// proportion to its request. Reading a clock takes fewer than 100 steps.
const STEPS_MIN: u32 = 500;
const LIMIT: Duration = Duration::from_millis(50);

/// How long to wait synchronously for one step. A step takes only microseconds if a CPU is free.
const STEP_TIME: Duration = Duration::from_micros(200);
