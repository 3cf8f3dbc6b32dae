//! Delivers the signal for which a thread had stopped, after injected calls have taken it out of that stop.
//!
//! From any other stop the kernel would queue the signal anew: behind the others, and without its sender and its value.

use std::time::Duration;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::ptrace::{ResumeMode, SigInfo};
use machine::sys::signal::{self, bit, in_set};
use machine::sys::wait::{self, Event};

use crate::process::tracee::{Stopped, TraceError};

/// Brings a thread to a stop from which it gets exactly this signal. A signal that is ignored by default causes that stop.
pub(super) fn return_to_delivery(task: Stopped, info: &SigInfo) -> Result<Stopped, TraceError> {
    let (tid, mask) = (task.tid(), task.signal_mask()?);
    if task.signal_info().is_ok_and(|current| current == *info) {
        return Ok(task);
    }
    let pending = procfs::signals(tid).map_err(|_| TraceError::Died(tid))?.thread_pending;
    let Some(carrier) = CARRIERS.into_iter().find(|number| !in_set(pending, *number)) else {
        return Ok(task);
    };
    if signal::tkill(tid, carrier).is_err() {
        return Ok(task);
    }
    task.set_signal_mask(!bit(carrier))?;
    let (mut running, mut has_got_stop) = (task.resume(ResumeMode::Cont, 0)?, false);
    let task = loop {
        match next_stop(tid)? {
            Event::Signal(number) if number == carrier => break running.stopped(),
            event => has_got_stop |= event == Event::Signal(libc::SIGSTOP),
        }
        running = running.stopped().resume(ResumeMode::Cont, 0)?;
    };
    task.set_signal_mask(mask)?;
    task.set_signal_info(info)?;
    if has_got_stop {
        signal::tkill(tid, libc::SIGSTOP).map_err(|_| TraceError::Died(tid))?;
    }
    Ok(task)
}

/// Waits without a timeout, because the thread must not be left with another mask. It runs none of its own code meanwhile.
fn next_stop(tid: LocalPid) -> Result<Event, TraceError> {
    loop {
        match wait::poll_task(tid) {
            Ok(None) => std::thread::sleep(POLL_INTERVAL),
            Ok(Some(event)) if !event.is_terminated() => return Ok(event),
            _ => return Err(TraceError::Died(tid)),
        }
        // The exit of a leader is not reported while it has other threads.
        if !procfs::state_letter(&tid.to_string()).is_ok_and(|state| state != 'Z') {
            return Err(TraceError::Died(tid));
        }
    }
}

const CARRIERS: [i32; 3] = [libc::SIGWINCH, libc::SIGURG, libc::SIGCHLD];

const POLL_INTERVAL: Duration = Duration::from_micros(50);

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};

    use super::*;
    use crate::leave::freeze::{FrozenProcess, FrozenThread};
    use crate::leave::waits::Waits;
    use crate::process::tracee::Running;

    /// Ignoring a signal discards it in all threads, so a leader that ran first would leave the thaw waiting for ever.
    #[test]
    fn no_thread_can_discard_the_signal_that_a_thaw_waits_for() {
        let script = "import os, signal, threading
threading.Thread(target=lambda: os._exit(len(os.read(0, 1)))).start()
os.write(1, b'.')
while True: signal.signal(signal.SIGWINCH, signal.SIG_IGN)";
        let mut command = Command::new("python3");
        let mut child =
            command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let pid = LocalPid::new(child.id());
        let other = procfs::threads(pid).unwrap().into_iter().find(|tid| *tid != pid).unwrap();
        let stop = |running: Running| next_stop(running.tid()).map(|_| running.stopped()).unwrap();
        for _ in 0..50 {
            let blocked_calls = Waits::read(pid);
            let [leader, reader] = [pid, other].map(|tid| Running::seize(tid, 0).unwrap());
            leader.interrupt().unwrap();
            let leader = FrozenThread { task: stop(leader), signal: None };
            signal::tkill(other, libc::SIGPIPE).unwrap();
            let task = stop(reader);
            let signal = Some(task.signal_info().unwrap());
            let reader = FrozenThread { task: stop(task.resume_to_stop().unwrap()), signal };
            FrozenProcess { pid, threads: vec![leader, reader], blocked_calls }.thaw();
        }
        assert_eq!(procfs::status_value(&other.to_string(), "SigBlk").unwrap(), "0".repeat(16));
        assert!(child.wait().unwrap().success());
    }

    #[test]
    fn a_signal_keeps_its_sender() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let pid = LocalPid::new(child.id());
        let stop = |running: Running| next_stop(pid).map(|_| running.stopped()).unwrap();
        let running = Running::seize(pid, 0).unwrap();
        signal::kill(pid, libc::SIGUSR1).unwrap();
        let task = stop(running);
        let (info, mask) = (task.signal_info().unwrap(), task.signal_mask().unwrap());
        let task = stop(task.resume_to_stop().unwrap());
        assert_ne!(task.signal_info().unwrap(), info);
        let task = return_to_delivery(task, &info).unwrap();
        assert_eq!((task.signal_info().unwrap(), task.signal_mask().unwrap()), (info, mask));
        task.detach(libc::SIGUSR1).unwrap();
        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGUSR1));
    }
}
