//! Signals that a guest machine sends to a body.

use std::io::Write;
use std::process::Command;

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, turn_off_recovery};
use cluster_tests::support::{WAIT_TIMEOUT, migrate, try_to_migrate, wait_for};

use super::fixture::cluster;

/// The guest's signal never looks like the program's own end, whether it has a handler or is pending in a migration.
pub(crate) fn a_signal_from_the_guest_machine_is_a_loss(backend: Backend) {
    turn_off_recovery();
    let lab = cluster(backend, 2);
    for (setup, signal, to) in
        [("", 15, None), ("", 9, None), ("", 6, None), (HANDLE, 15, None), (BLOCK, 15, Some("home"))]
    {
        let mut running = start(&lab, setup);
        let (pid, _open_input) = (running.pid(), running.stdin());
        send(signal, move_to_guest(&lab, pid));
        assert!(to.is_none_or(|to| try_to_migrate(&lab, pid, to).is_err()), "the signal has migrated");
        let finished = running.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!((finished.code, finished.text().as_str()), (75, "ready"), "{setup}, signal {signal}");
        let words = [format!(" {pid} "), format!("lost with n2: that machine has sent signal {signal} ")];
        wait_for("the reason in the event log", || {
            let events = lab.node(1).homing(&["events"]).unwrap().text();
            events.lines().any(|line| words.iter().all(|word| line.contains(word)))
        });
    }

    // This test is outside home's PID namespace, so its signal to the program has no sender either.
    let mut running = start(&lab, &format!("{HANDLE}; {BLOCK}; $SIG{{HUP}} = 'IGNORE'"));
    send(15, running.outer_pid());
    send(1, move_to_guest(&lab, running.pid()));
    writeln!(running.stdin().unwrap()).unwrap();
    let finished = running.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!((finished.code, finished.text().as_str()), (0, "ready\nhandled"));
}

/// Starts a program that unblocks all signals when it gets input.
fn start(lab: &Lab, setup: &str) -> RunningProgram {
    let script = format!(
        "use POSIX; $| = 1; {setup}; print 'ready'; 1 until select($in = chr 1, undef, undef, 0.02) > 0;
         sigprocmask(SIG_SETMASK, POSIX::SigSet->new); exit 1"
    );
    let running = lab.node(1).exec(&Program::new("perl").args(&["-le", &script])).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
    running
}

/// Migrates a program to `n2`, and returns its body.
fn move_to_guest(lab: &Lab, pid: u32) -> u32 {
    wait_for("earlier bodies to exit", || lab.node(2).bodies().unwrap().is_empty());
    migrate(lab, pid, "n2");
    lab.node(2).bodies().unwrap()[0]
}

pub(crate) fn send(signal: i32, pid: u32) {
    assert!(Command::new("kill").args([format!("-{signal}"), pid.to_string()]).status().unwrap().success());
}

const HANDLE: &str = "$SIG{TERM} = sub { print 'handled'; exit 0 }";
const BLOCK: &str = "sigprocmask(SIG_BLOCK, POSIX::SigSet->new(SIGTERM))";
