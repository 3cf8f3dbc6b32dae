//! Processes at home and at two guests increment one counter under a lock, while they migrate back to back, handle
//! signals and lose their links for a moment. No increment may be lost or doubled.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{LabNode, RunningProgram};
use cluster_tests::migrator::{Cluster, Tally};
use cluster_tests::programs::WorkerProgram;
use cluster_tests::support::{Rng, WAIT_TIMEOUT, home_return_reasons, repetitions};
use serde_json::Value;

use crate::workers::observe::is_alive;
use crate::workers::programs;
use crate::workers::shell::{NO_BALANCING, Shell, cluster, succeeded};

/// The locks of `programs/increments.c`.
pub(crate) const LOCKS: [&str; 9] = [
    "semaphore",
    "mutex",
    "robust_mutex",
    "pi_mutex",
    "condition_variable",
    "rwlock",
    "spin_lock",
    "atomic_add",
    "compare_and_swap",
];

pub(crate) fn sum_is_exact(lock: &str) {
    let cluster = Cluster { lab: cluster(3, NO_BALANCING) };
    programs::install_compiled(cluster.lab.node(1), WorkerProgram::Increments);
    let shell = Shell::new(&cluster.lab, lock);
    let count = repetitions(SHORT_COUNT, LONG_COUNT);
    let mut running = shell.start(&format!("increments {lock} {count}"));
    disturb(&cluster, &shell, &mut running);

    let output = succeeded(&running.finish(WAIT_TIMEOUT).unwrap());
    println!("{output}");
    let reports: Vec<Value> = output.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let [_, _, parent] = &reports[..] else { panic!("expected three reports") };
    let sum = |key: &str| reports.iter().map(|report| report[key].as_u64().unwrap()).sum::<u64>();
    assert_eq!(parent["counter"], sum("increments"));
    assert!(sum("increments") >= count as u64);
    assert!(2 * sum("away") >= sum("increments"), "less than half of the increments were made away");
    assert_ne!(parent["signals_sent"], 0);
    assert_eq!(parent["signals_handled"], parent["signals_sent"]);

    shell.wait_for_empty_guests();
    assert_eq!(home_return_reasons(&cluster.lab), [""; 0]);
}

/// Migrates the children and cuts links until the program exits, which it may do once each child has made its round.
fn disturb(cluster: &Cluster, shell: &Shell<'_>, running: &mut RunningProgram) {
    let rounds_completed = &AtomicUsize::new(0);
    let timeout = WAIT_TIMEOUT * u32::try_from(repetitions(1, LONG_TIMEOUT_FACTOR)).unwrap();
    let deadline = Instant::now() + timeout;
    let mut rng = Rng::new();
    thread::scope(|scope| {
        for (name, route) in ROUTES {
            let pid = shell.pid(name);
            scope.spawn(move || {
                let mut tally = Tally::default();
                let migrations_max = repetitions(route.len(), usize::MAX);
                while tally.migrations < migrations_max
                    && is_alive(shell.lab, pid)
                    && Instant::now() < deadline
                {
                    let has_moved =
                        cluster.migrate_alone(pid, route[tally.migrations % route.len()], &mut tally);
                    if has_moved && tally.migrations == route.len() {
                        rounds_completed.fetch_add(1, Ordering::Relaxed);
                    }
                }
                println!("child {name}: {tally}");
            });
        }
        let mut next_cut = Instant::now() + CUT_INTERVAL_MAX.mul_f64(rng.fraction() / 4.0);
        let mut has_cut = false;
        while !running.has_exited().unwrap() {
            assert!(Instant::now() < deadline, "no end after {timeout:?}\n{}", cluster.diagnosis());
            if Instant::now() >= next_cut {
                cut_link(shell.lab.node(2 + rng.below(2)));
                (next_cut, has_cut) = (Instant::now() + CUT_INTERVAL_MAX.mul_f64(rng.fraction()), true);
            }
            if has_cut && rounds_completed.load(Ordering::Relaxed) == ROUTES.len() {
                shell.stop();
            }
            thread::sleep(POLL_INTERVAL);
        }
    });
}

fn cut_link(node: &LabNode) {
    let chains = ["input", "output"].map(|hook| {
        format!("chain {hook} {{ type filter hook {hook} priority 0; meta l4proto udp drop; }}\n")
    });
    node.run(&["nft", &format!("table inet cut {{\n{}}}", chains.concat())]).unwrap();
    thread::sleep(CUT_TIME);
    node.run(&["nft", "delete table inet cut"]).unwrap();
}

/// The name of each child, and the nodes that it visits: once in the short form, and again and again in the long one.
const ROUTES: [(&str, [&str; 5]); 2] =
    [("1", ["n2", "n3", "n2", "home", "n3"]), ("2", ["n3", "n2", "home", "n3", "n2"])];

const SHORT_COUNT: usize = 150;
const LONG_COUNT: usize = 100_000;
const LONG_TIMEOUT_FACTOR: usize = 88;

/// Far below the lease.
const CUT_TIME: Duration = Duration::from_millis(200);
const CUT_INTERVAL_MAX: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
