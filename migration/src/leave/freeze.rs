//! Stopping every thread of a process, and letting all of them go again.

use std::collections::HashSet;
use std::io;
use std::time::Duration;

use crate::back::timeouts::{TimedWait, tag_call};
use crate::leave::waits::{Waits, tag_poll};
use crate::process::landing::without_leak;
use crate::process::tracee::{Running, Stopped, TraceError, Waiter};
use crate::procfs;
use crate::sys::ptrace::{OPTIONS, Resume, SigInfo};
use crate::sys::wait::Event;
use crate::vdso::Vdso;

/// Why a process was not frozen; it runs on as before.
#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    /// It is gone, or not readable.
    #[error("reading the threads of process {0}")]
    Threads(u32, #[source] io::Error),
    /// Stopped by job control.
    #[error("process {0} is stopped by signal {1}; continue it first (kill -CONT {0})")]
    JobStopped(u32, i32),
    /// Threads appear faster than they can be stopped.
    #[error("process {0} creates threads faster than they can be stopped")]
    Restless(u32),
    /// A thread could not be attached or stopped.
    #[error(
        "a thread of process {0} cannot be stopped; it is traced by a debugger, waits for a vfork child or sleeps in the kernel"
    )]
    Thread(u32, #[source] TraceError),
}

/// A thread that was stopped where it was.
#[derive(Debug)]
pub struct FrozenThread {
    /// The thread.
    pub task: Stopped,
    /// The signal that was about to be delivered: it must not get lost.
    pub signal: Option<SigInfo>,
}

/// A process whose threads all stand still.
#[derive(Debug)]
pub struct Frozen {
    /// Its pid.
    pub pid: u32,
    /// The leader first, then by thread id.
    pub threads: Vec<FrozenThread>,
    /// What the threads waited for just before, as far as their registers will not tell it.
    pub waits: Waits,
}

impl Frozen {
    /// Attaches to and stops every thread.
    ///
    /// # Errors
    /// When one of them cannot be stopped; all others run on.
    pub fn new(pid: u32, waiter: &Waiter) -> Result<Frozen, FreezeError> {
        let waits = Waits::of(pid);
        let mut frozen = Frozen { pid, threads: Vec::new(), waits };
        for _ in 0..ROUNDS_MAX {
            match frozen.stop_new_threads(waiter) {
                // The kernel leaves threads out of a list that is read while another one ends.
                Ok(0) if has_more_threads(pid, frozen.threads.len()) => std::thread::yield_now(),
                Ok(0) => {
                    // Thread ids wrap round, so the leader's need not be the lowest.
                    frozen.threads.sort_by_key(|thread| (thread.task.tid() != pid, thread.task.tid()));
                    frozen.confirm_waits();
                    return Ok(frozen);
                }
                Ok(_) => {}
                Err(error) => {
                    frozen.confirm_waits();
                    frozen.thaw();
                    return Err(error);
                }
            }
        }
        frozen.confirm_waits();
        frozen.thaw();
        Err(FreezeError::Restless(pid))
    }

    /// Lets every thread go, untraced, with the signal that was on its way; what an instruction has raised it will raise
    /// again.
    pub fn thaw(self) {
        drop(self.thaw_with_waits());
    }

    /// As [`Frozen::thaw`]. The kernel starts some timeouts again: returns the calls that end noticeably late unless the caller has
    /// them [ended in time](crate::back::timeouts). Either way the next freeze finds their original deadlines.
    #[must_use]
    pub fn thaw_with_waits(self) -> Vec<TimedWait> {
        let mut waits = Vec::new();
        for thread in self.threads {
            // A thread that has died needs no letting go.
            if let Ok(wait) = hide_interruption(self.pid, &thread.task, &self.waits) {
                waits.extend(wait);
            }
            let _ = thread
                .task
                .detach(thread.signal.filter(|info| !info.is_fault()).map_or(0, |info| info.signo()));
        }
        waits
    }

    fn confirm_waits(&mut self) {
        for thread in &self.threads {
            // A thread that has died fails the next step.
            let _ = self.waits.confirm(self.pid, &thread.task);
        }
    }

    fn stop_new_threads(&mut self, waiter: &Waiter) -> Result<usize, FreezeError> {
        let pid = self.pid;
        let mut seized = Vec::new();
        let stopped: HashSet<u32> = self.threads.iter().map(|thread| thread.task.tid()).collect();
        for tid in procfs::threads(pid).map_err(|error| FreezeError::Threads(pid, error))? {
            if stopped.contains(&tid) {
                continue;
            }
            // Without options: were a process or thread born between here and the stop, it would be traced as well, and
            // nobody would ever let it go.
            match seize(pid, tid).and_then(|task| task.interrupt().map(|()| task)) {
                Ok(task) => seized.push(task),
                Err(TraceError::Died(_)) => {}
                // EPERM: the kernel attaches to no thread that is on its way out.
                Err(_) if tid != pid && has_ended(pid, tid) => {}
                Err(error) => {
                    self.take(seized, waiter);
                    return Err(FreezeError::Thread(pid, error));
                }
            }
        }
        let count = seized.len();
        self.take(seized, waiter).map_or(Ok(count), Err)
    }

    /// Waits for each one's stop; all are waited for, also after a failure, so that thawing reaches all.
    fn take(&mut self, seized: Vec<Running>, waiter: &Waiter) -> Option<FreezeError> {
        let mut failure = None;
        let vdso = if seized.is_empty() { None } else { Vdso::of(self.pid).ok() };
        let caught = procfs::signals(self.pid).unwrap_or_default().caught;
        for task in seized {
            let stopped = waiter.next(task).and_then(|(task, event)| match event {
                Event::Stop(libc::SIGTRAP) => up_to_signal(task, caught, waiter),
                _ => Ok((task, event)),
            });
            let stopped = stopped.and_then(|(task, event)| match &vdso {
                Some(vdso) if event == Event::Stop(libc::SIGTRAP) => outside(task, vdso, waiter),
                _ => Ok((task, event)),
            });
            let stopped = stopped.and_then(|(task, event)| task.set_options(OPTIONS).map(|()| (task, event)));
            match stopped {
                Ok((task, event)) => {
                    let signal = match event {
                        Event::Signal(_) => task.signal_info().ok(),
                        _ => None,
                    };
                    if let Event::Stop(signal) = event
                        && signal != libc::SIGTRAP
                    {
                        failure = Some(FreezeError::JobStopped(self.pid, signal));
                    }
                    self.threads.push(FrozenThread { task, signal });
                }
                Err(TraceError::Died(_)) => {}
                Err(error) => failure = Some(FreezeError::Thread(self.pid, error)),
            }
        }
        failure
    }
}

/// Lets a thread go on to the delivery of a signal that waits for it and has a handler in its program. That runs before
/// anything else the program does, also behind a call that has just ended; the deputy would hear of it later.
fn up_to_signal(mut task: Stopped, caught: u64, waiter: &Waiter) -> Result<(Stopped, Event), TraceError> {
    for _ in 0..STOPS_MAX {
        let awaited = caught & !task.mask()?;
        if awaited == 0 || !task.has_pending(awaited)? {
            break;
        }
        let running = task.resume(Resume::Cont, 0)?;
        if let Some(event) = waiter.at_once(&running, DELIVERED_WITHIN)? {
            return Ok((running.stopped(), event));
        }
        // Another thread has taken it, or the processor is busy.
        running.interrupt()?;
        let (stopped, event) = waiter.next(running)?;
        if event != Event::Stop(libc::SIGTRAP) {
            return Ok((stopped, event));
        }
        task = stopped;
    }
    Ok((task, Event::Stop(libc::SIGTRAP)))
}

/// Lets a thread go on for a moment, and again, until it stops outside of the vdso; still without options, for what it may
/// do in that moment. One that does little else than
/// read clocks is taken where it is in the end, which is safe but for two instructions, see [`crate::vdso`].
fn outside(mut task: Stopped, vdso: &Vdso, waiter: &Waiter) -> Result<(Stopped, Event), TraceError> {
    for _ in 0..STOPS_MAX {
        if !vdso.holds(&task.registers()?) {
            break;
        }
        let running = task.resume(Resume::Cont, 0)?;
        running.interrupt()?;
        let (stopped, event) = waiter.next(running)?;
        if event != Event::Stop(libc::SIGTRAP) {
            return Ok((stopped, event));
        }
        task = stopped;
    }
    Ok((task, Event::Stop(libc::SIGTRAP)))
}

/// Whether the process has more threads than so many, those not counted that have ended.
fn has_more_threads(pid: u32, known: usize) -> bool {
    let count = procfs::stat_field(pid, THREADS_FIELD).unwrap_or(0);
    let more = usize::try_from(count).unwrap_or(usize::MAX).saturating_sub(known);
    let ended = || procfs::threads(pid).unwrap_or_default().into_iter().filter(|tid| has_ended(pid, *tid));
    more > 0 && more > ended().count()
}

/// Whether a thread is a zombie, or gone.
fn has_ended(pid: u32, tid: u32) -> bool {
    procfs::state(&format!("{pid}/task/{tid}")).map_or(true, |state| matches!(state, 'Z' | 'X'))
}

/// Attaches to a thread. `homing end-waits` may be tracing it for a moment.
fn seize(pid: u32, tid: u32) -> Result<Running, TraceError> {
    for _ in 0..SEIZE_RETRIES {
        match Running::seize(tid, 0) {
            Err(_) if !has_ended(pid, tid) => std::thread::sleep(SEIZE_PAUSE),
            result => return result,
        }
    }
    Running::seize(tid, 0)
}

/// A call that ended early only because of the freeze goes on, tagged with its deadline if it has one.
fn hide_interruption(pid: u32, task: &Stopped, waits: &Waits) -> Result<Option<TimedWait>, TraceError> {
    let (tid, registers) = (task.tid(), task.registers()?);
    let mut settled = without_leak(registers);
    let wait = waits.deadline(tid).and_then(|deadline| {
        tag_poll(deadline, &mut settled);
        tag_call(pid, tid, deadline, &mut settled)
    });
    if settled != registers {
        task.set_registers(&settled)?;
    }
    Ok(wait)
}

const SEIZE_RETRIES: usize = 20;
const SEIZE_PAUSE: Duration = Duration::from_millis(5);

/// Passes over the thread list before giving up on a process that never stands still.
const ROUNDS_MAX: usize = 100;

/// `num_threads` in proc(5)'s list for `stat`.
const THREADS_FIELD: usize = 20;

/// Stops of a thread that is met in the vdso again and again, each of some microseconds.
const STOPS_MAX: usize = 20;

/// A thread that has a processor is there in some microseconds.
const DELIVERED_WITHIN: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;
    use crate::sys::signal;

    /// A shell that waits for input, as a tracee that stands still.
    fn stopped(script: &str, waiter: &Waiter) -> (std::process::Child, Stopped) {
        let mut child = Command::new("/bin/sh");
        let child = child.args(["-c", script]).stdin(Stdio::piped()).spawn().unwrap();
        let waits = || std::fs::read_to_string(format!("/proc/{}/syscall", child.id())).unwrap();
        while !waits().starts_with("0 0x0 ") {
            std::thread::yield_now();
        }
        let task = Running::seize(child.id(), 0).unwrap();
        task.interrupt().unwrap();
        let (task, event) = waiter.next(task).unwrap();
        assert_eq!(event, Event::Stop(libc::SIGTRAP));
        (child, task)
    }

    #[test]
    fn a_signal_that_waits_comes_before_whatever_the_program_does_next() {
        let waiter = Waiter::new().unwrap();
        let (mut child, task) = stopped("trap : USR1; read line", &waiter);
        let caught = procfs::signals(child.id()).unwrap().caught;
        let (task, event) = up_to_signal(task, caught, &waiter).unwrap();
        assert_eq!(event, Event::Stop(libc::SIGTRAP), "none waits");
        signal::kill(child.id(), libc::SIGUSR1).unwrap();
        signal::kill(child.id(), libc::SIGWINCH).unwrap();
        let (_task, event) = up_to_signal(task, caught, &waiter).unwrap();
        assert_eq!(event, Event::Signal(libc::SIGUSR1));
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
