//! Memory that is corrupted in transit.

use std::collections::BTreeSet;

use cluster_tests::lab::{Backend, Lab, LabNode, Program, User, programs_dir};
use cluster_tests::support::{WAIT_TIMEOUT, by_tier, migrate, restart_agents, wait_for};
use inner_loops::text::count_lines;

use super::fixture::{Ledger, cluster};

/// A bit is flipped in some page batches after their digest is computed, and those batches are sent again. If every
/// batch is corrupted, the migration is aborted and the program continues where it was.
pub(crate) fn memory_corrupted_in_transit_is_sent_again(backend: Backend) {
    let lab = cluster(backend, 3);
    lab.node(1).install(&programs_dir().unwrap().join("memhash"), "/tmp/memhash").unwrap();
    restart_agents(&lab, 1..=3, &[], &[("HOMING_FAIL", "pages:damage 50")]);
    let memhash = Program::new("/tmp/memhash").args(&["16", "1000000"]).user(User::Worker);
    let running = lab.node(1).exec(&memhash).unwrap();
    // The pass that a migration interrupts verifies only some of the pages.
    let wait_for_a_whole_pass = || {
        let passes = count_lines(&running.output_so_far()) + 2;
        let waited = running.wait_for_output(WAIT_TIMEOUT, |output| count_lines(output) >= passes);
        assert!(waited.is_ok(), "{}", String::from_utf8_lossy(&running.output_so_far()));
    };
    wait_for_a_whole_pass();
    for to in ["n2", "n3", "home"].into_iter().cycle().take(by_tier(3, 12, 150)) {
        let reports_before = corruption_reports(&lab);
        migrate(&lab, running.pid(), to);
        wait_for_a_whole_pass();
        wait_for("a report of corrupted pages", || !corruption_reports(&lab).is_subset(&reports_before));
    }
    lab.node(1).run(&["kill", &running.pid().to_string()]).unwrap();
    let finished = running.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!(finished.code, 128 + libc::SIGTERM, "{}", finished.text());

    restart_agents(&lab, 1..=3, &[], &[("HOMING_FAIL", "pages:damage 1")]);
    let ledger = Ledger::start(&lab);
    ledger.wait_for_progress();
    let refused = lab.node(1).homing(&["move", &ledger.pid().to_string(), "n2"]).unwrap();
    let reason = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.code, 1, "{reason}");
    assert!(reason.contains("corrupted 3 times in a row"), "{reason}");
    ledger.wait_for_progress();
    restart_agents(&lab, 1..=3, &[], &[]);
    migrate(&lab, ledger.pid(), "n2");
    ledger.finish_and_verify();
}

/// Returns lines, each with its time. Their number can fall, because a new home warden replaces the log of the last one.
fn corruption_reports(lab: &Lab) -> BTreeSet<String> {
    let logs: String = lab.nodes().iter().map(LabNode::logs).collect();
    logs.lines().filter(|line| line.contains("memory pages arrived corrupted")).map(str::to_owned).collect()
}
