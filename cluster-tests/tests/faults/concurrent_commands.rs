//! Commands that arrive while a migration is in progress.

use cluster_tests::lab::{Backend, Program, User};
use cluster_tests::support::{WAIT_TIMEOUT, migrate, no_process_is_away, repetitions, wait_for};

use super::fixture::{Ledger, cluster};

/// Of two concurrent `move` commands, one succeeds and the other reports why it failed. A kill always wins over a
/// migration.
pub(crate) fn concurrent_moves_and_kills_are_resolved_safely(backend: Backend) {
    let lab = cluster(backend, 3);
    let home = lab.node(1);
    let ledger = Ledger::start(&lab);
    let pid = ledger.pid().to_string();
    let mut refused = 0;
    for round in 0.. {
        if round >= repetitions(6, 50) && refused > 0 {
            break;
        }
        assert!(round < 100, "the two commands never collide");
        ledger.bring_home();
        let commands = ["n2", "n3"].map(|to| home.start_homing(&["move", &pid, to]).unwrap());
        let results = commands.map(|command| command.finish(WAIT_TIMEOUT).unwrap());
        let codes = results.each_ref().map(|result| result.code);
        for result in results.iter().filter(|result| result.code != 0) {
            let reason = String::from_utf8_lossy(&result.stderr).into_owned();
            assert!(reason.contains("moving") || reason.contains("moved"), "round {round}: {reason}");
            refused += 1;
        }
        assert!(codes.contains(&0), "round {round}: {codes:?}");
        ledger.wait_for_progress();
    }
    println!("{refused} move commands were refused because another was in progress");
    ledger.finish_and_verify();

    for round in 0..repetitions(6, 50) {
        let sleeper = home.exec(&Program::new("sleep").args(&["300"]).user(User::Worker)).unwrap();
        let pid = sleeper.pid().to_string();
        if round % 2 == 1 {
            migrate(&lab, sleeper.pid(), "n2");
        }
        let command = home.start_homing(&["move", &pid, "n3"]).unwrap();
        cluster_tests::lab::kill(sleeper.outer_pid());
        assert_eq!(sleeper.finish(WAIT_TIMEOUT).unwrap().code, KILLED);
        command.finish(WAIT_TIMEOUT).unwrap();
        wait_for("the body to exit", || no_process_is_away(&lab));
    }
}

/// Exit status that a shell reports for SIGKILL: 128 + 9.
const KILLED: i32 = 137;
