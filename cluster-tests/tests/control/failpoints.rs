//! Kills a warden at each failpoint of a migration at which the program can still continue where it was.

use std::time::Instant;

use cluster_tests::lab::{Backend, User};
use cluster_tests::support::{
    cluster, is_full, location_and_state, no_process_is_away, restart_agents, wait_for,
};

use crate::control::kills::ensure_at;
use crate::control::work::Worker;

/// A migration, the node whose warden dies, and the failpoint at which it dies.
struct CrashCase {
    from: &'static str,
    to: &'static str,
    node: usize,
    failpoint: &'static str,
}

const CRASH_CASES: &[CrashCase] = &[
    CrashCase { from: "home", to: "n2", node: 2, failpoint: "guest.prepare" },
    CrashCase { from: "home", to: "n2", node: 1, failpoint: "home.prepared" },
    CrashCase { from: "home", to: "n2", node: 2, failpoint: "guest.accept" },
    CrashCase { from: "home", to: "n2", node: 1, failpoint: "home.accepted" },
    // The new epoch is recorded, but the body has had no visible effect yet.
    CrashCase { from: "home", to: "n2", node: 1, failpoint: "home.committed" },
    CrashCase { from: "home", to: "n2", node: 2, failpoint: "guest.start" },
    CrashCase { from: "home", to: "n2", node: 1, failpoint: "home.runs" },
    // The next guest does not hold any essential state yet.
    CrashCase { from: "n3", to: "n2", node: 2, failpoint: "guest.prepare" },
    CrashCase { from: "n3", to: "n2", node: 2, failpoint: "guest.accept" },
    // The move to the next guest is already committed, and is rolled back.
    CrashCase { from: "n3", to: "n2", node: 2, failpoint: "guest.start" },
];

const SHORT_RUN_CASES: &[(&str, &str)] =
    &[("home", "home.accepted"), ("home", "home.committed"), ("home", "guest.start"), ("n3", "guest.start")];

pub(crate) fn a_warden_crash_at_each_failpoint_is_harmless() {
    let lab = cluster(Backend::Namespaces, 3);
    let worker = Worker::start(lab.node(1), "windows", User::Worker);
    // The short run tests only the failpoints closest to the commit.
    let is_wanted = |case: &&CrashCase| is_full() || SHORT_RUN_CASES.contains(&(case.from, case.failpoint));
    for CrashCase { from, to, node, failpoint } in CRASH_CASES.iter().filter(is_wanted) {
        ensure_at(&lab, &worker, from);
        let epoch = lab.node(1).epoch(worker.pid());
        restart_agents(&lab, *node..=*node, &[], &[("HOMING_FAIL", &format!("{failpoint}:kill"))]);
        let started = Instant::now();
        let moved = lab.node(1).homing(&["move", &worker.pid().to_string(), to]).unwrap();
        let (took, stderr) = (started.elapsed(), String::from_utf8_lossy(&moved.stderr).into_owned());
        println!(
            "{failpoint} while migrating from {from} to {to}: exit code {} after {took:.1?}: {}",
            moved.code,
            stderr.trim()
        );
        assert_eq!(moved.code, 1, "{stderr}");
        worker.wait_for_progress();
        restart_agents(&lab, *node..=*node, &[], &[]);
        let name = if *from == "home" { "n1" } else { from };
        wait_for("the program to be listed at its original node", || {
            location_and_state(&lab, worker.pid()).is_some_and(|(at, _)| at == name)
        });
        // The next migration succeeds and gets a new epoch.
        ensure_at(&lab, &worker, to);
        assert!(lab.node(1).epoch(worker.pid()) > epoch);
    }
    ensure_at(&lab, &worker, "home");
    wait_for("the guests to clean up", || no_process_is_away(&lab));
    println!("{} output lines match the native run", worker.finish());
}
