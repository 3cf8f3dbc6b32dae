//! Futexes and other local calls on shared memory that stays at home, compared with native runs.

use cluster_tests::lab::Lab;
use cluster_tests::programs::WorkerProgram;
use cluster_tests::support::{WAIT_TIMEOUT, home_return_reasons, migrate, migrate_alone};

use crate::workers::observe::{guest_of, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster, succeeded};
use crate::workers::{Test, programs};

pub(crate) const TESTS: [Test; 3] = [
    ("futex_operations_on_memory_at_home_give_native_results", operations_give_native_results),
    ("futex_waits_on_memory_at_home_span_migrations", waits_span_migrations),
    ("local_calls_on_memory_at_home_bring_the_process_home", local_calls_come_home),
];

fn operations_give_native_results() {
    let lab = start_cluster(2);
    for case in ["timeouts", "signals", "requeues", "inheritance", "late_mapping", "private_memory"] {
        run_case(&lab, case, &["n2"], Some("n2"));
    }
}

fn waits_span_migrations() {
    let lab = start_cluster(3);
    let routes: [&[&str]; 3] = [&["n2"], &["n2", "n3"], &["n3", "home", "n2", "n3", "home"]];
    for route in routes {
        run_case(&lab, "waits", route, route.last().copied().filter(|node| *node != "home"));
    }
}

fn local_calls_come_home() {
    let lab = start_cluster(2);
    let calls = [
        "futex",
        "futex_waitv",
        "madvise",
        "getrandom",
        "sigaltstack",
        "rt_sigprocmask",
        "clock_gettime",
        "clone",
        "munmap",
    ];
    for call in calls {
        run_case(&lab, call, &["n2"], None);
    }
    let mut reasons = home_return_reasons(&lab);
    let mut expected = calls.map(|call| format!("{call} on shared memory"));
    reasons.sort();
    expected.sort();
    assert_eq!(reasons.len(), expected.len(), "{reasons:?}");
    assert!(reasons.iter().zip(expected).all(|(reason, start)| reason.starts_with(&start)), "{reasons:?}");
}

fn start_cluster(nodes: u8) -> Lab {
    let lab = cluster(nodes, NO_BALANCING);
    programs::install_compiled(lab.node(1), WorkerProgram::Futexes);
    lab
}

/// Runs a case natively, and then with its child migrated along `route`. The child must end at `last_guest`, or at home.
fn run_case(lab: &Lab, case: &str, route: &[&str], last_guest: Option<&str>) {
    let name = format!("{case}-{}", route.join("-"));
    let native = Shell::new(lab, &format!("{name}-native"));
    native.write("go", "");
    native.stop();
    let expected = native.run(&format!("futexes {case}"));

    let shell = Shell::new(lab, &name);
    let mut running = shell.start(&format!("futexes {case}"));
    let child = shell.pid("ready");
    for to in route {
        if *to == "home" { migrate(lab, child, to) } else { migrate_alone(lab, child, to) }
    }
    shell.write("go", "");
    wait_until(lab, case, || !shell.read("done.pid").is_empty() || running.has_exited().unwrap());
    let has_body = || lab.nodes().iter().any(|node| !node.bodies().unwrap().is_empty());
    if last_guest.is_some() {
        assert_eq!(guest_of(lab, child).filter(|_| has_body()).as_deref(), last_guest, "{name}");
    } else {
        // The child continues at home before its guest removes the body.
        wait_until(lab, &format!("the body of {name} to be removed"), || !has_body());
    }
    shell.stop();
    assert_eq!(succeeded(&running.finish(WAIT_TIMEOUT).unwrap()), expected);
    shell.wait_for_empty_guests();
}
