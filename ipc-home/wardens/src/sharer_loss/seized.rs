//! Stops an ordinary process with ptrace, and makes it exit with a given status. No method blocks.

use std::collections::HashSet;
use std::mem::take;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::Errno;
use machine::sys::ptrace::{NO_CALL, Registers, ResumeMode};
use machine::sys::wait::{self, Event};
use migration::process::call_site::restart_spurious_eintr;
use migration::process::tracee::{Running, Stopped, TraceError};
use migration::vdso::Vdso;

/// The traced threads of one process. They continue if the tracing thread exits.
pub(super) struct SeizedProcess {
    pid: LocalPid,
    /// Threads that are about to stop or to exit. None of them executes the program's code.
    running: Vec<Running>,
    /// Threads in a ptrace stop, each with the signal that it was about to receive, or 0.
    stopped: Vec<(Stopped, i32)>,
}

impl SeizedProcess {
    pub(super) fn new(pid: u32) -> SeizedProcess {
        SeizedProcess { pid: LocalPid::new(pid), running: Vec::new(), stopped: Vec::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty() && self.stopped.is_empty()
    }

    /// Interrupts the threads that are not traced yet. Returns whether all had stopped already, so that none is in the
    /// middle of creating a thread or process.
    pub(super) fn try_stop(&mut self) -> bool {
        self.collect_events();
        let stopped = self.stopped.iter().map(|(task, _)| task.tid());
        let traced: HashSet<LocalPid> = self.running.iter().map(Running::tid).chain(stopped).collect();
        let is_alive = |tid: &LocalPid| procfs::process(*tid).is_some_and(|thread| !thread.zombie);
        let threads = procfs::threads(self.pid).unwrap_or_default().into_iter();
        let untraced: Vec<LocalPid> = threads.filter(|tid| !traced.contains(tid)).filter(is_alive).collect();
        for task in untraced.iter().filter_map(|tid| Running::seize(*tid, 0).ok()) {
            // A thread that has died reports that instead of a stop.
            let _ = task.interrupt();
            self.running.push(task);
        }
        untraced.is_empty() && self.running.is_empty()
    }

    /// Makes the threads that have stopped call `exit_group`, and reaps those that have exited. A process can change
    /// until it stops, so they are released instead unless `is_confirmed` returns true.
    pub(super) fn exit_stopped_threads(&mut self, status: i32, is_confirmed: impl FnOnce() -> bool) {
        self.collect_events();
        let Some((first, _)) = self.stopped.first() else { return };
        let is_confirmed = is_confirmed();
        let syscall_at = Vdso::read(first.tid()).ok().and_then(|vdso| vdso.syscall_address());
        for (task, signal) in take(&mut self.stopped) {
            let tid = task.tid();
            let is_own_thread = procfs::has_thread(self.pid, tid);
            if !is_confirmed || !is_own_thread {
                if release(task, signal).is_ok() {
                    continue;
                }
            } else if let Some(syscall_at) = syscall_at {
                // This fails only if the thread has been killed, for example by the exit of another.
                let _ = resume_into_exit(task, syscall_at, status);
            }
            // Without a vDSO the thread stays stopped until the caller kills the process.
            self.running.push(Running::attached(tid));
        }
    }

    /// Notes which threads have stopped, and forgets those that have exited.
    fn collect_events(&mut self) {
        let is_gone = |polled: Result<Option<Event>, Errno>| {
            polled.map_or(true, |event| event.is_some_and(Event::is_terminated))
        };
        self.stopped.retain(|(task, _)| !is_gone(wait::poll_task(task.tid())));
        for task in take(&mut self.running) {
            match wait::poll_task(task.tid()) {
                Ok(None) => self.running.push(task),
                Ok(Some(Event::Signal(signal))) => self.stopped.push((task.stopped(), signal)),
                polled if is_gone(polled) => {}
                _ => self.stopped.push((task.stopped(), 0)),
            }
        }
    }
}

fn resume_into_exit(task: Stopped, syscall_at: u64, status: i32) -> Result<(), TraceError> {
    let (rax, rdi) = (libc::SYS_exit_group.cast_unsigned(), i64::from(status).cast_unsigned());
    // No handler may run first, and no interrupted call may restart.
    task.set_signal_mask(u64::MAX)?;
    task.set_registers(&Registers { rax, rdi, rip: syscall_at, orig_rax: NO_CALL, ..task.registers()? })?;
    task.resume(ResumeMode::Cont, 0).map(drop)
}

fn release(task: Stopped, signal: i32) -> Result<(), TraceError> {
    task.set_registers(&restart_spurious_eintr(task.registers()?))?;
    task.detach(signal)
}
