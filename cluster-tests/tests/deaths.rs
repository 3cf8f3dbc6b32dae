//! If a warden is killed while its family is away, the family exits promptly with a distinctive status and leaves
//! nothing behind. The lease is longer than `WAIT_TIMEOUT`, so its expiry cannot end a wait.

use std::time::Instant;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, Lab, LabNode, Program, RunningProgram, User, turn_off_recovery};
use cluster_tests::support::{WAIT_TIMEOUT, wait_for};

pub(crate) fn add_tests(tests: Tests) -> Tests {
    tests
        .on_each_backend(
            "killing_the_guest_warden_terminates_the_job_with_exit_code_75",
            killing_the_guest_warden_terminates_the_job_with_exit_code_75,
        )
        .on_each_backend(
            "killing_the_home_warden_leaves_nothing_at_the_guest",
            killing_the_home_warden_leaves_nothing_at_the_guest,
        )
}

fn killing_the_guest_warden_terminates_the_job_with_exit_code_75(backend: Backend) {
    turn_off_recovery();
    let lab = Lab::new(backend, 2).unwrap();
    let away = sleeper_at_n2(&lab);
    let killed = Instant::now();
    kill_wardens(lab.node(2), "guest");
    let finished = away.finish(WAIT_TIMEOUT).unwrap();
    println!("the job exited after {:?}", killed.elapsed());
    assert_eq!(finished.code, 75, "{}", lab.node(1).logs());
    wait_for("the body to exit", || lab.node(2).bodies().unwrap().is_empty());
    wait_for("the reason in the event log", || {
        let events = homing(lab.node(1), &["events"]);
        events.contains("its guest warden at n2 is gone") && events.contains("75")
    });
}

fn killing_the_home_warden_leaves_nothing_at_the_guest(backend: Backend) {
    let lab = Lab::new(backend, 2).unwrap();
    let away = sleeper_at_n2(&lab);
    let killed = Instant::now();
    kill_wardens(lab.node(1), "home");
    assert_eq!(away.finish(WAIT_TIMEOUT).unwrap().code, KILLED, "{}", lab.node(1).logs());
    wait_for("the body and its warden to exit", || {
        lab.node(2).bodies().unwrap().is_empty() && for_each_warden(lab.node(2), "guest", "echo").is_empty()
    });
    println!("the guest was cleaned up after {:?}", killed.elapsed());
}

fn sleeper_at_n2(lab: &Lab) -> RunningProgram {
    lab.start_cluster().unwrap();
    let sleeper = lab.node(1).exec(&Program::new("sleep").args(&["300"]).user(User::Worker)).unwrap();
    homing(lab.node(1), &["move", &sleeper.pid().to_string(), "n2"]);
    assert_eq!(lab.node(2).bodies().unwrap().len(), 1);
    sleeper
}

fn homing(node: &LabNode, args: &[&str]) -> String {
    let finished = node.homing(args).unwrap();
    assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
    finished.text()
}

fn kill_wardens(node: &LabNode, side: &str) {
    assert_eq!(
        for_each_warden(node, side, "kill -9 $pid; echo").lines().count(),
        1,
        "expected exactly one warden"
    );
}

/// Runs `command` for each home or guest warden (`side`) at the node. Skips a family's init process, which has the same
/// command line but a second PID in its own namespace.
fn for_each_warden(node: &LabNode, side: &str, command: &str) -> String {
    let script = format!(
        "for task in /proc/[0-9]*; do pid=${{task#/proc/}}
         tr '\\0' ' ' <$task/cmdline 2>/dev/null | grep -q ' [w]arden {side} ' || continue
         [ $(grep ^NSpid: $task/status | wc -w) = 2 ] || continue
         {command} $pid
         done"
    );
    let listing = Program::new("sh").args(&["-c", &script]).user(User::Root);
    node.exec(&listing).unwrap().finish(WAIT_TIMEOUT).unwrap().text()
}

/// Exit status that a shell reports for SIGKILL: 128 + 9.
const KILLED: i32 = 137;
