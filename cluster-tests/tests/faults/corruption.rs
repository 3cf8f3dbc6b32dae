//! Memory that is corrupted in transit.

use cluster_tests::lab::{Backend, Program, User, programs_dir};
use cluster_tests::support::{WAIT_TIMEOUT, migrate, repetitions, restart_agents};

use super::fixture::{Ledger, cluster};

/// A bit is flipped in some page batches after their digest is computed, and those batches are sent again. If every
/// batch is corrupted, the migration is aborted and the program continues where it was.
pub(crate) fn memory_corrupted_in_transit_is_sent_again(backend: Backend) {
    let lab = cluster(backend, 3);
    lab.node(1).install(&programs_dir().unwrap().join("memhash"), "/tmp/memhash").unwrap();
    restart_agents(&lab, 1..=3, &[], &[("HOMING_FAIL", "pages:damage 50")]);
    let passes = repetitions(150, 1500).to_string();
    let memhash = Program::new("/tmp/memhash").args(&["16", &passes]).user(User::Worker);
    let running = lab.node(1).exec(&memhash).unwrap();
    let mut moves = 0;
    'moves: loop {
        for to in ["n2", "n3", "home"] {
            let moved = lab.node(1).homing(&["move", &running.pid().to_string(), to]).unwrap();
            if running.main_process().has_exited() {
                break 'moves;
            }
            assert_eq!(moved.code, 0, "{}", String::from_utf8_lossy(&moved.stderr));
            moves += 1;
        }
    }
    let finished = running.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!(finished.code, 0, "{}", finished.text());
    assert!(moves >= 3, "only {moves} migrations finished before the program exited");
    println!("{moves} migrations with every 50th batch corrupted: {}", finished.text().trim());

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
