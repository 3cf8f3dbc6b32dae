//! Advances a thread that a freeze has interrupted to a point at which it can be captured.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use machine::pid::LocalPid;
use machine::sys::ptrace::{BASE_PTRACE_OPTIONS, ResumeMode};
use machine::sys::wait::Event;

use crate::process::short_count::ShortCount;
use crate::process::tracee::{Running, Stopped, TraceError, Waiter};
use crate::vdso::Vdso;

/// Waits for an interrupted thread to stop, and advances it to a point at which it can be captured. `caught` is the set
/// of signals that have a handler.
pub(super) fn wait_for_stop(
    pid: LocalPid,
    task: Running,
    caught: u64,
    vdso: Option<&Vdso>,
    waiter: &Waiter,
) -> Result<(Stopped, Event), TraceError> {
    let (mut task, mut event) = waiter.wait_for_stop(task)?;
    // A thread with a short count must not run, because another thread may take the signal.
    if event == Event::Stop(libc::SIGTRAP) && ShortCount::detect(pid, &task.registers()?).is_none() {
        (task, event) = run_to_pending_signal(task, caught, waiter)?;
    }
    if let Some(vdso) = vdso
        && vdso.contains_thread(&task.registers()?)
    {
        (task, event) = run_out_of_vdso((task, event), vdso, waiter)?;
    }
    task.set_options(BASE_PTRACE_OPTIONS)?;
    Ok((task, event))
}

/// Runs a thread up to the delivery of a pending signal that its program handles. That handler must run before anything
/// else the program does, even after a call that has just finished; the deputy would report the signal too late.
fn run_to_pending_signal(
    mut task: Stopped,
    caught: u64,
    waiter: &Waiter,
) -> Result<(Stopped, Event), TraceError> {
    for _ in 0..RESUME_AND_STOP_TRIES_MAX {
        let awaited = caught & !task.signal_mask()?;
        if awaited == 0 || !task.has_pending_signal(awaited)? {
            break;
        }
        let running = task.resume(ResumeMode::Cont, 0)?;
        if let Some(event) = waiter.spin_for_event(&running, SIGNAL_STOP_TIMEOUT)? {
            return Ok((running.stopped(), event));
        }
        // Another thread has taken the signal, or the CPU is busy.
        running.interrupt()?;
        let (stopped, event) = waiter.wait_for_stop(running)?;
        if event != Event::Stop(libc::SIGTRAP) {
            return Ok((stopped, event));
        }
        task = stopped;
    }
    Ok((task, Event::Stop(libc::SIGTRAP)))
}

/// Resumes a thread briefly and repeatedly until it stops outside the vDSO. No ptrace options are set yet, since it may
/// fork in that time. A thread that does little but read clocks is finally taken where it is, which is safe except in
/// `time` or in a time namespace; see [`crate::vdso`].
fn run_out_of_vdso(
    (mut task, mut event): (Stopped, Event),
    vdso: &Vdso,
    waiter: &Waiter,
) -> Result<(Stopped, Event), TraceError> {
    let namespace = fs::metadata(format!("/proc/{}/ns/time", task.tid()));
    let has_offsets = namespace.is_ok_and(|namespace| namespace.ino() != INITIAL_TIME_NAMESPACE);
    let mut mask_before_handler = None;
    for tries in 0..LEAVE_TIME_TRIES_MAX {
        let (registers, is_late) = (task.registers()?, tries >= RESUME_AND_STOP_TRIES_MAX);
        // A handler returns into the vDSO. One that has made a system call may take long, and is not waited for.
        let mask = task.signal_mask()?;
        let is_in_handler =
            mask_before_handler.is_some_and(|before| before != mask) && registers.orig_rax.cast_signed() < 0;
        let must_leave = is_in_handler || has_offsets || vdso.is_thread_in_time(&registers);
        let signal = match event {
            _ if !is_in_handler && !vdso.contains_thread(&registers) => break,
            Event::Stop(libc::SIGTRAP) if must_leave || !is_late => 0,
            Event::Signal(number) if must_leave => {
                mask_before_handler.get_or_insert(mask);
                number
            }
            _ => break,
        };
        let running = task.resume(ResumeMode::Cont, signal)?;
        // On a busy CPU, a thread that is interrupted at once stops again before it has executed anything.
        if is_late {
            std::thread::sleep(LEAVE_TIME_INTERVAL);
        }
        running.interrupt()?;
        (task, event) = waiter.wait_for_stop(running)?;
    }
    Ok((task, event))
}

/// Maximum number of times that a freeze resumes and stops a thread again to reach a point at which it can be captured.
/// Each takes a few microseconds.
const RESUME_AND_STOP_TRIES_MAX: usize = 20;

/// The inode number of the time namespace without offsets (the kernel's `PROC_TIME_INIT_INO`).
const INITIAL_TIME_NAMESPACE: u64 = 0xefff_fffa;

/// How often and how long a thread may run if it must leave the vDSO.
const LEAVE_TIME_TRIES_MAX: usize = 1000;
const LEAVE_TIME_INTERVAL: Duration = Duration::from_millis(1);

/// How long to wait for a signal-delivery stop. A thread that has a CPU gets there within microseconds.
const SIGNAL_STOP_TIMEOUT: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;
    use machine::procfs;
    use machine::sys::signal;

    /// Starts a shell that waits for input, and stops it as a tracee.
    fn stopped_shell(script: &str, waiter: &Waiter) -> (std::process::Child, Stopped) {
        let mut child = Command::new("/bin/sh");
        let child = child.args(["-c", script]).stdin(Stdio::piped()).spawn().unwrap();
        let waits = || std::fs::read_to_string(format!("/proc/{}/syscall", child.id())).unwrap();
        while !waits().starts_with("0 0x0 ") {
            std::thread::yield_now();
        }
        let task = Running::seize(LocalPid::new(child.id()), 0).unwrap();
        task.interrupt().unwrap();
        let (task, event) = waiter.wait_for_stop(task).unwrap();
        assert_eq!(event, Event::Stop(libc::SIGTRAP));
        (child, task)
    }

    #[test]
    fn a_pending_signal_is_delivered_before_the_program_continues() {
        let waiter = Waiter::new().unwrap();
        let (mut child, task) = stopped_shell("trap : USR1; read line", &waiter);
        let caught = procfs::signals(child.id()).unwrap().caught;
        let (task, event) = run_to_pending_signal(task, caught, &waiter).unwrap();
        assert_eq!(event, Event::Stop(libc::SIGTRAP), "no signal is pending yet");
        signal::kill(child.id(), libc::SIGUSR1).unwrap();
        signal::kill(child.id(), libc::SIGWINCH).unwrap();
        let (_task, event) = run_to_pending_signal(task, caught, &waiter).unwrap();
        assert_eq!(event, Event::Signal(libc::SIGUSR1));
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
