//! Tests how the waiter handles events that arrive while it waits for something else, and where a freeze stops.

use std::process::Command;

use machine::pid::LocalPid;
use machine::sys::ptrace::{BASE_PTRACE_OPTIONS, ResumeMode};
use machine::sys::signal;
use machine::sys::wait::Event;
use migration::leave::freeze::FrozenProcess;
use migration::process::call_site::RecoveryArea;
use migration::process::remote::Injector;
use migration::process::tracee::{Running, TraceError, Waiter};
use migration::vdso::Vdso;

/// Runs the tests on the main thread only, because SIGCHLD must be blocked in every thread.
pub(crate) const TESTS: [(&str, fn()); 3] = [
    ("an_exit_seen_while_waiting_for_a_stop_is_reported_by_the_next_poll", exit_during_wait),
    ("a_stop_signal_stays_pending_across_injected_calls", stop_during_injected_calls),
    ("no_thread_is_frozen_inside_the_time_function", freeze_in_time_loop),
];

fn exit_during_wait() {
    let waiter = Waiter::new().expect("cannot create the waiter");
    let mut sleeper = Command::new("sleep").arg("60").spawn().expect("cannot start sleep");
    let task =
        Running::seize(LocalPid::new(sleeper.id()), BASE_PTRACE_OPTIONS).expect("cannot attach to the child");
    sleeper.kill().expect("cannot kill the child");
    let tid = task.tid();
    assert_eq!(waiter.wait_for_stop(task), Err(TraceError::Died(tid)));
    assert!(waiter.may_have_missed_events());
    assert_eq!(waiter.poll_any(), Ok(Some((tid, Event::Killed(libc::SIGKILL)))));
    assert_eq!(waiter.poll_any(), Ok(None));
    assert!(!waiter.may_have_missed_events());
    // The waiter has already reaped the child.
    assert!(sleeper.wait().is_err());
}

fn stop_during_injected_calls() {
    let waiter = Waiter::new().expect("cannot create the waiter");
    let mut sleeper = Command::new("sleep").arg("60").spawn().expect("cannot start sleep");
    let tid = LocalPid::new(sleeper.id());
    // Wait until the program runs, because none of its pages are mapped before that.
    let sleeps = || {
        let call = std::fs::read_to_string(format!("/proc/{tid}/syscall")).unwrap_or_default();
        call.split(' ').next() == Some(&libc::SYS_clock_nanosleep.to_string())
    };
    while !sleeps() {
        std::thread::yield_now();
    }
    let task = Running::seize(tid, BASE_PTRACE_OPTIONS).expect("cannot attach to the child");
    task.interrupt().expect("cannot interrupt the child");
    let (task, event) = waiter.wait_for_stop(task).expect("the child did not stop");
    assert_eq!(event, Event::Stop(libc::SIGTRAP));
    let area = RecoveryArea::find(tid).expect("no space for the recovery area");
    let mut remote = Injector::with_recovery(&waiter, task, &area).expect("cannot prepare call injection");
    signal::tkill(tid, libc::SIGSTOP).expect("cannot send SIGSTOP");
    for _ in 0..3 {
        assert_eq!(remote.call(libc::SYS_getpid, [0; 6]), Ok(Ok(u64::from(tid.get()))));
    }
    let task = remote
        .restore()
        .expect("cannot restore the thread")
        .resume(ResumeMode::Cont, 0)
        .expect("cannot resume the thread");
    let (task, event) = waiter.wait_for_stop(task).expect("the child did not stop");
    assert_eq!((task.tid(), event), (tid, Event::Signal(libc::SIGSTOP)));
    sleeper.kill().expect("cannot kill the child");
    assert_eq!(waiter.wait_for_stop(Running::attached(tid)), Err(TraceError::Died(tid)));
    assert!(sleeper.wait().is_err());
}

fn freeze_in_time_loop() {
    let directory = tempfile::tempdir().expect("cannot create a directory");
    let source = "long time(long *); int main(void) { for (long end = time(0) + 60; time(0) < end;); }";
    std::fs::write(directory.path().join("loop.c"), source).expect("cannot write the source");
    assert!(
        Command::new("cc").arg("loop.c").current_dir(&directory).status().expect("cannot run cc").success()
    );
    let mut child = Command::new(directory.path().join("a.out")).spawn().expect("cannot start the program");
    let (pid, waiter) = (LocalPid::new(child.id()), Waiter::new().expect("cannot create the waiter"));
    let is_frozen_inside = |_: &u32| {
        let cpu_time = || machine::sys::clock::cpu_time_ns(pid).expect("cannot read the CPU clock");
        let started_ns = cpu_time();
        while cpu_time() < started_ns + 1_000_000 {
            std::thread::yield_now();
        }
        let frozen = FrozenProcess::new(pid, &waiter).expect("cannot freeze the child");
        let registers = frozen.threads[0].task.registers().expect("cannot read the registers");
        frozen.thaw();
        Vdso::read(pid).expect("cannot find the vDSO").is_thread_in_time(&registers)
    };
    let inside = (0..30).filter(is_frozen_inside).count();
    child.kill().expect("cannot kill the child");
    child.wait().expect("cannot reap the child");
    assert_eq!(inside, 0);
}
