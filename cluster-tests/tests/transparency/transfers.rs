//! Blocked transfers during migrations that fail, or that a signal meets.

use std::cell::Cell;
use std::io::Write;

use cluster_tests::lab::{is_suspended, resume};
use cluster_tests::support::{WAIT_TIMEOUT, migrate, restart_agents, try_to_migrate, wait_for};

use super::{lab, program, run_case};

/// `fault` makes a warden of `node` die during each departure.
pub(crate) fn failed_departures(node: usize, fault: &str) {
    let lab = lab();
    restart_agents(&lab, node..=node, &[], &[("HOMING_FAIL", fault)]);
    let (code, output) = run_case(&lab, "transfers_that_block_at_home", |pid, to| {
        if to == "n2" {
            assert!(try_to_migrate(&lab, pid, to).is_err());
            wait_for("the warden to exit", || lab.node(1).home_wardens().is_empty());
        }
    });
    assert_eq!(code, 0, "{output}");
}

/// The home warden stops before it freezes the family for its return, so the signal arrives on the way.
pub(crate) fn signal_on_the_way_home(case: &str, result: i32) {
    let lab = lab();
    restart_agents(&lab, 1..=1, &[], &[("HOMING_FAIL", "home.to stop:stop 2")]);
    let mut running = lab.node(1).exec(&program(case)).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| !output.is_empty()).unwrap();
    migrate(&lab, running.pid(), "n2");
    writeln!(running.stdin().unwrap()).unwrap();
    let warden = lab.node(1).home_wardens()[0];
    wait_for("the return to begin", || is_suspended(warden));
    lab.node(1).run(&["kill", "-USR1", &running.pid().to_string()]).unwrap();
    resume(warden);
    let output = running.finish(WAIT_TIMEOUT).unwrap().text();
    assert!(output.ends_with(&format!(" = {result}")), "{output}");
}

pub(crate) fn failed_returns_and_hops() {
    let (lab, is_away) = (lab(), Cell::new(false));
    restart_agents(&lab, 2..=2, &[], &[("HOMING_FAIL", "pages:damage 1")]);
    let (code, output) = run_case(&lab, "transfers_that_block_away", |pid, to| {
        if !is_away.replace(true) {
            migrate(&lab, pid, to);
        } else if to != "n2" {
            assert!(try_to_migrate(&lab, pid, to).is_err());
        }
    });
    assert_eq!(code, 0, "{output}");
}
