//! Kills a warden at each failpoint of a migration at which the program can still continue where it was.

use std::time::Instant;

use cluster_tests::lab::{Ground, User};
use cluster_tests::support::{cluster, is_full, nobody_is_away, place, restart, wait_for};

use crate::kills::go;
use crate::work::Worker;

/// A migration, the node whose warden dies, and the failpoint at which it dies.
struct Window {
    from: &'static str,
    to: &'static str,
    node: usize,
    instant: &'static str,
}

const WINDOWS: &[Window] = &[
    Window { from: "home", to: "n2", node: 2, instant: "guest.prepare" },
    Window { from: "home", to: "n2", node: 1, instant: "home.prepared" },
    Window { from: "home", to: "n2", node: 2, instant: "guest.accept" },
    Window { from: "home", to: "n2", node: 1, instant: "home.accepted" },
    // The new epoch is recorded, but the body has had no visible effect yet.
    Window { from: "home", to: "n2", node: 1, instant: "home.committed" },
    Window { from: "home", to: "n2", node: 2, instant: "guest.start" },
    Window { from: "home", to: "n2", node: 1, instant: "home.runs" },
    // The next guest does not hold any essential state yet.
    Window { from: "n3", to: "n2", node: 2, instant: "guest.prepare" },
    Window { from: "n3", to: "n2", node: 2, instant: "guest.accept" },
    // The move to the next guest is already committed, and is rolled back.
    Window { from: "n3", to: "n2", node: 2, instant: "guest.start" },
];

const SHORT: &[(&str, &str)] =
    &[("home", "home.accepted"), ("home", "home.committed"), ("home", "guest.start"), ("n3", "guest.start")];

pub(crate) fn a_warden_that_dies_in_any_window_harms_nothing() {
    let lab = cluster(Ground::Namespaces, 3);
    let worker = Worker::start(lab.node(1), "windows", User::Worker);
    // The short run tests only the failpoints closest to the commit.
    let is_wanted = |window: &&Window| is_full() || SHORT.contains(&(window.from, window.instant));
    for Window { from, to, node, instant } in WINDOWS.iter().filter(is_wanted) {
        go(&lab, &worker, from);
        let epoch = lab.node(1).epoch(worker.pid());
        restart(&lab, *node..=*node, &[], &[("HOMING_FAIL", &format!("{instant}:kill"))]);
        let started = Instant::now();
        let moved = lab.node(1).homing(&["move", &worker.pid().to_string(), to]).unwrap();
        let (took, said) = (started.elapsed(), String::from_utf8_lossy(&moved.errors).into_owned());
        println!(
            "{instant} while migrating from {from} to {to}: exit code {} after {took:.1?}: {}",
            moved.code,
            said.trim()
        );
        assert_eq!(moved.code, 1, "{said}");
        worker.wait_for_more();
        restart(&lab, *node..=*node, &[], &[]);
        let name = if *from == "home" { "n1" } else { from };
        wait_for("the program to be listed at its original node", || place(&lab, worker.pid()).is_some_and(|(at, _)| at == name));
        // The next migration succeeds and gets a new epoch.
        go(&lab, &worker, to);
        assert!(lab.node(1).epoch(worker.pid()) > epoch);
    }
    go(&lab, &worker, "home");
    wait_for("the guests to clean up", || nobody_is_away(&lab));
    println!("{} output lines match the native run", worker.finish());
}
