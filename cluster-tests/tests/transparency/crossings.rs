//! A blocking call and a signal that pass each other between the nodes.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;

use cluster_tests::lab::{Lab, is_suspended, resume, suspend, turn_off_recovery};
use cluster_tests::support::{WAIT_TIMEOUT, migrate, no_process_is_away, repetitions, wait_for};

use super::{lab, program};

/// Home receives the call and the acknowledgement of the signal together, before its thread can start the call.
pub(crate) fn queued_call() {
    cross("pause_when_released", PAUSE, NONE_BLOCKED);
}

/// Only the call's own mask unblocks the signal, as in the `wait` of dash.
pub(crate) fn call_with_mask() {
    cross("suspend_when_released", SIGSUSPEND, USER_SIGNALS_BLOCKED);
}

/// The guest acknowledges the signal while the call waits for a page, and so before it is sent.
pub(crate) fn unsent_call() {
    cross("poll_in_a_missing_page_when_released", POLL, NONE_BLOCKED);
}

/// The signal races with the restart of the call at the guest. Nothing can hold the thread there, so this is repeated.
pub(crate) fn migrated_call() {
    let lab = lab();
    for _ in 0..repetitions(5, 100) {
        let running = lab.node(1).exec(&program("pause_once")).unwrap();
        wait_for("the call", || is_in_call(running.outer_pid(), PAUSE));
        let script = format!("\"$0\" move {0} n2 && kill -USR1 {0}", running.pid());
        let homing = lab.node(1).homing_path().unwrap();
        assert_eq!(lab.node(1).run(&["sh", "-c", &script, homing.to_str().unwrap()]).unwrap().code, 0);
        assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().code, 0);
    }
}

/// The guest may find the signal first although the call has waited longer. The result must be the same, but the test
/// needs the other order too. `mask` is the line of the program's status before its handler runs.
fn cross(case: &str, call: &str, mask: &str) {
    // A suspended warden would keep the program frozen for a recovery point.
    turn_off_recovery();
    let lab = lab();
    wait_for("the call and the signal to cross", || try_to_cross(&lab, case, call, mask));
}

/// Suspends the wardens in turn, so that the guest sees the call before the signal, and home the signal before the call.
/// Returns whether they did.
fn try_to_cross(lab: &Lab, case: &str, call: &str, mask: &str) -> bool {
    wait_for("earlier wardens to exit", || no_process_is_away(lab) && lab.node(1).home_wardens().is_empty());
    let mut running = lab.node(1).exec(&program(case)).unwrap();
    let mut stdin = running.stdin().unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| !output.is_empty()).unwrap();
    migrate(lab, running.pid(), "n2");
    writeln!(stdin).unwrap();
    let address = || String::from_utf8_lossy(&running.output_so_far()).lines().nth(1)?.parse::<u64>().ok();
    wait_for("the address of the gate", || address().is_some());
    let gate = address().unwrap();
    let (home, guest) = (lab.node(1).home_wardens()[0], lab.node(2).guest_wardens()[0]);
    let (deputy, body) = (running.outer_pid(), lab.node(2).bodies().unwrap()[0]);
    let memory = File::options().read(true).write(true).open(format!("/proc/{body}/mem")).unwrap();
    wait_for("the program at the gate", || {
        let mut byte = [0];
        memory.read_exact_at(&mut byte, gate).is_ok() && byte == [1]
    });

    suspend(guest);
    wait_for("the guest warden to stop", || is_suspended(guest));
    lab.node(1).run(&["kill", "-USR1", &running.pid().to_string()]).unwrap();
    wait_for("home to forward the signal", || shows(deputy, &[ASLEEP, NO_SIGNAL]) && shows(home, &[ASLEEP]));
    suspend(home);
    wait_for("the home warden to stop", || is_suspended(home));
    memory.write_all_at(&[2], gate).unwrap();
    wait_for("the call", || is_in_call(body, call));
    resume(guest);
    wait_for("the guest to queue the signal", || {
        (!shows(body, &[NO_SIGNAL]) || !shows(body, &[mask])) && shows(guest, &[ASLEEP])
    });
    let has_crossed = shows(body, &[mask]);
    resume(home);

    assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().code, SIGUSR1);
    has_crossed
}

fn is_in_call(pid: u32, call: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/syscall")).unwrap().starts_with(call)
}

/// Whether the process exists and its status has all of these lines.
fn shows(pid: u32, lines: &[&str]) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    lines.iter().all(|line| status.contains(line))
}

const ASLEEP: &str = "State:\tS";
const NO_SIGNAL: &str = "ShdPnd:\t0000000000000000";
const USER_SIGNALS_BLOCKED: &str = "SigBlk:\t0000000000000a00";
const NONE_BLOCKED: &str = "SigBlk:\t0000000000000000";

/// How `/proc/PID/syscall` begins in these calls.
const PAUSE: &str = "34 ";
const SIGSUSPEND: &str = "130 ";
const POLL: &str = "7 ";

/// The program exits with the number of its signal.
const SIGUSR1: i32 = 10;
