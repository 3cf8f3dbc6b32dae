//! Machines that lose power without warning.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, User, turn_off_recovery};
use cluster_tests::support::{
    WAIT_TIMEOUT, by_tier, migrate, no_process_is_away, repetitions, restart_agents, wait_for,
};

use super::fixture::{Ledger, cluster};

/// A guest that runs a purely CPU-bound program loses power. The job exits with 75 and a reason when its lease expires,
/// or as soon as the machine is back.
pub(crate) fn a_computing_job_fails_when_its_guest_loses_power(backend: Backend) {
    lose_guests(backend, [true, false], |lab| {
        let spin = Program::new("sh").args(&["-c", "while :; do :; done"]).user(User::Worker);
        let running = lab.node(1).exec(&spin).unwrap();
        migrate(lab, running.pid(), "n2");
        (running, 0)
    });
}

/// A guest whose program has forwarded system calls loses power. The event reports the number of calls, and none is
/// executed again.
pub(crate) fn calls_are_not_repeated_when_a_guest_loses_power(backend: Backend) {
    lose_guests(backend, [false, true], |lab| {
        let records = "i=0; while :; do i=$((i+1)); echo $i >>/tmp/effects; done";
        let running = lab.node(1).exec(&Program::new("sh").args(&["-c", records])).unwrap();
        migrate(lab, running.pid(), "n2");
        let written =
            || String::from_utf8(lab.node(1).read_file(EFFECTS_FILE).unwrap()).unwrap().lines().count();
        let before = written();
        wait_for("enough forwarded calls", || written() > before + CALLS);
        (running, CALLS as u64)
    });
}

fn lose_guests(backend: Backend, reboots: [bool; 2], start: fn(&Lab) -> (RunningProgram, u64)) {
    turn_off_recovery();
    let mut lab = cluster(backend, 3);
    for reboots in reboots.into_iter().cycle().take(by_tier(1, reboots.len(), 50)) {
        restart_agents(&lab, 1..=1, &["--lease", if reboots { "60" } else { "5" }], &[]);
        lab.node(1).write_file(EFFECTS_FILE, b"").unwrap();
        let (running, calls_min) = start(&lab);
        let pid = running.pid();
        lab.power_off(2).unwrap();
        let lost = Instant::now();
        if reboots {
            lab.power_on(2).unwrap();
            lab.node(2).start_agent().unwrap();
        }
        let finished = running.finish(WAIT_TIMEOUT).unwrap();
        println!("the job exited {:.1?} after its guest lost power", lost.elapsed());
        assert_eq!(finished.code, JOB_LOST, "{}", lab.node(1).logs());
        let mut reason = None;
        wait_for("the loss in the event log", || {
            let events = lab.node(1).homing(&["events"]).unwrap().text();
            let is_about_job =
                |line: &&str| line.contains(&format!(" {pid} ")) && line.contains(": lost with n2 after ");
            reason = events.lines().find(is_about_job).map(str::to_owned);
            reason.is_some()
        });
        let reason = reason.unwrap();
        println!("{reason}");
        assert_eq!(reason.contains("has expired"), !reboots, "only a silent guest is waited for: {reason}");
        let (_, calls) = reason.split_once("lost with n2 after ").unwrap();
        let (calls, _) = calls.split_once(" call").unwrap();
        assert!(calls.replace(',', "").parse::<u64>().unwrap() >= calls_min, "{reason}");
        assert!(reason.contains("75"), "{reason}");
        // Each call was executed exactly once, and no further calls follow.
        let effects = || String::from_utf8(lab.node(1).read_file(EFFECTS_FILE).unwrap()).unwrap();
        let before = effects();
        assert!(
            before.lines().zip(1..).all(|(line, number)| line == number.to_string()),
            "records are missing, duplicated or out of order"
        );
        thread::sleep(OBSERVATION_TIME);
        assert_eq!(effects().len(), before.len(), "the lost program is still writing");
        wait_for("the home warden to exit", || lab.node(1).home_wardens().is_empty());
        if !reboots {
            lab.power_on(2).unwrap();
            lab.node(2).start_agent().unwrap();
        }
        lab.wait_for_members().unwrap();
    }
    assert_cluster_still_works(&lab);
}

/// Home loses power. Its programs are lost, and their bodies at the guests exit soon after the lease expires.
pub(crate) fn bodies_are_killed_when_home_loses_power(backend: Backend) {
    let mut lab = cluster(backend, 3);
    for _ in 0..repetitions(1, 20) {
        restart_agents(&lab, 1..=1, &["--lease", "5"], &[]);
        let (spinner, caller) = (start_spinner(&lab), start_caller(&lab));
        lab.power_off(1).unwrap();
        let lost = Instant::now();
        wait_for("the bodies to exit", || guests_are_empty(&lab));
        println!("the bodies exited {:.1?} after their home lost power", lost.elapsed());
        wait_for("the expiry in the guest's event log", || {
            lab.node(2)
                .homing(&["events"])
                .unwrap()
                .text()
                .contains("did not answer before the lease expired")
        });
        drop((spinner, caller));
        lab.power_on(1).unwrap();
        lab.node(1).start_agent().unwrap();
        lab.wait_for_members().unwrap();
    }
    assert_cluster_still_works(&lab);
}

/// Home reboots before its programs' leases expire. Their bodies are killed immediately, and none of their calls is
/// accepted.
pub(crate) fn stale_bodies_are_killed_when_home_reboots(backend: Backend) {
    let mut lab = cluster(backend, 3);
    for _ in 0..repetitions(1, 20) {
        // The lease outlasts all waits below, so its expiry cannot be what kills the bodies.
        restart_agents(&lab, 1..=1, &["--lease", "600"], &[]);
        let (spinner, caller) = (start_spinner(&lab), start_caller(&lab));
        lab.power_off(1).unwrap();
        drop((spinner, caller));
        assert_eq!(
            lab.node(2).guest_wardens().len(),
            2,
            "the guest wardens should still be waiting for home"
        );
        lab.power_on(1).unwrap();
        lab.node(1).start_agent().unwrap();
        let rebooted_at = Instant::now();
        lab.wait_for_members().unwrap();
        wait_for("the stale bodies to exit", || guests_are_empty(&lab));
        println!("the stale bodies exited {:.1?} after home rebooted", rebooted_at.elapsed());
        assert!(no_process_is_away(&lab));
    }
    assert_cluster_still_works(&lab);
}

fn start_spinner(lab: &Lab) -> RunningProgram {
    let spin = Program::new("sh").args(&["-c", "while :; do :; done"]).user(User::Worker);
    let running = lab.node(1).exec(&spin).unwrap();
    migrate(lab, running.pid(), "n2");
    running
}

fn start_caller(lab: &Lab) -> RunningProgram {
    let call = Program::new("sh").args(&["-c", "while :; do echo x >/dev/null; done"]).user(User::Worker);
    let running = lab.node(1).exec(&call).unwrap();
    migrate(lab, running.pid(), "n2");
    running
}

fn guests_are_empty(lab: &Lab) -> bool {
    lab.nodes()[1..].iter().all(|node| node.bodies().unwrap().is_empty() && node.guest_wardens().is_empty())
}

/// Asserts that a new program can still migrate and run correctly.
pub(crate) fn assert_cluster_still_works(lab: &Lab) {
    let ledger = Ledger::start(lab);
    migrate(lab, ledger.pid(), "n2");
    ledger.finish_and_verify();
}

const EFFECTS_FILE: &str = "/tmp/effects";

/// Exit code of a job whose body was lost.
const JOB_LOST: i32 = 75;

/// How long the test watches for further writes.
const OBSERVATION_TIME: Duration = Duration::from_millis(500);

/// Number of calls to observe before the guest loses power.
const CALLS: usize = 300;
