//! Machines that lose power without warning.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Ground, Lab, Program, Running, User};
use cluster_tests::support::{PATIENCE, migrate, nobody_is_away, restart, times, wait_for};

use super::case::{Ledger, cluster};

/// A guest that runs a purely CPU-bound program loses power. The job exits with 75 and a reason when its lease expires,
/// or as soon as the machine is back.
pub(crate) fn a_guest_that_computes(ground: Ground) {
    lose_guests(ground, [true, false], |lab| {
        let spin = Program::new("sh").args(&["-c", "while :; do :; done"]).user(User::Worker);
        let running = lab.node(1).exec(&spin).unwrap();
        migrate(lab, running.pid(), "n2");
        (running, 0)
    });
}

/// A guest whose program has forwarded system calls loses power. The event reports the number of calls, and none is
/// executed again.
pub(crate) fn a_guest_that_calls(ground: Ground) {
    lose_guests(ground, [false, true], |lab| {
        let records = "i=0; while :; do i=$((i+1)); echo $i >>/tmp/effects; done";
        let running = lab.node(1).exec(&Program::new("sh").args(&["-c", records])).unwrap();
        migrate(lab, running.pid(), "n2");
        let written = || String::from_utf8(lab.node(1).read_file(EFFECTS).unwrap()).unwrap().lines().count();
        let before = written();
        wait_for("enough forwarded calls", || written() > before + CALLS);
        (running, CALLS as u64)
    });
}

fn lose_guests(ground: Ground, comes_back: [bool; 2], start: fn(&Lab) -> (Running, u64)) {
    let mut lab = cluster(ground, 3);
    for comes_back in comes_back.into_iter().cycle().take(times(1, 50)) {
        restart(&lab, 1..=1, &["--lease", if comes_back { "60" } else { "5" }], &[]);
        lab.node(1).write_file(EFFECTS, b"").unwrap();
        let (running, calls_min) = start(&lab);
        let pid = running.pid();
        lab.power_off(2).unwrap();
        let lost = Instant::now();
        if comes_back {
            lab.power_on(2).unwrap();
            lab.node(2).start_agent().unwrap();
        }
        let finished = running.finish(PATIENCE).unwrap();
        println!("the job exited {:.1?} after its guest lost power", lost.elapsed());
        assert_eq!(finished.code, JOB_LOST, "{}", lab.node(1).logs());
        let told_max = if comes_back { BACK_MAX } else { LEASE + TOLD_MAX };
        assert!(lost.elapsed() < told_max, "the job took {:?} to exit", lost.elapsed());
        let mut reason = None;
        wait_for("the loss in the event log", || {
            let events = lab.node(1).homing(&["events"]).unwrap().text();
            let own = |line: &&str| line.contains(&format!("{pid}: lost with n2 after "));
            reason = events.lines().find(own).map(str::to_owned);
            reason.is_some()
        });
        let reason = reason.unwrap();
        println!("{reason}");
        let (_, calls) = reason.split_once("lost with n2 after ").unwrap();
        let (calls, _) = calls.split_once(" call").unwrap();
        assert!(calls.replace(',', "").parse::<u64>().unwrap() >= calls_min, "{reason}");
        assert!(reason.contains("75"), "{reason}");
        // Each call was executed exactly once, and no further calls follow.
        let effects = || String::from_utf8(lab.node(1).read_file(EFFECTS).unwrap()).unwrap();
        let before = effects();
        assert!(before.lines().zip(1..).all(|(line, number)| line == number.to_string()), "records are missing, duplicated or out of order");
        thread::sleep(LOOK);
        assert_eq!(effects().len(), before.len(), "the lost program is still writing");
        assert!(lab.node(1).home_wardens().is_empty());
        if !comes_back {
            lab.power_on(2).unwrap();
            lab.node(2).start_agent().unwrap();
        }
        lab.wait_for_members().unwrap();
    }
    another_one(&lab);
}

/// Home loses power. Its programs are lost, and their bodies at the guests exit soon after the lease expires.
pub(crate) fn home(ground: Ground) {
    let mut lab = cluster(ground, 3);
    for _ in 0..times(1, 20) {
        restart(&lab, 1..=1, &["--lease", "5"], &[]);
        let (spinner, caller) = (start_spinner(&lab), start_caller(&lab));
        lab.power_off(1).unwrap();
        let lost = Instant::now();
        wait_for("the bodies to exit", || others_are_free(&lab));
        println!("the bodies exited {:.1?} after their home lost power", lost.elapsed());
        assert!(lost.elapsed() < LEASE + TOLD_MAX, "the bodies outlived their home by {:?}", lost.elapsed());
        drop((spinner, caller));
        lab.power_on(1).unwrap();
        lab.node(1).start_agent().unwrap();
        lab.wait_for_members().unwrap();
    }
    another_one(&lab);
}

/// Home reboots before its programs' leases expire. Their bodies are killed immediately, and none of their calls is
/// accepted.
pub(crate) fn home_that_comes_back(ground: Ground) {
    let mut lab = cluster(ground, 3);
    for _ in 0..times(1, 20) {
        restart(&lab, 1..=1, &["--lease", "60"], &[]);
        let (spinner, caller) = (start_spinner(&lab), start_caller(&lab));
        lab.power_off(1).unwrap();
        drop((spinner, caller));
        assert_eq!(lab.node(2).guest_wardens().len(), 2, "the guest wardens should still be waiting for home");
        lab.power_on(1).unwrap();
        lab.node(1).start_agent().unwrap();
        let back = Instant::now();
        lab.wait_for_members().unwrap();
        wait_for("the stale bodies to exit", || others_are_free(&lab));
        println!("the stale bodies exited {:.1?} after home rebooted", back.elapsed());
        assert!(back.elapsed() < BACK_MAX, "the stale bodies survived for {:?}", back.elapsed());
        assert!(nobody_is_away(&lab));
    }
    another_one(&lab);
}

fn start_spinner(lab: &Lab) -> Running {
    let spin = Program::new("sh").args(&["-c", "while :; do :; done"]).user(User::Worker);
    let running = lab.node(1).exec(&spin).unwrap();
    migrate(lab, running.pid(), "n2");
    running
}

fn start_caller(lab: &Lab) -> Running {
    let call = Program::new("sh").args(&["-c", "while :; do echo x >/dev/null; done"]).user(User::Worker);
    let running = lab.node(1).exec(&call).unwrap();
    migrate(lab, running.pid(), "n2");
    running
}

fn others_are_free(lab: &Lab) -> bool {
    lab.nodes()[1..].iter().all(|node| node.bodies().unwrap().is_empty() && node.guest_wardens().is_empty())
}

/// Asserts that a new program can still migrate and run correctly.
pub(crate) fn another_one(lab: &Lab) {
    let ledger = Ledger::start(lab);
    migrate(lab, ledger.pid(), "n2");
    ledger.ends_well();
}

const EFFECTS: &str = "/tmp/effects";

/// Exit code of a job whose body was lost.
const JOB_LOST: i32 = 75;

/// The short lease that these tests configure.
const LEASE: Duration = Duration::from_secs(5);

/// Time allowed for cleanup after the lease expires.
const TOLD_MAX: Duration = Duration::from_secs(5);

/// Time allowed for the agents to reconnect after a reboot, with a margin.
const BACK_MAX: Duration = Duration::from_secs(20);

/// How long the test watches for further writes.
const LOOK: Duration = Duration::from_millis(500);

/// Number of calls to observe before the guest loses power.
const CALLS: usize = 300;
